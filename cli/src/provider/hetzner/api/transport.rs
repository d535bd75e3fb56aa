//! Sends API requests, with authentication, rate limiting, retries, and limits on time, response size and concurrency.

use std::error::Error as _;
use std::fmt;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use backon::{BackoffBuilder as _, ConstantBuilder, ExponentialBackoff, ExponentialBuilder, Retryable as _};
use forest_core::reason::Reason;
use reqwest::{Client, Method, redirect};
use serde_json::Value;
use tokio::sync::Semaphore;
use url::Url;

use super::access::Access;
use super::budget::Budget;
use super::error::{ApiError, Code, Silence};
use crate::failure::{Failure, chain};

/// Maximum size of a response body, in bytes.
const MAX_BODY: usize = 16 << 20;
/// Maximum number of concurrent requests. Hetzner may suspend an account whose traffic looks like an attack.
const AT_ONCE: usize = 6;

/// Timeouts and retry delays. Tests use shorter ones.
#[derive(Debug, Clone, Copy)]
pub struct Timing {
    /// Timeout for one request, including its response.
    pub request: Duration,
    /// Delay before the first retry. It doubles with each further retry.
    pub wait: Duration,
    /// Maximum delay between retries.
    pub longest_wait: Duration,
    /// Minimum interval between polls of running actions.
    pub poll: Duration,
    /// Delay between retries while a resource is locked.
    pub locked_wait: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            request: Duration::from_secs(30),
            wait: Duration::from_secs(1),
            longest_wait: Duration::from_secs(30),
            poll: Duration::from_millis(500),
            locked_wait: Duration::from_secs(2),
        }
    }
}

impl Timing {
    /// Returns the timing for a custom poll interval, with all retry delays scaled in proportion.
    pub fn of_poll(poll: Duration) -> Self {
        let standard = Self::default();
        let scale = poll.as_secs_f64() / standard.poll.as_secs_f64();
        Self {
            request: standard.request,
            wait: standard.wait.mul_f64(scale),
            longest_wait: standard.longest_wait.mul_f64(scale),
            poll,
            locked_wait: standard.locked_wait.mul_f64(scale),
        }
    }

    /// Returns a backoff of five retries, with jitter so that clients do not retry in step.
    fn backoff(&self) -> ExponentialBackoff {
        let builder = ExponentialBuilder::new().with_min_delay(self.wait).with_max_delay(self.longest_wait);
        builder.with_max_times(5).with_jitter().build()
    }

    /// Returns the retry policy for a locked resource. An action usually holds its lock for seconds, and rarely for a
    /// minute.
    fn locked(&self) -> ConstantBuilder {
        ConstantBuilder::new().with_delay(self.locked_wait).with_max_times(45)
    }
}

/// Method and URL of a request, for messages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Call {
    method: String,
    url: String,
}

impl Call {
    pub(super) fn new(method: impl Into<String>, url: impl Into<String>) -> Self {
        Self { method: method.into(), url: url.into() }
    }
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.method, self.url)
    }
}

pub(super) struct Ask<'a> {
    pub(super) method: Method,
    /// Path with a leading slash.
    pub(super) path: String,
    pub(super) query: Vec<(&'a str, String)>,
    pub(super) body: Option<Value>,
}

impl Ask<'_> {
    pub(super) fn new(method: Method, path: impl Into<String>) -> Self {
        Self { method, path: path.into(), query: Vec::new(), body: None }
    }
}

/// The HTTP client and its limits.
pub(super) struct Transport {
    client: Client,
    access: Access,
    pub(super) timing: Timing,
    gate: Semaphore,
    budget: Mutex<Budget>,
}

impl Transport {
    pub(super) fn new(access: Access, timing: Timing) -> Result<Self, Failure> {
        let builder = Client::builder()
            .user_agent(concat!("morpheus/", env!("CARGO_PKG_VERSION")))
            .timeout(timing.request)
            // A redirect could leak the token to another host.
            .redirect(redirect::Policy::none());
        let builder = if access.loopback { builder.no_proxy() } else { builder };
        // Plain HTTP needs no trust roots, so skip loading the system's certificates.
        let builder = if access.plain { builder.tls_certs_only([]) } else { builder };
        let client = builder
            .build()
            .map_err(|err| Failure::new(Reason::NotSupported, format!("failed to create the HTTP client: {}", chain(&err))))?;
        Ok(Self { client, access, timing, gate: Semaphore::new(AT_ONCE), budget: Mutex::default() })
    }

    /// Sends a request and retries transient failures. Returns `Null` if the response has no body.
    pub(super) async fn call(&self, ask: &Ask<'_>) -> Result<Value, ApiError> {
        let patiently = || (|| self.once(ask)).retry(Again(self.timing)).when(ApiError::passes).into_future();
        patiently.retry(self.timing.locked()).when(|err| err.is(&Code::Locked)).await
    }

    /// Sends a request that is not safe to repeat. It is retried only if it certainly had no effect.
    pub(super) async fn call_once(&self, ask: &Ask<'_>) -> Result<Value, ApiError> {
        let again = ApiError::passes_without_effect;
        let patiently = || (|| self.once(ask)).retry(Again(self.timing)).when(again).into_future();
        patiently.retry(self.timing.locked()).when(|err| err.is(&Code::Locked)).await
    }

    async fn once(&self, ask: &Ask<'_>) -> Result<Value, ApiError> {
        let call = self.shown(ask);
        let url = Url::parse_with_params(&call.url, &ask.query)
            .map_err(|err| ApiError::Strange { call: call.clone(), why: err.to_string() })?;
        // Acquiring cannot fail because the semaphore is never closed.
        let _permit = self.gate.acquire().await.ok();
        let pause = self.budget().reserve(Instant::now());
        tokio::time::sleep(pause).await;
        let asked = Instant::now();
        let mut request = self.client.request(ask.method.clone(), url);
        request = request.bearer_auth(self.access.token.expose());
        if let Some(body) = &ask.body {
            request = request.json(body);
        }
        let lost = |err: reqwest::Error| silent(call.clone(), &err, self.timing.request);
        let mut answer = request.send().await.map_err(lost)?;
        self.budget().note(answer.headers());
        let status = answer.status();
        tracing::debug!("{call}: {} in {} ms", status.as_u16(), asked.elapsed().as_millis());
        let mut body = Vec::new();
        while let Some(chunk) = answer.chunk().await.map_err(lost)? {
            body.extend_from_slice(&chunk);
            if body.len() > MAX_BODY {
                return Err(ApiError::Strange { call, why: "the body exceeds the size limit".to_owned() });
            }
        }
        match status.is_success() {
            true if body.is_empty() => Ok(Value::Null),
            true => serde_json::from_slice(&body)
                .map_err(|err| ApiError::Strange { call, why: format!("the body is not JSON: {err}") }),
            false => Err(ApiError::refused(call, status.as_u16(), &body)),
        }
    }

    fn budget(&self) -> std::sync::MutexGuard<'_, Budget> {
        self.budget.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Describes the request for messages.
    pub(super) fn shown(&self, ask: &Ask<'_>) -> Call {
        Call::new(ask.method.as_str(), format!("{}{}", self.access.endpoint, ask.path))
    }
}

/// Builder that gives each series of retries a fresh backoff.
#[derive(Debug, Clone, Copy)]
struct Again(Timing);

impl backon::BackoffBuilder for Again {
    type Backoff = ExponentialBackoff;

    fn build(self) -> Self::Backoff {
        self.0.backoff()
    }
}

fn silent(call: Call, err: &reqwest::Error, limit: Duration) -> ApiError {
    let silence = match err.is_connect() && !err.is_timeout() {
        true => Silence::NoConnection,
        false => Silence::Lost,
    };
    let why = match err.is_timeout() {
        true => format!("timed out after {} s", limit.as_secs_f32()),
        // Report only the root cause, because the outer errors repeat the URL.
        false => err.source().map_or_else(|| err.to_string(), deepest),
    };
    ApiError::Silent { call, silence, why }
}

fn deepest(err: &(dyn std::error::Error + 'static)) -> String {
    err.source().map_or_else(|| err.to_string(), deepest)
}

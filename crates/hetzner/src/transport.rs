//! Sends API requests, with authentication, rate limiting, retries, and limits on time, response size and concurrency.

use std::time::Instant;

use backon::Retryable as _;
use forest_basics::http::request_failure::RequestFailure;
use forest_basics::http::{self, BodyReadError, ProxyPolicy, TrustRoots, system_roots};
use parking_lot::Mutex;
use reqwest::{Client, Method};
use serde_json::Value;
use tokio::sync::Semaphore;
use url::Url;

use crate::credentials::HetznerApiCredentials;
use crate::error::{HetznerApiError, HetznerErrorCode};
use crate::rate_limit::HetznerRateLimiter;
use crate::timing::HetznerApiTiming;

/// Maximum size of a Hetzner API response body, in bytes.
const MAX_BODY_BYTES: usize = 16 << 20;
/// Maximum number of concurrent requests. Hetzner may suspend an account whose traffic looks like an attack.
const MAX_CONCURRENT_REQUESTS: usize = 6;

pub(crate) struct HetznerApiRequest {
    pub(crate) method: Method,
    /// URL path of the API request, with a leading slash.
    pub(crate) path: String,
    pub(crate) query: Vec<(&'static str, String)>,
    pub(crate) body: Option<Value>,
    /// Decides whether the request is sent again after an error.
    pub(crate) is_retryable: fn(&HetznerApiError) -> bool,
}

impl HetznerApiRequest {
    pub(crate) fn new(method: Method, path: impl Into<String>) -> Self {
        let is_retryable = HetznerApiError::is_transient;
        Self { method, path: path.into(), query: Vec::new(), body: None, is_retryable }
    }
}

/// The HTTP client for the Hetzner API, with its rate and concurrency limits.
pub(crate) struct HetznerHttpTransport {
    client: Client,
    credentials: HetznerApiCredentials,
    pub(crate) timing: HetznerApiTiming,
    concurrency_limit: Semaphore,
    rate_limiter: Mutex<HetznerRateLimiter>,
}

impl HetznerHttpTransport {
    pub(crate) fn new(
        credentials: HetznerApiCredentials,
        timing: HetznerApiTiming,
    ) -> Result<Self, reqwest::Error> {
        let is_plain_http = credentials.endpoint.starts_with("http:");
        let roots = if is_plain_http { TrustRoots::Empty } else { system_roots::load() };
        // The client must not follow redirects, which could leak the token to another host.
        let builder = http::client_builder(ProxyPolicy::unless_loopback(credentials.is_loopback), roots)
            .user_agent(concat!("morpheus/", env!("CARGO_PKG_VERSION")))
            .timeout(timing.request_timeout);
        let client = builder.build()?;

        Ok(Self {
            client,
            credentials,
            timing,
            concurrency_limit: Semaphore::new(MAX_CONCURRENT_REQUESTS),
            rate_limiter: Mutex::default(),
        })
    }

    /// Sends a request, and repeats it after a retryable error or while its resource is locked. Returns `Null` if the
    /// response has no body.
    pub(crate) async fn send(&self, api_request: &HetznerApiRequest) -> Result<Value, HetznerApiError> {
        let with_backoff =
            || (|| self.send_once(api_request)).retry(self.timing.backoff()).when(api_request.is_retryable);
        with_backoff
            .retry(self.timing.locked_retry_policy())
            .when(|err| err.has_code(&HetznerErrorCode::Locked))
            .await
    }

    #[expect(clippy::disallowed_methods, reason = "the delay enforces the rate limit")]
    async fn send_once(&self, api_request: &HetznerApiRequest) -> Result<Value, HetznerApiError> {
        let request_line = self.request_line(api_request);
        let invalid = |cause: &str| self.invalid_response(api_request, cause);
        let url = format!("{}{}", self.credentials.endpoint, api_request.path);
        let url =
            Url::parse_with_params(&url, &api_request.query).map_err(|err| invalid(&err.to_string()))?;

        // Acquiring cannot fail because the semaphore is never closed.
        let _permit = self.concurrency_limit.acquire().await.ok();
        let delay = self.rate_limiter.lock().reserve(Instant::now());
        tokio::time::sleep(delay).await;

        let started_at = Instant::now();
        let mut request = self.client.request(api_request.method.clone(), url);
        request = request.bearer_auth(self.credentials.token.expose());
        if let Some(body) = &api_request.body {
            request = request.json(body);
        }
        let response = request.send().await.map_err(|err| self.no_response(api_request, &err))?;

        self.rate_limiter.lock().update(response.headers());
        let status = response.status();
        tracing::debug!("{request_line}: {} in {} ms", status.as_u16(), started_at.elapsed().as_millis());
        let body = http::read_body(response, MAX_BODY_BYTES).await.map_err(|err| match err {
            BodyReadError::Transport(err) => self.no_response(api_request, &err),
            BodyReadError::TooLarge { .. } => invalid(&err.to_string()),
        })?;

        if !status.is_success() {
            return Err(HetznerApiError::from_response(request_line, status.as_u16(), &body));
        }
        if body.is_empty() {
            return Ok(Value::Null);
        }
        serde_json::from_slice(&body).map_err(|err| invalid(&format!("the response body is not JSON: {err}")))
    }

    /// Returns the method and URL of an API request, for error and log messages.
    fn request_line(&self, request: &HetznerApiRequest) -> String {
        format!("{} {}{}", request.method, self.credentials.endpoint, request.path)
    }

    /// Returns the error for a response to `request` that does not have the expected format.
    pub(crate) fn invalid_response(&self, request: &HetznerApiRequest, cause: &str) -> HetznerApiError {
        HetznerApiError::InvalidResponse { request: self.request_line(request), cause: cause.to_owned() }
    }

    fn no_response(&self, request: &HetznerApiRequest, err: &reqwest::Error) -> HetznerApiError {
        let may_have_arrived = !err.is_connect() || err.is_timeout();
        let cause = match err.is_timeout() {
            true => RequestFailure::other(format!(
                "timed out after {} s",
                self.timing.request_timeout.as_secs_f32()
            )),
            false => RequestFailure::new(err),
        };
        HetznerApiError::NoResponse { request: self.request_line(request), may_have_arrived, cause }
    }
}

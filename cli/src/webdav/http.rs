//! The HTTP transport of the WebDAV backend, and its errors. [`Client`] is the real implementation, and tests wrap it
//! to inject faults.

use std::error::Error;
use std::fmt;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use forest_core::reason::Reason;
use forest_core::registry::{Kind, MAX_BYTES};
use forest_core::secret::Secret;
use reqwest::header::{CONTENT_LENGTH, ETAG, HeaderMap, LAST_MODIFIED, LOCATION};
use reqwest::redirect::Policy;
use url::Url;

use super::bridge::Bridge;
use super::place::Place;
use crate::failure::{Failure, chain};

/// Timeout for a whole request. It is much shorter than the age at which a lease is considered abandoned.
pub const DEADLINE: Duration = Duration::from_secs(10);
/// Timeout for establishing a connection.
const CONNECT: Duration = Duration::from_secs(5);
/// Maximum size of a listing in bytes, enough for about 8,000 files.
const MAX_LISTING: u64 = 4 << 20;
/// Idle timeout of pooled connections. Many servers close idle connections after five seconds, and a request must not
/// race with that.
const IDLE: Duration = Duration::from_secs(3);

/// An HTTP request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    /// Method, such as `GET` or `MKCOL`.
    pub method: &'static str,
    pub url: Url,
    /// Headers, excluding authentication.
    pub headers: Vec<(&'static str, String)>,
    pub body: Vec<u8>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Answer {
    pub status: u16,
    /// Value of the `ETag` header.
    pub etag: Option<String>,
    /// Value of the `Last-Modified` header.
    pub modified: Option<String>,
    /// Value of the `Location` header.
    pub location: Option<String>,
    pub body: Vec<u8>,
}

/// A blocking HTTP transport that can be used from any thread.
pub trait Http: Send + Sync {
    /// Sends `request` once and returns the response, whatever its status.
    ///
    /// # Errors
    /// Returns an [`HttpError`] if no complete response arrives.
    fn send(&self, request: Request) -> Result<Answer, HttpError>;
}

impl<H: Http + ?Sized> Http for Arc<H> {
    fn send(&self, request: Request) -> Result<Answer, HttpError> {
        (**self).send(request)
    }
}

/// A request that got no usable response. The messages omit the URL, which the caller adds.
#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    /// The host name did not resolve.
    #[error("failed to resolve the host name; check its spelling and this machine's DNS settings")]
    NotResolved,
    /// No connection could be established.
    #[error("failed to connect: {0}; check the host, the port and this machine's network")]
    NoConnection(String),
    /// The TLS handshake or the certificate verification failed.
    #[error(
        "TLS handshake failed: {0}; check the host name, and set SSL_CERT_FILE if the server uses a private \
         CA"
    )]
    Tls(String),
    /// The request may have been sent, and it is unknown whether it took effect.
    #[error("no response: {0}")]
    Lost(String),
    /// The response is too large. Holds its size and the limit, in bytes.
    #[error("the response of {0} bytes exceeds the limit of {1} bytes")]
    TooBig(u64, u64),
}

impl HttpError {
    /// Returns the backend error kind. `has_responded` is whether the server has responded before, in which case a
    /// connection failure is treated as transient.
    pub fn kind(&self, met: bool) -> Kind {
        match self {
            Self::TooBig(..) => Kind::TooBig,
            Self::NotResolved | Self::NoConnection(_) | Self::Tls(_) if !met => Kind::Unreachable,
            _ => Kind::Ambiguous,
        }
    }
}

#[derive(Clone)]
pub struct Login {
    pub username: String,
    /// The password. It is sent only over TLS or to a loopback address.
    pub password: Secret,
}

impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Login").field("username", &self.username).finish_non_exhaustive()
    }
}

/// The real transport: HTTP/1.1 with basic authentication, without redirects or retries.
#[derive(Debug)]
pub struct Client {
    bridge: Bridge,
    client: reqwest::Client,
    login: Login,
}

impl Client {
    /// Creates a client for the server of `location`. The process's TLS provider must already be installed.
    ///
    /// # Errors
    /// Returns a [`Failure`] if TLS cannot be initialized or the thread cannot be started.
    pub fn new(place: &Place, login: Login) -> Result<Self, Failure> {
        let builder = reqwest::Client::builder()
            .redirect(Policy::none())
            .http1_only()
            .connect_timeout(CONNECT)
            .timeout(DEADLINE)
            .pool_idle_timeout(IDLE);
        // A proxy cannot reach this host's loopback addresses.
        let builder = if place.is_local() { builder.no_proxy() } else { builder };
        let client = builder
            .build()
            .map_err(|err| Failure::new(Reason::NotSupported, format!("failed to create the HTTP client: {}", chain(&err))))?;
        Ok(Self { bridge: Bridge::start().map_err(Failure::no_runtime)?, client, login })
    }
}

impl Http for Client {
    fn send(&self, request: Request) -> Result<Answer, HttpError> {
        let Request { method, url, headers, body } = request;
        let (asked, call) = (Instant::now(), format!("{method} {url}"));
        let most = if method == "PROPFIND" { MAX_LISTING } else { MAX_BYTES };
        let puts_nothing = method == "PUT" && body.is_empty();
        let method = method.parse().map_err(|_| HttpError::Lost(format!("invalid HTTP method {method}")))?;
        let mut request = self
            .client
            .request(method, url)
            .basic_auth(&self.login.username, Some(self.login.password.expose()));
        for (name, value) in headers {
            request = request.header(name, value);
        }
        if puts_nothing {
            // Otherwise the request has no `Content-Length`, and nginx does not create the file.
            request = request.header(CONTENT_LENGTH, 0);
        }
        let exchange = exchange(request.body(body), most);
        let answer = self.bridge.run(exchange);
        let answer = answer.unwrap_or_else(|| Err(HttpError::Lost("the HTTP client thread has exited".to_owned())));
        let status = answer.as_ref().map_or(0, |answer| answer.status);
        tracing::debug!("{call}: {status} in {} ms", asked.elapsed().as_millis());
        answer
    }
}

async fn exchange(request: reqwest::RequestBuilder, most: u64) -> Result<Answer, HttpError> {
    let mut response = request.send().await.map_err(|err| failed(&err))?;
    let header = |headers: &HeaderMap, name| {
        headers.get(name).and_then(|value| value.to_str().ok()).map(str::to_owned)
    };
    let headers = response.headers();
    let told = header(headers, CONTENT_LENGTH).and_then(|length| length.parse().ok()).unwrap_or(0);
    let mut answer = Answer {
        status: response.status().as_u16(),
        etag: header(headers, ETAG),
        modified: header(headers, LAST_MODIFIED),
        location: header(headers, LOCATION),
        body: Vec::new(),
    };
    if told > most {
        return Err(HttpError::TooBig(told, most));
    }
    while let Some(chunk) = response.chunk().await.map_err(|err| failed(&err))? {
        answer.body.extend_from_slice(&chunk);
        if answer.body.len() as u64 > most {
            return Err(HttpError::TooBig(answer.body.len() as u64, most));
        }
    }
    Ok(answer)
}

/// Classifies a client error by its root cause. The rest of the error chain adds little besides the URL.
fn failed(err: &reqwest::Error) -> HttpError {
    let mut parts = Vec::new();
    let mut tls = None;
    let mut next: Option<&(dyn Error + 'static)> = err.source();
    while let Some(part) = next {
        parts.push(part.to_string());
        tls = tls.or_else(|| tls_cause(part));
        next = part.source();
    }
    let last = parts.last().cloned().unwrap_or_else(|| "unknown cause".to_owned());
    match tls {
        Some(cause) => HttpError::Tls(cause),
        None if parts.iter().any(|part| part.contains("dns error")) => HttpError::NotResolved,
        None if err.is_connect() && err.is_timeout() => {
            HttpError::NoConnection(format!("timed out after {} s", CONNECT.as_secs()))
        }
        None if err.is_connect() => HttpError::NoConnection(last),
        None if err.is_timeout() => HttpError::Lost(format!("timed out after {} s", DEADLINE.as_secs())),
        None => HttpError::Lost(last),
    }
}

/// Finds a rustls error inside nested I/O errors, which do not expose it through `source`.
fn tls_cause(err: &(dyn Error + 'static)) -> Option<String> {
    let inner = err.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
    match inner {
        Some(inner) => tls_cause(inner),
        None => err.downcast_ref::<rustls::Error>().map(ToString::to_string),
    }
}

//! The HTTP transport of the WebDAV backend, and its errors. [`WebDavClient`] is the real implementation, and
//! tests wrap it to inject faults.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use forest_basics::http::request_failure::{RequestFailure, RequestFailureKind};
use forest_basics::http::{self, BodyReadError, ProxyPolicy, system_roots};
use forest_basics::secret::Secret;
use forest_basics::storage_box;
use forest_shared_file::{MAX_SHARED_FILE_BYTES, RegistryBackendErrorKind};
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::header::{CONTENT_LENGTH, ETAG, HeaderMap, LAST_MODIFIED, LOCATION, SERVER};
use tokio::net::lookup_host;
use url::Url;

use crate::blocking::AsyncRuntimeThread;
use crate::location::WebDavRegistryUrl;

/// Timeout for a whole WebDAV request. It is much shorter than the age at which the registry lease is considered
/// abandoned.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for establishing a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of a WebDAV directory listing in bytes, enough for about 32,000 files.
const MAX_LISTING_BYTES: u64 = 16 << 20;
/// Idle timeout of pooled connections. Many servers close idle connections after five seconds, and a request must not
/// race with that.
const POOL_IDLE_TIMEOUT: Duration = Duration::from_secs(3);

/// An HTTP request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpRequest {
    /// HTTP method, such as `GET` or `MKCOL`.
    pub method: &'static str,
    /// The absolute URL, without credentials.
    pub url: Url,
    /// HTTP request headers, excluding authentication.
    pub headers: Vec<(&'static str, String)>,
    /// The whole body, which is empty if the request has none.
    pub body: Vec<u8>,
}

/// An HTTP response, with the headers that the backend needs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HttpResponse {
    /// The HTTP status code.
    pub status: u16,
    /// Value of the `ETag` header.
    pub etag: Option<String>,
    /// Value of the `Last-Modified` header.
    pub last_modified: Option<String>,
    /// Value of the `Location` header.
    pub location: Option<String>,
    /// Value of the `Server` header.
    pub server: Option<String>,
    /// The whole body.
    pub body: Vec<u8>,
}

/// A blocking HTTP transport that can be used from any thread.
pub trait HttpTransport: Send + Sync {
    /// Sends `request` once and returns the response, whatever its status.
    ///
    /// # Errors
    /// Returns an [`HttpTransportError`] if no complete response arrives.
    fn send(&self, request: HttpRequest) -> Result<HttpResponse, HttpTransportError>;
}

impl<H: HttpTransport + ?Sized> HttpTransport for Arc<H> {
    fn send(&self, request: HttpRequest) -> Result<HttpResponse, HttpTransportError> {
        (**self).send(request)
    }
}

/// A request that got no usable response. The messages omit the URL, which the caller adds.
#[derive(Debug, thiserror::Error)]
pub enum HttpTransportError {
    /// The host name did not resolve.
    #[error("failed to resolve the host name")]
    DnsFailed,
    /// No connection could be established.
    #[error("failed to connect: {0}")]
    ConnectFailed(String),
    /// The TLS handshake or the certificate verification failed.
    #[error("TLS handshake failed: {0}")]
    Tls(RequestFailure),
    /// The request may have been sent, and it is unknown whether it took effect.
    #[error("no response: {0}")]
    NoResponse(String),
    /// The HTTP response is too large. Holds its size and the limit, in bytes.
    #[error("the response of {0} bytes exceeds the limit of {1} bytes")]
    ResponseTooLarge(u64, u64),
}

impl HttpTransportError {
    /// Returns what the operator can do about the failure, if anything.
    pub(crate) fn next_step(&self) -> Option<&str> {
        match self {
            Self::DnsFailed => Some("check its spelling and this machine's DNS settings"),
            Self::ConnectFailed(_) => Some("check the host, the port and this machine's network"),
            Self::Tls(failure) => failure
                .next_step()
                .or(Some("check the host name, and set SSL_CERT_FILE if the server uses a private CA")),
            Self::NoResponse(_) | Self::ResponseTooLarge(..) => None,
        }
    }

    /// Returns the registry backend's error kind for an HTTP failure. `has_responded` is whether the server has
    /// responded before, in which case a connection failure is treated as transient.
    pub fn kind(&self, has_responded: bool) -> RegistryBackendErrorKind {
        match self {
            Self::ResponseTooLarge(..) => RegistryBackendErrorKind::TooLarge,
            Self::DnsFailed | Self::ConnectFailed(_) | Self::Tls(_) if !has_responded => {
                RegistryBackendErrorKind::Unreachable
            }
            _ => RegistryBackendErrorKind::Ambiguous,
        }
    }
}

/// A login for HTTP basic authentication.
#[derive(Debug, Clone)]
pub struct WebDavCredentials {
    /// The user name, such as that of a Storage Box subaccount.
    pub username: String,
    /// The WebDAV password. It is sent only over TLS or to a loopback address.
    pub password: Secret,
}

/// The reason why a client could not be created. No request has been sent.
#[derive(Debug, thiserror::Error)]
pub enum WebDavSetupError {
    /// TLS could not be initialized.
    #[error(transparent)]
    HttpClient(reqwest::Error),
    /// The operating system refused a thread or a file descriptor for the client's runtime.
    #[error(transparent)]
    Runtime(io::Error),
}

/// The production WebDAV transport: HTTP/1.1 with basic authentication, without redirects or retries.
#[derive(Debug)]
pub struct WebDavClient {
    runtime: AsyncRuntimeThread,
    client: reqwest::Client,
    credentials: WebDavCredentials,
}

impl WebDavClient {
    /// Creates a WebDAV client for the server of `location`.
    ///
    /// # Errors
    /// Fails if TLS cannot be initialized or the thread cannot be started.
    pub fn new(
        location: &WebDavRegistryUrl,
        credentials: WebDavCredentials,
    ) -> Result<Self, WebDavSetupError> {
        let builder = client_builder(location)
            .connect_timeout(CONNECT_TIMEOUT)
            .timeout(REQUEST_TIMEOUT)
            .pool_idle_timeout(POOL_IDLE_TIMEOUT);
        let client = builder.build().map_err(WebDavSetupError::HttpClient)?;

        let runtime = AsyncRuntimeThread::start().map_err(WebDavSetupError::Runtime)?;
        Ok(Self { runtime, client, credentials })
    }
}

impl HttpTransport for WebDavClient {
    fn send(&self, request: HttpRequest) -> Result<HttpResponse, HttpTransportError> {
        let HttpRequest { method, url, headers, body } = request;
        let started_at = Instant::now();
        let request_line = format!("{method} {url}");
        let max_bytes = if method == "PROPFIND" { MAX_LISTING_BYTES } else { MAX_SHARED_FILE_BYTES };
        let is_empty_put = method == "PUT" && body.is_empty();
        let method = method
            .parse()
            .map_err(|_| HttpTransportError::NoResponse(format!("invalid HTTP method {method}")))?;
        let mut request = self
            .client
            .request(method, url)
            .basic_auth(&self.credentials.username, Some(self.credentials.password.expose()));
        for (name, value) in headers {
            request = request.header(name, value);
        }
        if is_empty_put {
            // Otherwise the request has no `Content-Length`, and nginx does not create the file.
            request = request.header(CONTENT_LENGTH, 0);
        }

        let response_future = send_and_read(request.body(body), max_bytes);
        let response = self.runtime.block_on(response_future);
        let response = response.unwrap_or_else(|| {
            Err(HttpTransportError::NoResponse("the HTTP client thread has exited".to_owned()))
        });
        let status = response.as_ref().map_or(0, |response| response.status);
        tracing::debug!("{request_line}: {status} in {} ms", started_at.elapsed().as_millis());
        response
    }
}

async fn send_and_read(
    request: reqwest::RequestBuilder,
    max_bytes: u64,
) -> Result<HttpResponse, HttpTransportError> {
    let response = request.send().await.map_err(|err| classify_error(&err))?;

    let header = |headers: &HeaderMap, name| {
        headers.get(name).and_then(|value| value.to_str().ok()).map(str::to_owned)
    };
    let headers = response.headers();
    let content_length = header(headers, CONTENT_LENGTH).and_then(|length| length.parse().ok()).unwrap_or(0);
    let mut result = HttpResponse {
        status: response.status().as_u16(),
        etag: header(headers, ETAG),
        last_modified: header(headers, LAST_MODIFIED),
        location: header(headers, LOCATION),
        server: header(headers, SERVER),
        body: Vec::new(),
    };

    if content_length > max_bytes {
        return Err(HttpTransportError::ResponseTooLarge(content_length, max_bytes));
    }
    let body = http::read_body(response, usize::try_from(max_bytes).unwrap_or(usize::MAX)).await;
    result.body = body.map_err(|err| match err {
        BodyReadError::Transport(err) => classify_error(&err),
        BodyReadError::TooLarge { received } => {
            HttpTransportError::ResponseTooLarge(received as u64, max_bytes)
        }
    })?;
    Ok(result)
}

/// Classifies an HTTP client error by its root cause. The rest of the error chain adds little besides the URL.
fn classify_error(err: &reqwest::Error) -> HttpTransportError {
    let failure = RequestFailure::new(err);
    if matches!(failure.kind, RequestFailureKind::Tls | RequestFailureKind::Certificate(_)) {
        return HttpTransportError::Tls(failure);
    }
    if err.is_dns() {
        return HttpTransportError::DnsFailed;
    }

    let timeout = if err.is_connect() { CONNECT_TIMEOUT } else { REQUEST_TIMEOUT };
    let cause =
        if err.is_timeout() { format!("timed out after {} s", timeout.as_secs()) } else { failure.message };
    if err.is_connect() {
        HttpTransportError::ConnectFailed(cause)
    } else {
        HttpTransportError::NoResponse(cause)
    }
}

/// Returns a builder for a client of the WebDAV server at `location`.
pub(crate) fn client_builder(location: &WebDavRegistryUrl) -> reqwest::ClientBuilder {
    http::client_builder(ProxyPolicy::unless_loopback(location.is_local()), system_roots::load())
        .http1_only()
        .dns_resolver(Arc::new(StorageBoxResolver))
}

/// The system's resolver, except that a Storage Box subaccount whose name does not resolve yet gets the addresses of
/// its Storage Box. TLS still verifies the subaccount's name.
struct StorageBoxResolver;

impl Resolve for StorageBoxResolver {
    fn resolve(&self, name: Name) -> Resolving {
        Box::pin(async move {
            let host = name.as_str().to_owned();
            let main_host = storage_box::main_host(&host);
            let addresses = match (lookup_host((host, 0)).await, main_host) {
                (Err(_), Some(main_host)) => lookup_host((main_host, 0)).await?,
                (addresses, _) => addresses?,
            };
            Ok(Box::new(addresses) as Addrs)
        })
    }
}

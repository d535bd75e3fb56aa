//! Downloads one file over HTTP into memory, with timeouts, a size limit and no insecure redirects.

use std::time::Duration;

use forest_basics::http::request_failure::RequestFailure;
use forest_basics::http::{self, ProxyPolicy, system_roots};
use reqwest::StatusCode;
use reqwest::redirect::Policy;
use url::Url;

/// Size limit for a download. It stops an endless response from exhausting memory.
pub const MAX_DOWNLOAD_BYTES: usize = 512 << 20;
/// Maximum wait for a connection, and for each read, while downloading a binary.
pub(super) const NETWORK_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_REDIRECTS: usize = 10;

/// The reason that a download failed. It never contains the URL, which may hold a token.
#[derive(Debug, thiserror::Error)]
pub enum DownloadError {
    /// The download's connection failed, timed out or closed early, or a redirect was refused.
    #[error("{0}")]
    Transfer(RequestFailure),
    #[error("HTTP {0}")]
    Status(StatusCode),
    #[error("the response is larger than {} MiB", MAX_DOWNLOAD_BYTES >> 20)]
    TooLarge,
}

impl DownloadError {
    /// Returns the next step if the cause probably lies with this machine.
    pub(super) fn next_step(&self) -> Option<&'static str> {
        match self {
            Self::Transfer(failure) => failure.next_step(),
            Self::Status(_) | Self::TooLarge => None,
        }
    }
}

impl From<reqwest::Error> for DownloadError {
    fn from(err: reqwest::Error) -> Self {
        Self::Transfer(RequestFailure::new(&err.without_url()))
    }
}

/// How well a connection is protected against tampering, from least to most.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DownloadSecurityLevel {
    Unprotected,
    /// Plain HTTP that does not leave this machine.
    Loopback,
    Tls,
}

impl DownloadSecurityLevel {
    /// Returns the protection of a connection to `url`.
    pub fn for_url(url: &Url) -> Self {
        match url.scheme() {
            "https" => Self::Tls,
            "http" if http::has_loopback_host(url) => Self::Loopback,
            _ => Self::Unprotected,
        }
    }
}

/// Returns the body of `url`. The request is not retried.
///
/// `timeout` applies to connecting and to each read, not to the whole transfer. `on_progress` receives the number of
/// bytes so far and the total, which is 0 if the server does not announce it.
///
/// # Errors
/// [`DownloadError`] if the transfer fails, the status is not 2xx, or the body exceeds [`MAX_DOWNLOAD_BYTES`].
pub async fn get(
    url: &Url,
    timeout: Duration,
    mut on_progress: impl FnMut(u64, u64),
) -> Result<Vec<u8>, DownloadError> {
    let redirects = Policy::custom(|attempt| match check_redirect(attempt.previous(), attempt.url()) {
        Ok(()) => attempt.follow(),
        Err(cause) => attempt.error(cause),
    });
    let is_loopback = DownloadSecurityLevel::for_url(url) == DownloadSecurityLevel::Loopback;
    let builder = http::client_builder(ProxyPolicy::unless_loopback(is_loopback), system_roots::load());
    let client = builder.connect_timeout(timeout).read_timeout(timeout).redirect(redirects).build()?;

    let mut response = client.get(url.clone()).send().await?;
    if !response.status().is_success() {
        return Err(DownloadError::Status(response.status()));
    }

    let total = response.content_length().unwrap_or_default();
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await? {
        body.extend_from_slice(&chunk);
        if body.len() > MAX_DOWNLOAD_BYTES {
            return Err(DownloadError::TooLarge);
        }
        on_progress(body.len() as u64, total);
    }
    Ok(body)
}

/// Allows a redirect unless it weakens the connection. GitHub redirects every release file to another host.
fn check_redirect(visited: &[Url], next: &Url) -> std::io::Result<()> {
    if visited.len() > MAX_REDIRECTS {
        return Err(std::io::Error::other("too many redirects"));
    }
    if visited.iter().any(|url| DownloadSecurityLevel::for_url(url) > DownloadSecurityLevel::for_url(next)) {
        return Err(std::io::Error::other("refused a redirect to an unencrypted connection"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_redirect_allowed(from: &str, to: &str) -> bool {
        check_redirect(&[from.parse().unwrap()], &to.parse().unwrap()).is_ok()
    }

    #[test]
    fn download_refuses_a_redirect_from_https_to_http() {
        assert!(!is_redirect_allowed("https://a.example/file", "http://a.example/file"));
        assert!(!is_redirect_allowed("https://a.example/file", "http://127.0.0.1/file"));
    }

    #[test]
    fn download_follows_a_redirect_that_keeps_the_scheme_or_upgrades_to_https() {
        assert!(is_redirect_allowed("https://a.example/file", "https://b.example/file"));
        assert!(is_redirect_allowed("http://a.example/file", "http://b.example/file"));
        assert!(is_redirect_allowed("http://[::1]/file", "https://b.example/file"));
    }
}

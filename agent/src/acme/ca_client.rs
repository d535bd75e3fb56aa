//! Sends instant-acme's requests with the agent's own HTTP client, and sends none while the CA has asked for a pause.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use axum::http::header::RETRY_AFTER;
use axum::http::{Request, Response, StatusCode};
use bytes::Bytes;
use forest_basics::http::{self, ProxyPolicy, TrustRoots};
use forest_core::spec::AcmeSpec;
use instant_acme::{BodyWrapper, BytesResponse, Error, HttpClient};
use jiff::fmt::rfc2822::DateTimeParser;
use jiff::{SignedDuration, Timestamp};
use tokio::sync::watch;
use tokio::time::Instant;
use url::Url;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
const MAX_RESPONSE_BYTES: usize = 1 << 20;
/// The longest `Retry-After` that is honoured. It exceeds the slowest refill of Let's Encrypt, and leaves time for a renewal.
const MAX_PAUSE: Duration = Duration::from_hours(48);

/// The client of one order. Its clones share the pause.
#[derive(Clone)]
pub(super) struct CaClient {
    client: reqwest::Client,
    paused_until: Arc<watch::Sender<Instant>>,
}

impl CaClient {
    /// Returns a client that trusts the roots of `ca` besides those of the operating system.
    pub(super) fn new(ca: &AcmeSpec) -> reqwest::Result<Self> {
        let roots =
            reqwest::Certificate::from_pem_bundle(ca.roots.as_deref().unwrap_or_default().as_bytes())?;
        let is_loopback = Url::parse(ca.directory_url()).is_ok_and(|url| http::has_loopback_host(&url));
        let client = http::client_builder(ProxyPolicy::unless_loopback(is_loopback), TrustRoots::System)
            .tls_certs_merge(roots)
            // RFC 8555 requires this header.
            .user_agent(concat!("forest-agent/", env!("CARGO_PKG_VERSION")))
            .timeout(REQUEST_TIMEOUT)
            .build()?;
        Ok(Self { client, paused_until: Arc::new(watch::Sender::new(Instant::now())) })
    }

    /// Returns what is left of the time that the CA has asked for with `Retry-After`.
    pub(super) fn remaining_pause(&self) -> Option<SignedDuration> {
        let remaining = self.paused_until.borrow().checked_duration_since(Instant::now())?;
        remaining.try_into().ok()
    }

    async fn send(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Result<BytesResponse, Box<dyn std::error::Error + Send + Sync>> {
        if self.remaining_pause().is_some() {
            return Err("the CA has asked for a pause".into());
        }
        let response = self.client.execute(request.map(reqwest::Body::wrap).try_into()?).await?;

        let status = response.status();
        if matches!(status, StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE)
            && let Some(header) = response.headers().get(RETRY_AFTER)
            && let Some(pause) = parse_retry_after(header.to_str().unwrap_or_default(), Timestamp::now())
        {
            self.paused_until.send_replace(Instant::now() + pause.min(MAX_PAUSE));
        }

        let mut head = Response::new(());
        *head.status_mut() = status;
        head.headers_mut().clone_from(response.headers());
        let body = http::read_body(response, MAX_RESPONSE_BYTES)
            .await
            .map_err(|_| "the response is incomplete or too large")?;
        // A load balancer responds with a web page in place of a problem document.
        if status.is_server_error() && !body.starts_with(b"{") {
            return Err(format!("HTTP status {status}").into());
        }
        Ok(head.map(|()| BodyWrapper::from(body)).into())
    }
}

impl HttpClient for CaClient {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, Error>> + Send>> {
        let client = self.clone();
        Box::pin(async move { client.send(request).await.map_err(Error::Other) })
    }
}

/// Parses a number of seconds or a date. Returns `None` for a date in the past.
fn parse_retry_after(value: &str, now: Timestamp) -> Option<Duration> {
    if let Ok(seconds) = value.parse() {
        return Some(Duration::from_secs(seconds));
    }
    DateTimeParser::new().parse_timestamp(value).ok()?.duration_since(now).try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_a_number_of_seconds_or_a_date() {
        let now = "2027-01-05T12:00:00Z".parse().unwrap();
        for (value, seconds) in [
            ("120", Some(120)),
            ("Tue, 05 Jan 2027 12:10:00 GMT", Some(600)),
            ("Tue, 05 Jan 2027 11:00:00 GMT", None),
            ("soon", None),
        ] {
            assert_eq!(parse_retry_after(value, now), seconds.map(Duration::from_secs), "{value}");
        }
    }
}

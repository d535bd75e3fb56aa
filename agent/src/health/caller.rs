//! Identifies the caller of an HTTP endpoint, which decides whether the response is redacted.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use axum::Extension;
use axum::extract::rejection::ExtensionRejection;
use axum::extract::{ConnectInfo, FromRequestParts};
use axum::http::header::{AUTHORIZATION, HOST, HeaderName};
use axum::http::request::Parts;
use forest_core::signed_document::ViewTokenAudience;
use jiff::Timestamp;
use tokio::sync::watch;

use super::{HttpCallerTrustLevel, nats_metrics};
use crate::config::AgentSettings;
use crate::node::NodeStatus;

/// The extension that a router needs in order to extract an [`HttpCaller`].
pub(super) type NodeStatusReceiver = watch::Receiver<Arc<NodeStatus>>;

/// The sender of a request, and the state of the node by which it was judged.
#[derive(Debug, Clone)]
pub(super) struct HttpCaller {
    /// The address from which the request comes, whatever its `Host` header is.
    pub(super) source: IpAddr,
    /// The same, or the unspecified address if that header is a name other than `localhost`. This prevents DNS rebinding: a
    /// foreign page in a local browser could otherwise point its own name at this host and read the full report.
    pub(super) ip_for_trust: IpAddr,
    pub(super) trust: HttpCallerTrustLevel,
    pub(super) node_status: Arc<NodeStatus>,
}

impl HttpCaller {
    /// Returns the trust in a caller that asks for metrics. A monitoring host needs no protection from DNS rebinding here,
    /// because the engine's monitoring port has none either.
    pub(super) fn scraper_trust(&self, settings: &AgentSettings) -> HttpCallerTrustLevel {
        if nats_metrics::is_monitoring_source(self.source, settings, &self.node_status) {
            HttpCallerTrustLevel::Trusted
        } else {
            self.trust
        }
    }
}

impl<S: Send + Sync> FromRequestParts<S> for HttpCaller {
    type Rejection = ExtensionRejection;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Self::Rejection> {
        let ConnectInfo(address) = ConnectInfo::<SocketAddr>::from_request_parts(parts, state).await?;
        let Extension(status_updates) =
            Extension::<NodeStatusReceiver>::from_request_parts(parts, state).await?;
        let node_status = Arc::clone(&status_updates.borrow());
        let headers = &parts.headers;
        let header = |name: HeaderName| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or("");

        let ip_for_trust =
            if is_trusted_host_header(header(HOST)) { address.ip() } else { Ipv6Addr::UNSPECIFIED.into() };
        // An invalid token counts as none, so that a caller with a wrong clock or key still learns whether the node is healthy.
        let trust = match header(AUTHORIZATION).strip_prefix("Bearer ") {
            Some(token) if is_operator_token(token, &node_status) => HttpCallerTrustLevel::Trusted,
            _ => HttpCallerTrustLevel::for_address(ip_for_trust, &node_status),
        };
        Ok(Self { source: address.ip(), ip_for_trust, trust, node_status })
    }
}

fn is_operator_token(token: &str, NodeStatus { agent, cluster, .. }: &NodeStatus) -> bool {
    let Some(document) = &cluster.signed_document else { return false };
    let instance = &document.content().instance;
    let audience = ViewTokenAudience { forest: &agent.forest, instance, node: &agent.node };
    audience.accepts(token, &cluster.operator_keys, Timestamp::now())
}

fn is_trusted_host_header(host: &str) -> bool {
    let is_port = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
    let name = host.rsplit_once(':').filter(|(_, port)| is_port(port)).map_or(host, |(name, _)| name);
    let name = name.trim_matches(['[', ']']);
    // An empty host is safe, because browsers always send the header.
    name.is_empty() || name.eq_ignore_ascii_case("localhost") || name.parse::<IpAddr>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn http_host_header_is_trusted_only_if_it_is_an_ip_literal_localhost_or_empty() {
        for host in
            ["127.0.0.1:8223", "127.0.0.1", "[::1]:8223", "[fd00::2]", "localhost:8223", "LOCALHOST", ""]
        {
            assert!(is_trusted_host_header(host), "{host}");
        }
        for host in
            ["example.org:8223", "example.org", "127.0.0.1.example.org", "localhost.example.org:8223", "a:b"]
        {
            assert!(!is_trusted_host_header(host), "{host}");
        }
    }
}

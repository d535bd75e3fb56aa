//! Identifies the caller of an HTTP endpoint, which decides whether the response is redacted.

use std::net::{IpAddr, SocketAddr};

use axum::extract::rejection::ExtensionRejection;
use axum::extract::{ConnectInfo, FromRequestParts};
use axum::http::header::AUTHORIZATION;
use axum::http::request::Parts;
use forest_core::secret::Secret;
use forest_core::signed_document::ViewTokenAudience;
use jiff::Timestamp;

use super::HttpCallerTrustLevel;
use crate::node::NodeStatusSnapshot;

/// The source address of a request, and its unverified view token.
#[derive(Debug, Clone)]
pub(super) struct HttpCaller {
    ip: IpAddr,
    view_token: Option<Secret>,
}

impl HttpCaller {
    /// Returns the caller's current trust level. An invalid token counts as none, so that a caller with a wrong clock or
    /// key still learns whether the node is healthy.
    pub(super) fn trust(&self, snapshot: &NodeStatusSnapshot) -> HttpCallerTrustLevel {
        if self.is_operator(snapshot) {
            return HttpCallerTrustLevel::Trusted;
        }
        HttpCallerTrustLevel::for_address(self.ip, snapshot)
    }

    fn is_operator(&self, snapshot: &NodeStatusSnapshot) -> bool {
        let NodeStatusSnapshot { agent, cluster, .. } = snapshot;
        let (Some(token), Some(document)) = (&self.view_token, &cluster.signed_document) else {
            return false;
        };
        let audience = ViewTokenAudience {
            forest: &agent.forest,
            instance: &document.content().instance,
            node: &agent.node,
        };
        audience.accepts(token.expose(), &cluster.operator_keys, Timestamp::now())
    }
}

impl<S: Send + Sync> FromRequestParts<S> for HttpCaller {
    type Rejection = ExtensionRejection;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Self::Rejection> {
        let ConnectInfo(address) = ConnectInfo::<SocketAddr>::from_request_parts(parts, state).await?;
        let token =
            parts.headers.get(AUTHORIZATION).and_then(|value| value.to_str().ok()?.strip_prefix("Bearer "));
        Ok(Self { ip: address.ip(), view_token: token.map(Secret::from) })
    }
}

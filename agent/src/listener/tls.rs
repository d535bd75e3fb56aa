//! TLS on the health port, for clients that start with a TLS handshake.
//!
//! The agent presents its identity key, which callers compare with the signed document, whatever the engine is and
//! whether or not it runs. Anyone can fetch the certificate, so it has the node's name and no address.

use std::sync::Arc;

use anyhow::Context as _;
use forest_basics::id::NodeId;
use forest_core::keys::NodeKey;
use parking_lot::Mutex;
use rustls::ServerConfig;
use rustls::server::{Acceptor, ParsedCertificate};
use rustls::sign::SingleCertAndKey;
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;

use super::member_tls::{
    KeyPossessionVerifier, MemberConnectionHandler, MemberStream, SHARE_PROTOCOL, certified_key,
};

/// First byte of a TLS handshake. No HTTP request starts with it.
pub(super) const TLS_HANDSHAKE_BYTE: u8 = 0x16;

/// Source of TLS acceptors. It replaces the certificate when the node's key changes.
#[derive(Clone)]
pub struct TlsAcceptorCache {
    node: NodeId,
    current_key: Arc<dyn Fn() -> Option<NodeKey> + Send + Sync>,
    cached: Arc<Mutex<Option<(NodeKey, ServerConfigs)>>>,
    member_handler: Option<MemberConnectionHandler>,
}

#[derive(Clone)]
struct ServerConfigs {
    http: Arc<ServerConfig>,
    members: Arc<ServerConfig>,
}

impl TlsAcceptorCache {
    /// Creates an empty cache. `current_key` returns the node's key once it is known, and must not block.
    pub fn new(node: NodeId, current_key: impl Fn() -> Option<NodeKey> + Send + Sync + 'static) -> Self {
        Self { node, current_key: Arc::new(current_key), cached: Arc::default(), member_handler: None }
    }

    /// Passes the connections of [other agents](super::member_tls) to `handler`. Without one, they are refused.
    #[must_use]
    pub fn with_member_handler(self, handler: MemberConnectionHandler) -> Self {
        Self { member_handler: Some(handler), ..self }
    }

    /// Makes the handshake, and returns the connection if it carries HTTP. Any other is served to its end.
    pub(super) async fn accept<S: MemberStream + 'static>(
        &self,
        stream: S,
    ) -> anyhow::Result<Option<TlsStream<S>>> {
        let configs = self.current_configs()?;
        let handshake = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
        let is_agent = handshake.client_hello().alpn().into_iter().flatten().eq([SHARE_PROTOCOL]);
        let handler = if is_agent { self.member_handler.as_ref() } else { None };
        let stream =
            handshake.into_stream(if handler.is_some() { configs.members } else { configs.http }).await?;
        let Some(handler) = handler else { return Ok(Some(stream)) };

        let certificate =
            stream.get_ref().1.peer_certificates().and_then(<[_]>::first).context("the caller has no key")?;
        let spki = Arc::from(&*ParsedCertificate::try_from(certificate)?.subject_public_key_info());
        handler(Box::new(stream), spki).await.map(|()| None)
    }

    fn current_configs(&self) -> anyhow::Result<ServerConfigs> {
        let key = (self.current_key)().context("the node has no key")?;
        let mut cached = self.cached.lock();
        if let Some((_, configs)) = cached.as_ref().filter(|(cached_key, _)| *cached_key == key) {
            return Ok(configs.clone());
        }
        let configs = self.build_configs(&key)?;
        *cached = Some((key, configs.clone()));
        Ok(configs)
    }

    fn build_configs(&self, key: &NodeKey) -> anyhow::Result<ServerConfigs> {
        let certificate = Arc::new(SingleCertAndKey::from(certified_key(&self.node, key)?));
        let provider = forest_basics::http::crypto_provider();
        // With TLS 1.2, a caller would choose the first bytes that the identity key signs.
        let builder = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])?;
        let mut http = builder.clone().with_no_client_auth().with_cert_resolver(certificate.clone());
        http.alpn_protocols = vec![b"http/1.1".to_vec()];
        let mut members = builder
            .with_client_cert_verifier(Arc::new(KeyPossessionVerifier))
            .with_cert_resolver(certificate);
        members.alpn_protocols = vec![SHARE_PROTOCOL.to_vec()];
        // Agents resume no sessions.
        members.send_tls13_tickets = 0;
        Ok(ServerConfigs { http: Arc::new(http), members: Arc::new(members) })
    }
}

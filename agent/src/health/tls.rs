//! TLS on the health port, for clients that start with a TLS handshake.
//!
//! The agent presents its identity key, which callers compare with the signed document, whatever the engine is and
//! whether or not it runs. Anyone can fetch the certificate, so it has the node's name and no address.

use std::sync::{Arc, Mutex, PoisonError};

use forest_core::ca::ServerCertificate;
use forest_core::id::NodeId;
use forest_core::node_key::NodeKey;
use jiff::Timestamp;
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::TlsAcceptor;

/// First byte of a TLS handshake. No HTTP request starts with it.
pub(super) const TLS_HANDSHAKE_BYTE: u8 = 0x16;

/// Source of TLS acceptors. It replaces the certificate when the node's key changes.
#[derive(Clone)]
pub struct TlsAcceptorCache {
    node: NodeId,
    current_key: Arc<dyn Fn() -> Option<NodeKey> + Send + Sync>,
    cached: Arc<Mutex<Option<(NodeKey, TlsAcceptor)>>>,
}

impl TlsAcceptorCache {
    /// Creates an empty cache. `current_key` returns the node's key once it is known, and must not block.
    pub fn new(node: NodeId, current_key: impl Fn() -> Option<NodeKey> + Send + Sync + 'static) -> Self {
        Self { node, current_key: Arc::new(current_key), cached: Arc::default() }
    }

    /// Returns an acceptor, or `None` if the node has no key.
    pub(super) fn current_acceptor(&self) -> Option<TlsAcceptor> {
        let key = (self.current_key)()?;
        let mut cached = self.cached.lock().unwrap_or_else(PoisonError::into_inner);
        if cached.as_ref().is_none_or(|(cached_key, _)| *cached_key != key) {
            match self.build_acceptor(&key) {
                Ok(acceptor) => *cached = Some((key, acceptor)),
                // Any caller can trigger this, so it must not fill the log.
                Err(err) => tracing::debug!(%err, "failed to issue the certificate of the health port"),
            }
        }
        cached.as_ref().map(|(_, acceptor)| acceptor.clone())
    }

    fn build_acceptor(&self, key: &NodeKey) -> anyhow::Result<TlsAcceptor> {
        let ServerCertificate { certificate, key, .. } =
            key.issue_agent_certificate(&self.node, Timestamp::now())?;
        let certificate = CertificateDer::from_pem_slice(certificate.as_bytes())?;
        let key = PrivateKeyDer::from_pem_slice(key.expose().as_bytes())?;
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        // With TLS 1.2, a caller would choose the first bytes that the identity key signs.
        let config = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])?;
        let mut config = config.with_no_client_auth().with_single_cert(vec![certificate], key)?;
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(TlsAcceptor::from(Arc::new(config)))
    }
}

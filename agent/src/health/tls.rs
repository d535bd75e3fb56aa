//! TLS on the health port, for clients that start with a TLS handshake.
//!
//! The agent issues its own certificate as soon as it knows the forest's CA, whatever the engine is and whether or not
//! it runs. The certificate exists only in memory. Anyone can fetch it, so it has the node's name and no address.

use std::sync::{Arc, Mutex, PoisonError};

use forest_core::ca::{CertificateAuthority, ServerCertificate, ValidityPeriod};
use jiff::Timestamp;
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::TlsAcceptor;

use crate::config::AgentSettings;

/// First byte of a TLS handshake. No HTTP request starts with it.
pub(super) const TLS_HANDSHAKE_BYTE: u8 = 0x16;

/// Source of TLS acceptors. It replaces the certificate when the CA changes or a renewal is due.
#[derive(Clone)]
pub struct TlsAcceptorCache {
    settings: Arc<AgentSettings>,
    current_issuer: Arc<dyn Fn() -> Option<CertificateAuthority> + Send + Sync>,
    cached: Arc<Mutex<Option<CachedTlsAcceptor>>>,
}

struct CachedTlsAcceptor {
    issuer: CertificateAuthority,
    validity: ValidityPeriod,
    acceptor: TlsAcceptor,
}

impl TlsAcceptorCache {
    /// Creates an empty cache. `current_issuer` returns the forest's CA once it is known, and must not block.
    pub fn new(
        settings: Arc<AgentSettings>,
        current_issuer: impl Fn() -> Option<CertificateAuthority> + Send + Sync + 'static,
    ) -> Self {
        Self { settings, current_issuer: Arc::new(current_issuer), cached: Arc::default() }
    }

    /// Returns an acceptor with a valid certificate, or `None` if the node has never known a usable CA.
    pub(super) fn current_acceptor(&self) -> Option<TlsAcceptor> {
        let now = Timestamp::now();
        let mut cached = self.cached.lock().unwrap_or_else(PoisonError::into_inner);
        let is_outdated = |issuer: &CertificateAuthority| {
            cached
                .as_ref()
                .is_none_or(|cached| cached.issuer != *issuer || cached.validity.needs_renewal(now))
        };
        if let Some(issuer) = (self.current_issuer)().filter(is_outdated) {
            match self.issue(issuer, now) {
                Ok(issued) => *cached = Some(issued),
                // Any caller can trigger this, so it must not fill the log.
                Err(err) => tracing::debug!(%err, "failed to issue the certificate of the health port"),
            }
        }
        cached.as_ref().map(|cached| cached.acceptor.clone())
    }

    fn issue(&self, issuer: CertificateAuthority, now: Timestamp) -> anyhow::Result<CachedTlsAcceptor> {
        let settings = &self.settings;
        let ServerCertificate { certificate, key, validity } =
            issuer.issue(&settings.forest, &settings.node, &[], now, settings.certificate_lifetime)?;
        let certificate = CertificateDer::from_pem_slice(certificate.as_bytes())?;
        let key = PrivateKeyDer::from_pem_slice(key.expose().as_bytes())?;
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
        let mut config = config.with_no_client_auth().with_single_cert(vec![certificate], key)?;
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(CachedTlsAcceptor { issuer, validity, acceptor: TlsAcceptor::from(Arc::new(config)) })
    }
}

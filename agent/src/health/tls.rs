//! Optional TLS on the health port, for clients that start with a TLS handshake. It uses the node's route certificate.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};

use forest_core::secret::Secret;
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::TlsAcceptor;

/// First byte of a TLS handshake. No HTTP request starts with it.
pub(super) const TLS_HANDSHAKE_BYTE: u8 = 0x16;

/// Identifies a version of the certificate file: inode, and ctime in seconds and nanoseconds.
type FileVersion = (u64, i64, i64);

/// Source of TLS acceptors. Reloads the certificate when its file changes.
#[derive(Clone)]
pub(super) struct TlsAcceptorCache {
    /// PEM file with the certificate and key. It may not exist yet.
    file: PathBuf,
    cached: Arc<Mutex<Option<(FileVersion, TlsAcceptor)>>>,
}

impl TlsAcceptorCache {
    pub(super) fn new(file: PathBuf) -> Self {
        Self { file, cached: Arc::default() }
    }

    /// Returns an acceptor for the current certificate, or `None` if the node has no usable one.
    pub(super) fn current_acceptor(&self) -> Option<TlsAcceptor> {
        let metadata = fs::metadata(&self.file).ok()?;
        let version = (metadata.ino(), metadata.ctime(), metadata.ctime_nsec());
        let mut cached = self.cached.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((cached_version, acceptor)) = cached.as_ref()
            && *cached_version == version
        {
            return Some(acceptor.clone());
        }
        let text: Secret = fs::read_to_string(&self.file).ok()?.into();
        let acceptor = build_acceptor(text.expose());
        let acceptor = acceptor.inspect_err(|err| tracing::warn!(%err, "failed to load the certificate; the health port serves only plain HTTP")).ok()?;
        *cached = Some((version, acceptor.clone()));
        Some(acceptor)
    }
}

fn build_acceptor(pem: &str) -> anyhow::Result<TlsAcceptor> {
    let certificate = CertificateDer::from_pem_slice(pem.as_bytes())?;
    let key = PrivateKeyDer::from_pem_slice(pem.as_bytes())?;
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    let mut config = config.with_no_client_auth().with_single_cert(vec![certificate], key)?;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(TlsAcceptor::from(Arc::new(config)))
}

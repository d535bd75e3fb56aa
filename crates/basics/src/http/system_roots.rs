//! The certificate authorities that the operator's machine trusts.
//!
//! reqwest's default verifier asks the operating system to check each certificate. On Android that needs a Java VM,
//! which a Termux process does not have, and on macOS it ignores `SSL_CERT_FILE`. morpheus therefore only reads the
//! roots from the system, and rustls verifies certificates in the same way everywhere.

use std::sync::LazyLock;

use reqwest::Certificate;
use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;

use crate::http::TrustRoots;

/// The roots are read once, because a command creates several clients.
static SYSTEM_ROOTS: LazyLock<Vec<CertificateDer<'static>>> = LazyLock::new(|| {
    let loaded = rustls_native_certs::load_native_certs();
    for err in &loaded.errors {
        tracing::debug!("failed to read CA certificates: {err}");
    }
    // reqwest refuses to build a client if a single root is malformed.
    loaded.certs.into_iter().filter(|root| RootCertStore::empty().add(root.clone()).is_ok()).collect()
});

/// Returns the roots in `SSL_CERT_FILE` and `SSL_CERT_DIR` if either is set, or else those of the Linux distribution,
/// the macOS keychain or Termux.
pub fn load() -> TrustRoots {
    TrustRoots::Only(SYSTEM_ROOTS.iter().filter_map(|root| Certificate::from_der(root).ok()).collect())
}

/// Returns the same roots as [`load`], for connections other than HTTP.
pub fn certificates() -> &'static [CertificateDer<'static>] {
    &SYSTEM_ROOTS
}

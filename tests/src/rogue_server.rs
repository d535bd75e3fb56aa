//! Configures TLS for servers that no agent manages.

use std::fs;
use std::net::IpAddr;
use std::path::Path;

use forest_core::keys::NodeKey;
use forest_core::keys::ca::{DEFAULT_CERTIFICATE_TTL, ServerCertificate};
use jiff::Timestamp;

/// Issues a certificate for a server at `ip` with the `key` of `node`, as its agent would have at `issued_at`.
///
/// # Panics
/// Panics if the certificate cannot be issued.
#[must_use]
pub fn issue_certificate(key: &NodeKey, node: &str, ip: IpAddr, issued_at: Timestamp) -> ServerCertificate {
    let node = node.parse().expect("invalid node id");
    key.issue_server_certificate(&node, &[ip.to_string()], issued_at, DEFAULT_CERTIFICATE_TTL)
        .expect("failed to issue a certificate")
}

/// Writes the files of a server that presents `certificate` and trusts `ca_bundle` to `dir`, and returns their
/// [`tls_block`].
///
/// # Panics
/// Panics if the files cannot be written.
#[must_use]
pub fn tls_config(certificate: &ServerCertificate, ca_bundle: &str, dir: &Path) -> String {
    fs::write(dir.join("routes.pem"), format!("{}{}", certificate.certificate, certificate.key.expose()))
        .expect("failed to write the certificate");
    fs::write(dir.join("routes.ca.pem"), ca_bundle).expect("failed to write the CA bundle");
    tls_block(dir)
}

/// Returns the `tls` block of a `cluster` section for the files in `dir`, which may be a node's `runtime_dir`.
#[must_use]
pub fn tls_block(dir: &Path) -> String {
    let [pem, ca] = ["routes.pem", "routes.ca.pem"].map(|name| dir.join(name));
    format!("tls {{ cert_file: {pem:?}, key_file: {pem:?}, ca_file: {ca:?}, verify: true, timeout: 5 }}")
}

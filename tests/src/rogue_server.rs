//! Helpers for rogue servers that try to join a forest, either with certificates from the forest's CA or with foreign
//! ones.

use std::fs;
use std::io::{self, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use forest_core::ca::{CertificateAuthority, DEFAULT_CERTIFICATE_TTL, ServerCertificate};
use forest_core::cluster_record::SharedClusterRecord;
use jiff::Timestamp;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

/// The node name of the rogue nats-server that simulates an attacker. No test node uses it.
const ROGUE_NODE_NAME: &str = "rogue-server";

/// Issues a certificate for a server at `ip`, valid for `lifetime` starting at `not_before`.
///
/// # Panics
/// Panics if the certificate cannot be issued.
#[must_use]
pub fn issue_certificate(
    ca: &CertificateAuthority,
    ip: IpAddr,
    not_before: Timestamp,
    lifetime: Duration,
) -> ServerCertificate {
    let forest = &"grove".parse().expect("invalid forest id");
    let node = &ROGUE_NODE_NAME.parse().expect("invalid node id");
    ca.issue(forest, node, &[ip.to_string()], not_before, lifetime).expect("failed to issue a certificate")
}

/// Returns the `tls` block for a nats-server's `cluster` section, and writes its certificate files to `dir`.
/// `trusted_ca` is the CA that this server trusts.
///
/// # Panics
/// Panics if the files cannot be written.
#[must_use]
pub fn tls_config(server_cert: &ServerCertificate, trusted_ca: &CertificateAuthority, dir: &Path) -> String {
    let pem = dir.join(format!("{ROGUE_NODE_NAME}.pem"));
    let ca = dir.join(format!("{ROGUE_NODE_NAME}-ca.pem"));
    fs::write(&pem, format!("{}{}", server_cert.certificate, server_cert.key.expose()))
        .expect("failed to write the server certificate");
    fs::write(&ca, &trusted_ca.certificate).expect("failed to write the CA certificate");
    format!("tls {{ cert_file: {pem:?}, key_file: {pem:?}, ca_file: {ca:?}, verify: true, timeout: 5 }}")
}

/// Returns the `tls` block for a server that has a valid certificate from the forest's CA.
///
/// # Panics
/// Panics if [`tls_config`] does, or if the forest has no CA.
#[must_use]
pub fn trusted_tls_config(record: &SharedClusterRecord, ip: IpAddr, dir: &Path) -> String {
    let ca = record.credentials.ca.as_ref().expect("the cluster record has no CA");
    tls_config(&issue_certificate(ca, ip, Timestamp::now(), DEFAULT_CERTIFICATE_TTL), ca, dir)
}

/// A bidirectional byte stream.
pub trait DuplexByteStream: Read + Write {}
impl<T: Read + Write> DuplexByteStream for T {}

/// Connects to a cluster port as a server of the forest would, with TLS if the forest has a CA.
///
/// # Errors
/// Fails if the TCP connection cannot be established.
///
/// # Panics
/// Panics if the forest's certificates are invalid.
pub fn connect_to_cluster_port(
    address: SocketAddr,
    record: &SharedClusterRecord,
    read_timeout: Duration,
) -> io::Result<Box<dyn DuplexByteStream>> {
    let stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(read_timeout))?;
    let Some(ca) = &record.credentials.ca else { return Ok(Box::new(stream)) };
    let server_cert = issue_certificate(ca, address.ip(), Timestamp::now(), DEFAULT_CERTIFICATE_TTL);
    let pem = |text: &str| CertificateDer::from_pem_slice(text.as_bytes()).expect("invalid PEM certificate");
    let mut roots = RootCertStore::empty();
    roots.add(pem(&ca.certificate)).expect("failed to add the CA to the root store");
    let key =
        PrivateKeyDer::from_pem_slice(server_cert.key.expose().as_bytes()).expect("invalid PEM private key");
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let config = config.expect("failed to select TLS versions").with_root_certificates(roots);
    let config = config
        .with_client_auth_cert(vec![pem(&server_cert.certificate)], key)
        .expect("failed to configure the TLS client certificate");
    let connection = ClientConnection::new(Arc::new(config), ServerName::IpAddress(address.ip().into()));
    Ok(Box::new(StreamOwned::new(connection.expect("failed to create the TLS connection"), stream)))
}

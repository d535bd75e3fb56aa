//! Helpers for rogue servers that try to join a forest, either with certificates from the forest's CA or with foreign
//! ones.

use std::fs;
use std::io::{self, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use forest_core::authority::{Authority, Certificate, LIFETIME};
use forest_core::secrets::Record;
use jiff::Timestamp;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

/// The rogue server's node name, which no test node uses.
const NAME: &str = "rogue-server";

/// Issues a certificate for a server at `ip`, valid for `lifetime` starting at `not_before`.
///
/// # Panics
/// Panics if the certificate cannot be issued.
#[must_use]
pub fn certificate(authority: &Authority, ip: IpAddr, since: Timestamp, lifetime: Duration) -> Certificate {
    let (forest, node) = (&"grove".parse().expect("invalid forest id"), &NAME.parse().expect("invalid node id"));
    authority.issue(forest, node, &[ip], since, lifetime).expect("failed to issue a certificate")
}

/// Returns the `tls` block for a nats-server's `cluster` section, and writes its certificate files to `dir`.
/// `trusted_ca` is the CA that this server trusts.
///
/// # Panics
/// Panics if the files cannot be written.
#[must_use]
pub fn tls(own: &Certificate, known: &Authority, dir: &Path) -> String {
    let (pem, ca) = (dir.join(format!("{NAME}.pem")), dir.join(format!("{NAME}-ca.pem")));
    fs::write(&pem, format!("{}{}", own.certificate, own.key.expose())).expect("failed to write the server certificate");
    fs::write(&ca, &known.certificate).expect("failed to write the CA certificate");
    format!("tls {{ cert_file: {pem:?}, key_file: {pem:?}, ca_file: {ca:?}, verify: true, timeout: 5 }}")
}

/// Returns the `tls` block for a server that has a valid certificate from the forest's CA.
///
/// # Panics
/// Panics if [`tls`] does, or if the forest has no CA.
#[must_use]
pub fn as_one_of(record: &Record, ip: IpAddr, dir: &Path) -> String {
    let authority = record.authority.as_ref().expect("the cluster record has no CA");
    tls(&certificate(authority, ip, Timestamp::now(), LIFETIME), authority, dir)
}

/// A bidirectional byte stream.
pub trait Stream: Read + Write {}
impl<T: Read + Write> Stream for T {}

/// Connects to a cluster port as a server of the forest would, with TLS if the forest has a CA.
///
/// # Errors
/// Fails if the TCP connection cannot be established.
///
/// # Panics
/// Panics if the forest's certificates are invalid.
pub fn dial(at: SocketAddr, record: &Record, patience: Duration) -> io::Result<Box<dyn Stream>> {
    let stream = TcpStream::connect(at)?;
    stream.set_read_timeout(Some(patience))?;
    let Some(authority) = &record.authority else { return Ok(Box::new(stream)) };
    let own = certificate(authority, at.ip(), Timestamp::now(), LIFETIME);
    let pem = |text: &str| CertificateDer::from_pem_slice(text.as_bytes()).expect("invalid PEM certificate");
    let mut roots = RootCertStore::empty();
    roots.add(pem(&authority.certificate)).expect("failed to add the CA to the root store");
    let key = PrivateKeyDer::from_pem_slice(own.key.expose().as_bytes()).expect("invalid PEM private key");
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let config = config.expect("failed to select TLS versions").with_root_certificates(roots);
    let config = config.with_client_auth_cert(vec![pem(&own.certificate)], key).expect("failed to configure the TLS client certificate");
    let connection = ClientConnection::new(Arc::new(config), ServerName::IpAddress(at.ip().into()));
    Ok(Box::new(StreamOwned::new(connection.expect("failed to create the TLS connection"), stream)))
}

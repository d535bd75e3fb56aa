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
const NAME: &str = "nobody";

/// Issues a certificate for a server at `ip`, valid for `lifetime` starting at `since`.
///
/// # Panics
/// Panics if the certificate cannot be issued.
#[must_use]
pub fn certificate(authority: &Authority, ip: IpAddr, since: Timestamp, lifetime: Duration) -> Certificate {
    let (forest, node) = (&"grove".parse().expect("a forest"), &NAME.parse().expect("a node"));
    authority.issue(forest, node, &[ip], since, lifetime).expect("a certificate")
}

/// Returns the `tls` block for a nats-server's `cluster` section, and writes its certificate files to `dir`. `known` is
/// the CA that this server trusts.
///
/// # Panics
/// Panics if the files cannot be written.
#[must_use]
pub fn tls(own: &Certificate, known: &Authority, dir: &Path) -> String {
    let (pem, ca) = (dir.join(format!("{NAME}.pem")), dir.join(format!("{NAME}-ca.pem")));
    fs::write(&pem, format!("{}{}", own.certificate, own.key.expose())).expect("the certificate is written");
    fs::write(&ca, &known.certificate).expect("the authority's certificate is written");
    format!("tls {{ cert_file: {pem:?}, key_file: {pem:?}, ca_file: {ca:?}, verify: true, timeout: 5 }}")
}

/// Returns the `tls` block for a server that has a valid certificate from the forest's CA.
///
/// # Panics
/// Panics if [`tls`] does, or if the forest has no CA.
#[must_use]
pub fn as_one_of(record: &Record, ip: IpAddr, dir: &Path) -> String {
    let authority = record.authority.as_ref().expect("an authority");
    tls(&certificate(authority, ip, Timestamp::now(), LIFETIME), authority, dir)
}

/// A bidirectional byte stream.
pub trait Stream: Read + Write {}
impl<T: Read + Write> Stream for T {}

/// Connects to a cluster port as a server of the forest would, with TLS if the forest has a CA. `patience` is the read
/// timeout.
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
    let pem = |text: &str| CertificateDer::from_pem_slice(text.as_bytes()).expect("a certificate");
    let mut roots = RootCertStore::empty();
    roots.add(pem(&authority.certificate)).expect("a root");
    let key = PrivateKeyDer::from_pem_slice(own.key.expose().as_bytes()).expect("a key");
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let config = config.expect("versions").with_root_certificates(roots);
    let config = config.with_client_auth_cert(vec![pem(&own.certificate)], key).expect("a client");
    let connection = ClientConnection::new(Arc::new(config), ServerName::IpAddress(at.ip().into()));
    Ok(Box::new(StreamOwned::new(connection.expect("a connection"), stream)))
}

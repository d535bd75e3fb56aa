//! Verifies the certificate that one node presents on the ports with `certificate: auto`, as a public client would.
//!
//! It connects to the node's own addresses, so the result depends neither on DNS nor on an application behind the port.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use forest_basics::reason::Reason;
use forest_core::spec::{ForestSpec, INGRESS_CLIENT_PORT};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::handshake::ClientHandshake;
use super::{AllowedSources, HIDDEN_CONNECT_TIMEOUT, NetworkPosition, STEP_TIMEOUT, within};
use crate::clients::client_endpoints::format_url;
use crate::clients::https_urls::format_https_url;
use crate::clients::supplied_certificate::acme_tls_config;
use crate::error::CliError;

/// Completes a handshake at each of a node's `addresses` on each such port of `spec`, by that address and by each host
/// name. `own_address` is the one from which the node sees this machine connect. Returns a note for each URL that this
/// machine is not meant to reach.
///
/// # Errors
/// Describes the first connection or handshake that has failed.
pub(crate) async fn verify_handshakes(
    spec: &ForestSpec,
    addresses: &[IpAddr],
    own_address: Option<IpAddr>,
) -> Result<Vec<String>, CliError> {
    let tls = TlsConnector::from(Arc::new(acme_tls_config(&spec.acme)));
    let position =
        NetworkPosition { own_addresses: Vec::from_iter(own_address), ..NetworkPosition::default() };

    let mut ports = Vec::new();
    for (name, entry) in spec.ports.iter().filter(|(_, entry)| spec.has_automatic_certificate(entry)) {
        let allowed = AllowedSources::parse(&format!("ports.{name}.from"), &entry.from);
        ports.push((entry.public_port(), ClientHandshake::TlsOnly(tls.clone()), allowed));
    }
    // One reload gives the certificate to all listeners of the ingress server.
    if spec.clients.has_automatic_certificate() && !spec.users().is_empty() {
        let allowed = spec.clients.from.as_ref().and_then(|from| AllowedSources::parse("clients.from", from));
        ports.push((INGRESS_CLIENT_PORT, ClientHandshake::Ingress(None, tls), allowed));
    }

    let mut notes = Vec::new();
    for (port, handshake, allowed) in ports {
        for &ip in addresses {
            let filter = allowed.as_ref().filter(|allowed| !position.is_admitted(ip, &allowed.networks));
            let address = SocketAddr::new(ip, port);
            if let Some(cause) = verify_address(&handshake, address, &spec.clients.hostnames, filter).await? {
                let url = match port {
                    INGRESS_CLIENT_PORT => format_url("tls", &ip.to_string(), port),
                    _ => format_https_url(&ip.to_string(), port),
                };
                notes.push(format!("{url} ({cause})"));
            }
        }
    }
    Ok(notes)
}

/// Returns why `address` is hidden from this machine, or `None` if all handshakes were completed.
async fn verify_address(
    handshake: &ClientHandshake,
    address: SocketAddr,
    hostnames: &[String],
    excluding_filter: Option<&AllowedSources>,
) -> Result<Option<String>, CliError> {
    let failed = |cause: String| CliError::new(Reason::ClientUrlFailed, cause);
    let timeout = if excluding_filter.is_some() { HIDDEN_CONNECT_TIMEOUT } else { STEP_TIMEOUT };
    for host in hostnames.iter().chain([&address.ip().to_string()]) {
        let stream = match within(timeout, TcpStream::connect(address)).await {
            Ok(stream) => stream,
            Err(_) if let Some(allowed) = excluding_filter => {
                return Ok(Some(format!("{} does not admit this machine", allowed.key)));
            }
            Err(err) if matches!(err.kind(), ErrorKind::NetworkUnreachable | ErrorKind::AddrNotAvailable) => {
                return Ok(Some("this machine has no route to that network".to_owned()));
            }
            Err(err) => return Err(failed(format!("cannot connect to {address}: {err}"))),
        };

        if let Err(err) = within(STEP_TIMEOUT, handshake.run(stream, host)).await {
            return Err(failed(format!("the handshake for {host} at {address} failed: {err}")));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use forest_core::keys::ca::DEFAULT_CERTIFICATE_TTL;
    use forest_core::keys::{NodeKey, OperatorKey};
    use jiff::Timestamp;
    use rustls::ServerConfig;
    use rustls::pki_types::pem::PemObject as _;
    use rustls::pki_types::{CertificateDer, PrivateKeyDer};
    use tokio::net::TcpListener;
    use tokio_rustls::TlsAcceptor;

    use super::*;
    use crate::share::registry_client::first_document;

    const LOOPBACK: [IpAddr; 1] = [IpAddr::V4(Ipv4Addr::LOCALHOST)];

    /// Serves a certificate for `names`. Returns a spec with that port and its root, and the host name a.example.org.
    async fn serve(names: &[&str]) -> ForestSpec {
        let keys = "name: grove
clients: { hostnames: [a.example.org] }
ports: { hooks: { port: 8081, tls_port: 443, from: [any], certificate: auto } }";
        let mut spec = ForestSpec::parse(keys).unwrap();
        let node = "n1".parse().unwrap();
        let key = NodeKey::generate().unwrap();
        let mut ca = first_document(&spec.name, String::new(), &OperatorKey::generate().unwrap()).unwrap();
        ca.admit(&node, key.public_key()).unwrap();
        spec.acme.roots = Some(ca.client_ca_bundle());

        let names: Vec<_> = names.iter().map(|name| (*name).to_owned()).collect();
        let issued =
            key.issue_server_certificate(&node, &names, Timestamp::now(), DEFAULT_CERTIFICATE_TTL).unwrap();
        let chain = issued.certificate + &ca.route_ca_bundle();
        let chain = CertificateDer::pem_slice_iter(chain.as_bytes()).flatten().collect();
        let key = PrivateKeyDer::from_pem_slice(issued.key.expose().as_bytes()).unwrap();
        let builder = ServerConfig::builder_with_provider(forest_basics::http::crypto_provider());
        let builder = builder.with_safe_default_protocol_versions().unwrap();
        let config = builder.with_no_client_auth().with_single_cert(chain, key).unwrap();

        let acceptor = TlsAcceptor::from(Arc::new(config));
        let listener = TcpListener::bind((LOOPBACK[0], 0)).await.unwrap();
        spec.ports.get_mut("hooks").unwrap().tls_port = Some(listener.local_addr().unwrap().port());
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                _ = acceptor.accept(stream).await;
            }
        });
        spec
    }

    #[tokio::test]
    async fn certificate_is_trusted_only_through_the_roots_of_the_spec() {
        let mut spec = serve(&["a.example.org", "127.0.0.1"]).await;
        assert_eq!(verify_handshakes(&spec, &LOOPBACK, None).await, Ok(Vec::new()));

        spec.acme.roots = None;

        let error = verify_handshakes(&spec, &LOOPBACK, None).await.unwrap_err().message;
        assert!(error.contains("UnknownIssuer"), "{error}");
    }

    #[tokio::test]
    async fn certificate_must_cover_each_host_name_and_the_address() {
        for (covered, missing) in [("a.example.org", "127.0.0.1"), ("127.0.0.1", "a.example.org")] {
            let spec = serve(&[covered]).await;

            let error = verify_handshakes(&spec, &LOOPBACK, None).await.unwrap_err().message;

            assert!(error.starts_with(&format!("the handshake for {missing} at")), "{error}");
        }
    }
}

//! Puts a plain server on loopback behind port 443 of a host in the simulated cloud, under the names of a real service.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio_rustls::TlsAcceptor;

use crate::certificate::{CERTIFICATE_FILE, ExternalCa, KEY_FILE};
use crate::cloud::SimulatedCloud;

/// A running HTTPS port. It stops on drop.
pub struct TlsFront {
    /// The root of its certificate.
    pub ca_file: PathBuf,
    /// The runtime of its connections, on which the server behind it may run too.
    pub runtime: Runtime,
    _dir: TempDir,
}

impl TlsFront {
    /// Passes connections on to `server`, and gives each of `hostnames` an IPv6 address in the cloud's DNS.
    ///
    /// # Panics
    /// Panics without root.
    #[must_use]
    pub fn start(cloud: &SimulatedCloud, hostnames: &[&str], server: SocketAddr) -> Self {
        let host = cloud.add_outside_host();
        let address = SimulatedCloud::outside_address(host);
        for hostname in hostnames {
            let mut project = cloud.api.project();
            let zone = project.add_secondary_zone(hostname);
            project.add_record_set(zone, "@", "AAAA", &address.to_string());
        }

        Self::serve(cloud.network().listen(host, (address, 443)), false, hostnames, server)
    }

    /// Like [`Self::start`], for clients that ask `listener` for a tunnel, as they would an HTTP proxy.
    #[must_use]
    pub fn start_as_proxy(listener: std::net::TcpListener, hostnames: &[&str], server: SocketAddr) -> Self {
        Self::serve(listener, true, hostnames, server)
    }

    fn serve(
        listener: std::net::TcpListener,
        is_proxy: bool,
        hostnames: &[&str],
        server: SocketAddr,
    ) -> Self {
        let dir = TempDir::with_prefix("tls.").expect("failed to create a directory");
        let ca = ExternalCa::create(dir.path());
        ca.issue_for_all(hostnames.iter().map(ToString::to_string).collect(), 89);
        let acceptor = load_acceptor(dir.path()).expect("failed to load the certificate");

        let runtime = Runtime::new().expect("failed to create a tokio runtime");
        runtime.spawn(serve(listener, is_proxy, acceptor, server));
        Self { ca_file: ca.ca_file(), runtime, _dir: dir }
    }
}

fn load_acceptor(dir: &Path) -> anyhow::Result<TlsAcceptor> {
    let chain = vec![CertificateDer::from_pem_file(dir.join(CERTIFICATE_FILE))?];
    let config = ServerConfig::builder_with_provider(forest_basics::http::crypto_provider())
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(chain, PrivateKeyDer::from_pem_file(dir.join(KEY_FILE))?)?;
    Ok(Arc::new(config).into())
}

async fn serve(
    listener: std::net::TcpListener,
    is_proxy: bool,
    acceptor: TlsAcceptor,
    server: SocketAddr,
) -> std::io::Result<()> {
    listener.set_nonblocking(true)?;
    let listener = TcpListener::from_std(listener)?;
    loop {
        let (mut socket, _) = listener.accept().await?;
        let acceptor = acceptor.clone();
        tokio::spawn(async move {
            if is_proxy {
                let mut head = Vec::new();
                while !head.ends_with(b"\r\n\r\n") {
                    head.push(socket.read_u8().await?);
                }
                socket.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await?;
            }
            let mut client = acceptor.accept(socket).await?;
            let mut upstream = TcpStream::connect(server).await?;
            tokio::io::copy_bidirectional(&mut client, &mut upstream).await
        });
    }
}

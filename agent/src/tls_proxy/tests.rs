use std::io::{Read as _, Write as _};

use forest_basics::http::pinned_tls_config;
use forest_core::keys::NodeKey;
use forest_core::keys::ca::DEFAULT_CERTIFICATE_TTL;
use jiff::Timestamp;
use rustls::{ClientConnection, StreamOwned};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};
use tokio::net::{TcpListener, TcpSocket};

use super::*;
use crate::application_ports::{ApplicationPortKind, ApplicationPorts, SocketDisposal};
use crate::listener::ConnLimits;

/// A timeout that only a hung test reaches.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

fn config_with_new_key(target_port: u16) -> TlsProxyConfig {
    let key = NodeKey::generate().unwrap();
    let node = "n1".parse().unwrap();
    let issued = key.issue_server_certificate(&node, &[], Timestamp::now(), DEFAULT_CERTIFICATE_TTL).unwrap();
    TlsProxyConfig { target_port, chain_and_key: Arc::new((issued.certificate + issued.key.expose()).into()) }
}

/// A proxy in front of a listener. Its connections block the test's runtime, which must not affect the proxy.
struct ProxyFixture {
    proxy: TlsProxy,
    ports: ApplicationPorts,
    address: SocketAddr,
    application: std::net::TcpListener,
}

/// Both ends of a connection through the proxy.
struct ProxiedConnection {
    client: StreamOwned<ClientConnection, std::net::TcpStream>,
    application: std::net::TcpStream,
}

impl ProxyFixture {
    fn start() -> Self {
        let application = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let any_port = (Ipv4Addr::LOCALHOST, 0).into();
        let ports = ApplicationPorts::default();
        let port = ports.open(ApplicationPortKind::Tls, any_port).unwrap();
        let address = port.address();
        let config = config_with_new_key(application.local_addr().unwrap().port());
        Self { proxy: TlsProxy::start(port, config).unwrap(), ports, address, application }
    }

    /// Connects a client that accepts only the certificate of `config`.
    fn connect(&self, config: &TlsProxyConfig) -> ProxiedConnection {
        let certificate = CertificateDer::from_pem_slice(config.chain_and_key.expose().as_bytes()).unwrap();
        let tls = Arc::new(pinned_tls_config(&certificate).unwrap());
        let mut session = ClientConnection::new(tls, self.address.ip().into()).unwrap();
        let mut socket = std::net::TcpStream::connect(self.address).unwrap();
        socket.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
        session.complete_io(&mut socket).unwrap();

        let (application, _) = self.application.accept().unwrap();
        application.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
        ProxiedConnection { client: StreamOwned::new(session, socket), application }
    }
}

impl ProxiedConnection {
    fn exchange(&mut self) -> io::Result<()> {
        let mut received = [0; 4];
        self.client.write_all(b"ping")?;
        self.application.read_exact(&mut received)?;
        assert_eq!(&received, b"ping");

        self.application.write_all(b"pong")?;
        self.client.read_exact(&mut received)?;
        assert_eq!(&received, b"pong");
        Ok(())
    }
}

#[tokio::test]
async fn new_certificate_is_served_without_closing_a_connection() {
    let fixture = ProxyFixture::start();
    let mut earlier = fixture.connect(&fixture.proxy.config());
    let renewed = config_with_new_key(fixture.proxy.config().target_port);

    fixture.proxy.reconfigure(renewed.clone()).unwrap();

    fixture.connect(&renewed).exchange().unwrap();
    earlier.exchange().unwrap();
}

/// The step `tls_ports` drops a proxy that is not running, which would cut the requests that are still finishing.
#[tokio::test]
async fn proxy_that_has_stopped_accepting_still_counts_as_running() {
    let fixture = ProxyFixture::start();

    fixture.ports.stop_accepting(SocketDisposal::Keep).await;

    assert!(fixture.proxy.is_running());
}

#[tokio::test]
async fn one_address_may_take_all_connections_of_a_tls_port() {
    let fixture = ProxyFixture::start();
    // An ordinary user's limit of 1,024 descriptors would allow only 64 connections.
    let count = ConnLimits::for_application_port().max_total().min(100);

    let mut connections: Vec<_> = (0..count).map(|_| fixture.connect(&fixture.proxy.config())).collect();

    for connection in &mut connections {
        connection.exchange().unwrap();
    }
}

#[tokio::test]
async fn flood_of_a_tls_port_does_not_affect_another_address() {
    let fixture = ProxyFixture::start();
    let mut earlier = fixture.connect(&fixture.proxy.config());

    let mut flood = Vec::new();
    for _ in 0..ConnLimits::for_application_port().max_total() + 50 {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind((Ipv4Addr::new(127, 0, 0, 2), 0).into()).unwrap();
        flood.push(socket.connect(fixture.address).await.unwrap());
    }

    fixture.connect(&fixture.proxy.config()).exchange().unwrap();
    earlier.exchange().unwrap();
}

#[tokio::test]
async fn idle_connections_from_many_addresses_cut_no_request_of_a_sender() {
    let fixture = ProxyFixture::start();
    let max_total = ConnLimits::for_application_port().max_total();
    let mut idle = Vec::new();
    for number in 0..u32::try_from(max_total).unwrap() {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind((Ipv4Addr::from_bits(Ipv4Addr::new(127, 1, 0, 1).to_bits() + number), 0).into()).unwrap();
        idle.push(socket.connect(fixture.address).await.unwrap());
    }

    let count = (max_total / 2).min(100);
    let mut connections: Vec<_> = (0..count).map(|_| fixture.connect(&fixture.proxy.config())).collect();

    for connection in &mut connections {
        connection.exchange().unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn unfinished_tls_handshake_times_out() {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let _silent_client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let (accepted, _) = listener.accept().await.unwrap();
    let handler = ConnectionHandler::new(config_with_new_key(1)).unwrap();

    let result =
        timeout(TEST_TIMEOUT, handler.serve(accepted, &ConnActivity::new(Instant::now()))).await.unwrap();

    assert_eq!(result.unwrap_err().kind(), io::ErrorKind::TimedOut);
}

#[tokio::test(start_paused = true)]
async fn proxied_connection_times_out_only_when_idle_even_if_it_is_half_closed() {
    let (mut client, client_side) = duplex(64);
    let (_application, application_side) = duplex(64);
    let mut relayed = Box::pin(relay(client_side, application_side, RELAY_TIMEOUTS, None));
    for _ in 0..5 {
        client.write_all(b"x").await.unwrap();
        timeout(IDLE_TIMEOUT / 2, &mut relayed).await.expect_err("the connection should stay open");
    }

    client.shutdown().await.unwrap();

    let result = timeout(IDLE_TIMEOUT, relayed).await.unwrap();
    assert_eq!(result.unwrap_err().kind(), io::ErrorKind::TimedOut);
}

#[tokio::test]
async fn response_arrives_although_the_application_has_not_read_the_request() {
    let (mut client, client_side) = duplex(64);
    let (mut application, application_side) = duplex(64);
    client.write_all(b"request").await.unwrap();
    application.write_all(b"refused").await.unwrap();
    drop(application);

    relay(client_side, application_side, RELAY_TIMEOUTS, None).await.unwrap();

    let mut response = String::new();
    client.read_to_string(&mut response).await.unwrap();
    assert_eq!(response, "refused");
}

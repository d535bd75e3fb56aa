//! The opening exchange of each client protocol. None needs a user's credentials, and none publishes or subscribes.

use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use forest_core::spec::ClientProtocol;
use rustls::pki_types::ServerName;
use tokio::io::{
    AsyncBufRead, AsyncBufReadExt as _, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader,
};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

/// Maximum length of a line from a server, in bytes.
const MAX_LINE_BYTES: u64 = 64 << 10;
/// Number of characters of an unexpected response that an error quotes.
const MAX_QUOTED_CHARS: usize = 80;
const NATS_CONNECT: &[u8] = b"CONNECT {\"verbose\":false,\"name\":\"morpheus doctor\"}\r\nPING\r\n";
/// An MQTT 3.1.1 CONNECT packet without credentials. The server refuses it, and so stores no session.
const MQTT_CONNECT: &[u8] = b"\x10\x1b\x00\x04MQTT\x04\x02\x00\x00\x00\x0fmorpheus-doctor";
/// The fixed header of an MQTT CONNACK packet.
const MQTT_CONNACK: u16 = 0x2002;
/// Time, beyond a round trip, within which an agent closes a connection that it cannot pass to its application.
const CLOSE_DELAY: Duration = Duration::from_millis(500);

/// The exchange that a client URL must complete.
#[derive(Clone)]
pub(super) enum ClientHandshake {
    /// NATS without TLS or a login, up to the first `PONG`.
    Plain,
    /// The WebSocket listener of the ingress server without TLS, up to the login.
    PlainWebSocket,
    /// A listener of the ingress server, up to the login. The protocol is `None` for NATS over TLS.
    Ingress(Option<ClientProtocol>, TlsConnector),
    /// A `tls_port` of the spec. No data is sent, because the application's protocol is unknown.
    TlsPort { tls: TlsConnector, application_port: u16 },
    /// The same, whether or not an application listens behind it.
    TlsOnly(TlsConnector),
}

/// The result of an exchange in which the server responded as expected.
pub(super) enum ClientHandshakeOutcome {
    Completed,
    /// The agent closed the connection, as it does if nothing listens on this local port.
    NoApplication {
        port: u16,
    },
}

impl ClientHandshake {
    /// Runs the exchange on a new connection to `host`, for which the certificate must be valid. It has no timeout.
    pub(super) async fn run(&self, stream: TcpStream, host: &str) -> io::Result<ClientHandshakeOutcome> {
        let address = stream.peer_addr()?;
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let mut stream = BufReader::new(stream);

        match self {
            Self::Plain => {
                expect_line(&mut stream, "INFO ").await?;
                stream.write_all(NATS_CONNECT).await?;
                expect_line(&mut stream, "PONG").await?;
            }
            Self::PlainWebSocket => upgrade_to_websocket(stream, address).await?,
            Self::Ingress(protocol, tls) => greet_ingress_server(stream, *protocol, tls, name).await?,
            Self::TlsOnly(tls) => drop(tls.connect(name, stream).await?),
            Self::TlsPort { tls, application_port } => {
                if !reaches_application(stream, tls, name).await? {
                    return Ok(ClientHandshakeOutcome::NoApplication { port: *application_port });
                }
            }
        }
        Ok(ClientHandshakeOutcome::Completed)
    }
}

async fn greet_ingress_server(
    mut stream: BufReader<TcpStream>,
    protocol: Option<ClientProtocol>,
    tls: &TlsConnector,
    name: ServerName<'static>,
) -> io::Result<()> {
    let address = stream.get_ref().peer_addr()?;
    match protocol {
        None | Some(ClientProtocol::LeafNodes) => {
            expect_line(&mut stream, "INFO ").await?;
            tls.connect(name, stream).await.map(drop)
        }
        Some(ClientProtocol::WebSocket) => {
            upgrade_to_websocket(BufReader::new(tls.connect(name, stream).await?), address).await
        }
        Some(ClientProtocol::Mqtt) => {
            let mut stream = tls.connect(name, stream).await?;
            stream.write_all(MQTT_CONNECT).await?;
            stream.flush().await?;
            match stream.read_u16().await? {
                MQTT_CONNACK => Ok(()),
                _ => Err(io::Error::other("the response is not an MQTT CONNACK")),
            }
        }
    }
}

/// Completes the handshake at a TLS port, and returns whether the agent passed the connection on.
async fn reaches_application(
    stream: BufReader<TcpStream>,
    tls: &TlsConnector,
    name: ServerName<'static>,
) -> io::Result<bool> {
    let started_at = Instant::now();
    let mut stream = tls.connect(name, stream).await?;
    let round_trip = started_at.elapsed();

    // An application waits for a request, sends a greeting, or closes. The agent passes a close on as a TLS alert, which
    // is no error for the reader, whereas it drops the connection if it cannot reach the application.
    let first_read = tokio::time::timeout(round_trip + CLOSE_DELAY, stream.read(&mut [0])).await;
    Ok(!matches!(first_read, Ok(Err(_))))
}

async fn upgrade_to_websocket(
    mut stream: impl AsyncBufRead + AsyncWrite + Unpin,
    address: SocketAddr,
) -> io::Result<()> {
    // The key is the example of RFC 6455. It is not a secret.
    let request = format!(
        "GET / HTTP/1.1\r\nHost: {address}\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
         Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n\r\n"
    );
    stream.write_all(request.as_bytes()).await?;
    stream.flush().await?;
    expect_line(&mut stream, "HTTP/1.1 101").await
}

async fn expect_line(stream: &mut (impl AsyncBufRead + Unpin), prefix: &str) -> io::Result<()> {
    loop {
        let mut line = String::new();
        if (&mut *stream).take(MAX_LINE_BYTES).read_line(&mut line).await? == 0 {
            return Err(io::Error::other("the server closed the connection"));
        }
        if line.starts_with(prefix) {
            return Ok(());
        }
        // A NATS server may send these two at any time.
        if !line.starts_with("INFO ") && !line.starts_with("PING") {
            return Err(io::Error::other(format!(
                "the server responded with {:.MAX_QUOTED_CHARS$}",
                line.trim()
            )));
        }
    }
}

//! A NATS client that only answers the server's pings, which come every two minutes.
//!
//! It speaks the protocol itself, because async-nats cannot connect to one address and verify another name, and no resolver
//! knows the check's zone.

use std::io::{BufRead as _, BufReader, ErrorKind, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{bail, ensure};
use forest_basics::http;
use forest_basics::secret::Secret;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{ClientConnection, RootCertStore, StreamOwned};
use serde_json::json;
use tokio::sync::oneshot;

const NETWORK_TIMEOUT: Duration = Duration::from_secs(10);

type Connection = BufReader<StreamOwned<ClientConnection, TcpStream>>;

pub(super) struct IdleClient {
    pub(super) address: SocketAddr,
    /// The name in the server's certificate.
    pub(super) hostname: String,
    pub(super) ca_file: PathBuf,
    pub(super) user: &'static str,
    pub(super) password: Secret,
}

impl IdleClient {
    /// Logs in, stays idle for `idle_time`, and checks that the server still responds on that connection.
    pub(super) async fn hold(self, idle_time: Duration) -> anyhow::Result<()> {
        // After an interrupt, the runtime would wait for a blocking task.
        let (result_tx, result) = oneshot::channel();
        std::thread::spawn(move || result_tx.send(self.hold_blocking(idle_time)));
        result.await?
    }

    fn hold_blocking(&self, idle_time: Duration) -> anyhow::Result<()> {
        let mut connection = self.log_in()?;
        ping(&mut connection)?;

        let since = Instant::now();
        while since.elapsed() < idle_time {
            read_line(&mut connection)?;
        }
        ping(&mut connection)
    }

    fn log_in(&self) -> anyhow::Result<Connection> {
        let mut roots = RootCertStore::empty();
        for certificate in CertificateDer::pem_file_iter(&self.ca_file)? {
            roots.add(certificate?)?;
        }
        let config = http::tls_client_builder().with_root_certificates(roots).with_no_client_auth();
        let tls = ClientConnection::new(Arc::new(config), self.hostname.clone().try_into()?)?;

        let socket = TcpStream::connect_timeout(&self.address, NETWORK_TIMEOUT)?;
        socket.set_read_timeout(Some(NETWORK_TIMEOUT))?;
        // The greeting precedes the handshake.
        BufReader::new(&socket).skip_until(b'\n')?;

        let mut stream = StreamOwned::new(tls, socket);
        let login = json!({"user": self.user, "pass": self.password.expose(), "verbose": false});
        stream.write_all(format!("CONNECT {login}\r\n").as_bytes())?;
        Ok(BufReader::new(stream))
    }
}

fn ping(connection: &mut Connection) -> anyhow::Result<()> {
    connection.get_mut().write_all(b"PING\r\n")?;
    while let Some(line) = read_line(connection)? {
        if line.starts_with("PONG") {
            return Ok(());
        }
    }
    bail!("the server has not answered a ping")
}

/// Returns the server's next line, or `None` if it stays silent. A ping is answered.
fn read_line(connection: &mut Connection) -> anyhow::Result<Option<String>> {
    let mut line = String::new();
    match connection.read_line(&mut line) {
        Err(err) if err.kind() == ErrorKind::WouldBlock => return Ok(None),
        result => ensure!(result? > 0, "the connection was closed"),
    }

    ensure!(!line.starts_with("-ERR"), "the server has sent {line:?}");
    if line.starts_with("PING") {
        connection.get_mut().write_all(b"PONG\r\n")?;
    }
    Ok(Some(line))
}

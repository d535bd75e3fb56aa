//! One HTTPS connection that carries several webhooks. Unlike an HTTP client, it never reconnects by itself.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{IpAddr, TcpStream};
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use rustls::pki_types::CertificateDer;
use rustls::{ClientConfig, ClientConnection, StreamOwned};

use super::shop::{self, Webhook};
use super::webhooks::{HTTPS_PORT, WEBHOOK_TIMEOUT};

/// An open connection to the HTTPS port of the [`shop`] application.
#[derive(Debug)]
pub struct WebhookConnection {
    /// The certificate that the node has presented.
    pub certificate: CertificateDer<'static>,
    stream: BufReader<StreamOwned<ClientConnection, TcpStream>>,
}

impl WebhookConnection {
    /// Connects to `node` from the caller's network namespace, and verifies its certificate for `hostname`.
    ///
    /// # Errors
    /// Fails if the connection or the handshake fails.
    pub fn open(tls: &ClientConfig, node: IpAddr, hostname: &str) -> anyhow::Result<Self> {
        let mut socket = TcpStream::connect_timeout(&(node, HTTPS_PORT).into(), WEBHOOK_TIMEOUT)?;
        socket.set_read_timeout(Some(WEBHOOK_TIMEOUT))?;

        let mut session = ClientConnection::new(Arc::new(tls.clone()), hostname.to_owned().try_into()?)?;
        session.complete_io(&mut socket)?;

        let certificate =
            session.peer_certificates().and_then(<[_]>::first).context("no certificate")?.clone();
        Ok(Self { certificate, stream: BufReader::new(StreamOwned::new(session, socket)) })
    }

    /// Posts `webhook`, and reads the whole response.
    ///
    /// # Errors
    /// Fails if the connection has been closed, or unless the response has the status 200.
    pub fn post(&mut self, webhook: &Webhook) -> anyhow::Result<()> {
        let request = format!(
            "POST {} HTTP/1.1\r\nhost: {}\r\nx-signature-256: {}\r\ncontent-length: {}\r\n\r\n{}",
            webhook.path,
            shop::HOSTNAME,
            webhook.signature(),
            webhook.body.len(),
            webhook.body
        );
        self.stream.get_mut().write_all(request.as_bytes())?;

        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            ensure!(self.stream.read_line(&mut head)? > 0, "the connection was closed");
        }
        ensure!(head.starts_with("HTTP/1.1 200"), "the response is {head}");

        let head = head.to_lowercase();
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
        let mut body = vec![0; length.context("the response has no length")?.parse()?];
        Ok(self.stream.read_exact(&mut body)?)
    }
}

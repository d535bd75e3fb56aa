//! A publisher that speaks the little of WebSocket (RFC 6455) that one message takes.

use std::io::{BufRead, BufReader, Write as _};

use anyhow::{Context as _, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::{Value, json};

use super::ExternalLogin;

const UPGRADE_REQUEST: &[u8] =
    b"GET / HTTP/1.1\r\nHost: localhost\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
    Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\nSec-WebSocket-Version: 13\r\n\r\n";
/// The start of a final, masked, binary frame whose length follows in two bytes.
const FRAME_START: &[u8] = &[0x82, 0xfe];
/// The mask that leaves the payload unchanged.
const ZERO_MASK: &[u8] = &[0; 4];

impl ExternalLogin {
    /// Publishes one message over WebSocket at the last node, and waits until the server has processed it.
    ///
    /// # Errors
    /// Fails if the server refuses the login or the message.
    pub fn publish_over_websocket(&self, subject: &str, payload: &str) -> anyhow::Result<()> {
        let url = self.websocket_servers.as_ref().and_then(|urls| urls.rsplit(',').next());
        let mut stream = BufReader::new(self.open_tls(url.context("WebSocket is not enabled")?)?);
        stream.get_mut().write_all(UPGRADE_REQUEST)?;
        let info: Value = serde_json::from_str(&read_after(&mut stream, "INFO ")?)?;
        let key = nkeys::KeyPair::from_seed(&self.seed()?)?;
        let signature = key.sign(info["nonce"].as_str().context("the server sent no nonce")?.as_bytes())?;
        let login = json!({"nkey": key.public_key(), "sig": URL_SAFE_NO_PAD.encode(signature)});
        let text = format!("CONNECT {login}\r\nPUB {subject} {}\r\n{payload}\r\nPING\r\n", payload.len());
        let length = u16::try_from(text.len())?.to_be_bytes();
        stream.get_mut().write_all(&[FRAME_START, &length, ZERO_MASK, text.as_bytes()].concat())?;
        read_after(&mut stream, "PONG").map(drop)
    }
}

/// Returns the rest of the next line that contains `verb`. The server's frames are not masked, so it ignores them.
fn read_after(stream: &mut impl BufRead, verb: &str) -> anyhow::Result<String> {
    loop {
        let mut line = Vec::new();
        ensure!(stream.read_until(b'\n', &mut line)? > 0, "the server closed the connection");
        let line = String::from_utf8_lossy(&line);
        ensure!(!line.contains("-ERR "), "the server responded with {line}");
        if let Some((_, rest)) = line.split_once(verb) {
            return Ok(rest.to_owned());
        }
    }
}

//! An application that exchanges retained MQTT messages. It speaks the few packets of MQTT 3.1.1 that this takes,
//! because `make test` installs no system packages such as mosquitto.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

use super::{ExternalLogin, STEP_TIMEOUT, repeat_step, unique_token};

// The first byte of a packet holds its type and its flags.
const CONNECT: u8 = 0x10;
const CONNACK: u8 = 0x20;
const PUBLISH_RETAINED: u8 = 0x31;
const PUBLISH_RETAINED_QOS_1: u8 = 0x33;
const PUBACK: u8 = 0x40;
const SUBSCRIBE: u8 = 0x82;
const PINGREQ: u8 = 0xc0;
const PINGRESP: u8 = 0xd0;

/// Protocol level 4, with a user, a password and a clean session, and without a keep-alive.
const CONNECT_HEADER: &[u8] = b"\0\x04MQTT\x04\xc2\0\0";
/// Only one packet is in flight at a time, so all have the same identifier.
const PACKET_ID: &[u8] = &[0, 1];
/// The longest body whose length fits into one byte. The probe needs no longer one.
const MAX_BODY_BYTES: u8 = 127;

/// The topics that have a retained message. Each has itself as its payload.
#[derive(Debug, Default)]
pub(super) struct RetainedMessageRecord {
    topics: Vec<String>,
}

impl RetainedMessageRecord {
    /// Retains a new message, and checks that a later subscriber on each node gets it and all earlier ones.
    pub(super) fn check(&mut self, login: &ExternalLogin) -> anyhow::Result<()> {
        let connect =
            |url| MqttClient::connect(url, login).with_context(|| format!("failed to log in at {url}"));
        let mut clients = login.mqtt_servers.split(',').map(connect).collect::<anyhow::Result<Vec<_>>>()?;
        let new_topic = format!("probe/{}", unique_token());
        clients[0].retain(&new_topic)?;
        for (client, url) in clients.iter_mut().zip(login.mqtt_servers.split(',')) {
            for (age, topic) in
                self.topics.iter().map(|topic| ("earlier", topic)).chain([("new", &new_topic)])
            {
                repeat_step(|| client.receive_retained(topic))
                    .with_context(|| format!("failed to read the {age} topic {topic} at {url}"))?;
            }
        }
        // The server acknowledges a message before it retains it, so only a delivered one counts as confirmed.
        self.topics.push(new_topic);
        Ok(())
    }
}

struct MqttClient(StreamOwned<ClientConnection, TcpStream>);

impl MqttClient {
    fn connect(url: &str, login: &ExternalLogin) -> anyhow::Result<Self> {
        let mut roots = RootCertStore::empty();
        for certificate in CertificateDer::pem_file_iter(&login.ca_file)? {
            roots.add(certificate?)?;
        }
        let config = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        let socket = TcpStream::connect(url.split_once("://").context("the URL has no scheme")?.1)?;
        socket.set_read_timeout(Some(STEP_TIMEOUT))?;
        socket.set_nodelay(true)?;
        let tls = ClientConnection::new(Arc::new(config), ServerName::from(socket.peer_addr()?.ip()))?;
        let mut client = Self(StreamOwned::new(tls, socket));

        let password = std::fs::read_to_string(&login.mqtt_password_file)?;
        let identity = [encode(&unique_token())?, encode(&login.user)?, encode(password.trim())?].concat();
        client.send(CONNECT, &[CONNECT_HEADER, &identity])?;
        let response = client.receive()?;
        ensure!(response == (CONNACK, vec![0, 0]), "the server responded with {response:?}");
        Ok(client)
    }

    fn retain(&mut self, topic: &str) -> anyhow::Result<()> {
        self.send(PUBLISH_RETAINED_QOS_1, &[&encode(topic)?, PACKET_ID, topic.as_bytes()])?;
        ensure!(self.receive()?.0 == PUBACK, "a retained message was not acknowledged");
        Ok(())
    }

    fn receive_retained(&mut self, topic: &str) -> anyhow::Result<()> {
        let expected = [&encode(topic)?, topic.as_bytes()].concat();
        self.send(SUBSCRIBE, &[PACKET_ID, &encode(topic)?, &[0]])?;
        // The server sends what it has retained before it handles the next packet.
        self.send(PINGREQ, &[])?;
        let mut is_delivered = false;
        loop {
            match self.receive()? {
                (PINGRESP, _) => break,
                (kind, body) => is_delivered |= kind == PUBLISH_RETAINED && body == expected,
            }
        }
        ensure!(is_delivered, "the retained message was not delivered");
        Ok(())
    }

    fn send(&mut self, kind: u8, parts: &[&[u8]]) -> anyhow::Result<()> {
        let body = parts.concat();
        let length = u8::try_from(body.len())?;
        ensure!(length <= MAX_BODY_BYTES, "a packet of {length} bytes is too long for this client");
        self.0.write_all(&[&[kind, length], &body[..]].concat())?;
        Ok(self.0.flush()?)
    }

    /// Returns the first byte and the body of the next packet.
    fn receive(&mut self) -> anyhow::Result<(u8, Vec<u8>)> {
        let mut header = [0; 2];
        self.0.read_exact(&mut header).context("the server did not respond")?;
        let [kind, length] = header;
        ensure!(length <= MAX_BODY_BYTES, "the server sent a packet that is too long for this client");
        let mut body = vec![0; length.into()];
        self.0.read_exact(&mut body)?;
        Ok((kind, body))
    }
}

/// Returns `text` with its length in front.
fn encode(text: &str) -> anyhow::Result<Vec<u8>> {
    Ok([&u16::try_from(text.len())?.to_be_bytes(), text.as_bytes()].concat())
}

//! An application that exchanges retained MQTT messages. It speaks the few packets of MQTT 3.1.1 that this takes,
//! because `make test` installs no system packages such as mosquitto.

use std::io::{Read as _, Write as _};

use anyhow::{Context as _, ensure};

use super::login::TlsStream;
use super::{ExternalLogin, repeat_step, unique_token};

// The first byte of a packet holds its type and its flags.
const CONNECT: u8 = 0x10;
const CONNACK: u8 = 0x20;
const PUBLISH_RETAINED: u8 = 0x31;
const PUBLISH_QOS_1: u8 = 0x32;
const PUBLISH_RETAINED_QOS_1: u8 = 0x33;
const PUBACK: u8 = 0x40;
const SUBSCRIBE: u8 = 0x82;
const SUBACK: u8 = 0x90;
const PINGREQ: u8 = 0xc0;
const PINGRESP: u8 = 0xd0;

/// Protocol level 4, with a user, a password and a clean session, and without a keep-alive.
const CONNECT_HEADER: &[u8] = b"\0\x04MQTT\x04\xc2\0\0";
/// The same with a persistent session.
const PERSISTENT_CONNECT_HEADER: &[u8] = b"\0\x04MQTT\x04\xc0\0\0";
/// The flag of a message that may have been delivered before.
const DUPLICATE_FLAG: u8 = 0x08;
/// Only one packet is in flight at a time, so all have the same identifier.
const PACKET_ID: &[u8] = &[0, 1];
/// The longest body whose length fits into one byte. The probe receives no longer one.
const MAX_BODY_BYTES: u8 = 127;

/// The topics that have a retained message. Each has itself as its payload.
#[derive(Debug, Clone, Default)]
pub(super) struct RetainedMessageRecord {
    topics: Vec<String>,
}

impl RetainedMessageRecord {
    /// Retains a new message, and checks that a later subscriber on each node gets it and all earlier ones.
    pub(super) fn check(&mut self, login: &ExternalLogin) -> anyhow::Result<()> {
        let urls = login.mqtt_servers.as_ref().context("MQTT is not enabled")?;
        let connect =
            |url| MqttClient::connect(url, login).with_context(|| format!("failed to log in at {url}"));
        let mut clients = urls.split(',').map(connect).collect::<anyhow::Result<Vec<_>>>()?;
        let new_topic = format!("probe/{}", unique_token());
        clients[0].retain(&new_topic)?;
        for (client, url) in clients.iter_mut().zip(urls.split(',')) {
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

impl ExternalLogin {
    /// Publishes one message over MQTT at the last node, and waits for its acknowledgement.
    ///
    /// # Errors
    /// Fails if the login is refused or the message is not acknowledged.
    pub fn publish_over_mqtt(&self, subject: &str, payload: &str) -> anyhow::Result<()> {
        let url = self.mqtt_servers.as_ref().and_then(|urls| urls.rsplit(',').next());
        let mut client = MqttClient::connect(url.context("MQTT is not enabled")?, self)?;
        client.send(PUBLISH_QOS_1, &[&encode(&subject.replace('.', "/"))?, PACKET_ID, payload.as_bytes()])?;
        ensure!(client.receive()?.0 == PUBACK, "the message was not acknowledged");
        Ok(())
    }
}

/// The kind of session that an MQTT client asks for.
#[derive(Debug, Clone, Copy)]
pub enum MqttSession<'a> {
    /// The session ends with the connection. Its client ID is never used again.
    Clean,
    /// The session of this client ID is created or resumed.
    Persistent(&'a str),
}

/// An MQTT client whose subscriptions have QoS 1. Dropping it closes its connection.
pub struct MqttSubscriber(MqttClient);

impl MqttSubscriber {
    /// Connects to the node that has the index `node` among the URLs of `login`.
    ///
    /// # Errors
    /// Fails if the login is refused.
    pub fn connect(login: &ExternalLogin, node: usize, session: MqttSession<'_>) -> anyhow::Result<Self> {
        let urls = login.mqtt_servers.as_ref().context("MQTT is not enabled")?;
        let url = urls.split(',').nth(node).context("the login has no such node")?;
        Ok(Self(MqttClient::open_session(url, login, session)?))
    }

    /// Subscribes to `topic`, for which the server creates a consumer.
    ///
    /// # Errors
    /// Fails unless the server grants QoS 1.
    pub fn subscribe(&mut self, topic: &str) -> anyhow::Result<()> {
        self.0.send(SUBSCRIBE, &[PACKET_ID, &encode(topic)?, &[1]])?;
        let response = self.0.receive()?;
        ensure!(response == (SUBACK, [PACKET_ID, &[1]].concat()), "the server responded with {response:?}");
        Ok(())
    }

    /// Acknowledges the next message, and returns its payload.
    ///
    /// # Errors
    /// Fails unless the next packet is a message on `topic`.
    pub fn receive(&mut self, topic: &str) -> anyhow::Result<String> {
        let (kind, body) = self.0.receive()?;
        ensure!(kind & !DUPLICATE_FLAG == PUBLISH_QOS_1, "the server sent a packet of type {kind:#x}");

        let rest = body.strip_prefix(encode(topic)?.as_slice()).context("the message has another topic")?;
        let (packet_id, payload) = rest.split_at(PACKET_ID.len());
        self.0.send(PUBACK, &[packet_id])?;
        Ok(String::from_utf8(payload.to_vec())?)
    }
}

struct MqttClient(TlsStream);

impl MqttClient {
    fn connect(url: &str, login: &ExternalLogin) -> anyhow::Result<Self> {
        Self::open_session(url, login, MqttSession::Clean)
    }

    fn open_session(url: &str, login: &ExternalLogin, session: MqttSession<'_>) -> anyhow::Result<Self> {
        let (header, client_id) = match session {
            MqttSession::Clean => (CONNECT_HEADER, unique_token()),
            MqttSession::Persistent(client_id) => (PERSISTENT_CONNECT_HEADER, client_id.to_owned()),
        };

        let mut client = Self(login.open_tls(url)?);
        let password_file = login.mqtt_password_file.as_ref().context("the user has no MQTT password")?;
        let password = std::fs::read_to_string(password_file)?;
        let identity = [encode(&client_id)?, encode(&login.user)?, encode(password.trim())?].concat();
        client.send(CONNECT, &[header, &identity])?;
        let response = client.receive()?;
        ensure!(
            matches!((response.0, response.1.as_slice()), (CONNACK, [_, 0])),
            "the server responded with {response:?}"
        );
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
        // Each byte of the length has seven bits, and a flag that another byte follows.
        let mut header = vec![kind];
        let mut length = body.len();
        while length > MAX_BODY_BYTES.into() {
            header.push(u8::try_from(length & 0x7f)? | 0x80);
            length >>= 7;
        }
        header.push(u8::try_from(length)?);
        self.0.write_all(&[header, body].concat())?;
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

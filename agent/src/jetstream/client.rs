//! The agent's NATS client: connection handling and request-reply. JetStream API and system account requests both use
//! it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use async_nats::client::RequestErrorKind;
use async_nats::connection::State;
use async_nats::{Client, ConnectOptions};
use bytes::Bytes;
use forest_core::secrets::Credentials;
use futures::StreamExt as _;
use serde_json::Value;
use tokio::time::{sleep, timeout};

use crate::fault::chain;
use crate::jetstream::monitor::{Unanswered, dialable};

const RECONNECT_DELAY: Duration = Duration::from_millis(250);
/// Reconnect delay that in effect stops reconnecting. The library keeps retrying a connection after its last owner has
/// dropped it, even if every attempt is refused.
const FOREVER: Duration = Duration::from_hours(24 * 365);
/// Timeout and retry interval for a subscription on another server to propagate to this one.
const PROPAGATION: (Duration, Duration) = (Duration::from_secs(10), Duration::from_millis(20));
/// Minimum interval between reconnects of a [`Link`] after timeouts, because every request times out while there is no
/// leader.
const ANEW: Duration = Duration::from_secs(10);
const NO_RESPONDERS: &str = "no responders";

/// The reason that a request got no response.
enum Silence {
    /// The request reached no subscriber.
    NoResponders,
    TimedOut,
}

/// A connection to a server. Clones share it. It reconnects by itself.
#[derive(Debug, Clone)]
pub struct Api {
    client: Client,
    at: SocketAddr,
    /// Reference count of the clones. Reconnecting stops when it reaches zero.
    _owners: Arc<()>,
    /// Set when a request has timed out.
    met_silence: Arc<AtomicBool>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RoundTrip {
    /// Time from publishing a message to receiving it.
    pub rtt: Duration,
    pub server_name: String,
}

impl Api {
    /// Connects without credentials to the client port at `addr`.
    pub async fn connect(at: SocketAddr, deadline: Duration) -> Result<Self, Unanswered> {
        Self::connect_as(at, None, deadline).await
    }

    /// Connects to the client port at `addr`, authenticating as `user` if one is given.
    ///
    /// # Errors
    /// Fails if the server cannot be reached within `request_timeout` or rejects the credentials.
    pub async fn connect_as(
        at: SocketAddr,
        user: Option<&Credentials>,
        deadline: Duration,
    ) -> Result<Self, Unanswered> {
        let (at, owners) = (dialable(at), Arc::new(()));
        let (owned, is_first) = (Arc::downgrade(&owners), AtomicBool::new(true));
        // The library also applies this delay before the first connection attempt.
        let delay = move |_| match owned.strong_count() {
            0 => FOREVER,
            _ if is_first.swap(false, Ordering::Relaxed) => Duration::ZERO,
            _ => RECONNECT_DELAY,
        };
        let options = match user {
            Some(Credentials { user, password }) => {
                ConnectOptions::with_user_and_password(user.clone(), password.expose().to_owned())
            }
            None => ConnectOptions::new(),
        };
        let options = options
            .name("forest-agent")
            .connection_timeout(deadline)
            // Each request has its own timeout. The library's is ten seconds and excludes the time spent connecting.
            .request_timeout(None)
            .ignore_discovered_servers()
            .max_reconnects(None)
            .reconnect_delay_callback(delay);
        match timeout(deadline, options.connect(format!("nats://{at}"))).await {
            Ok(Ok(client)) => Ok(Self { client, at, _owners: owners, met_silence: Arc::default() }),
            Ok(Err(err)) => Err(unconnected(at, chain(&err))),
            Err(_) => Err(unconnected(at, format!("no response within {deadline:?}"))),
        }
    }

    /// Returns the underlying client, for subscribing and publishing.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Measures a round trip by sending a message to this client through the server.
    ///
    /// # Errors
    /// Fails if the message does not come back within `request_timeout`.
    pub async fn round_trip(&self, deadline: Duration) -> Result<RoundTrip, Unanswered> {
        let trip = timeout(deadline, echo(&self.client)).await;
        let rtt = trip.unwrap_or_else(|_| Err(format!("no response within {deadline:?}")));
        let failed = |why| Unanswered { what: format!("round trip through nats://{}", self.at), why };
        Ok(RoundTrip { rtt: rtt.map_err(failed)?, server_name: self.client.server_info().server_name })
    }

    /// Sends `payload` to `subject` and returns the JSON response. A response with an `error` field is returned as an
    /// error.
    pub async fn request(
        &self,
        subject: &str,
        payload: Bytes,
        deadline: Duration,
    ) -> Result<Value, Unanswered> {
        let reply = self.answer(subject, payload, deadline).await?;
        match reply.get("error").filter(|error| !error.is_null()) {
            Some(error) => {
                let why = error.get("description").and_then(Value::as_str).unwrap_or("request rejected");
                Err(self.unanswered(subject, why.to_owned()))
            }
            None => Ok(reply),
        }
    }

    /// Sends a request to a subject that another server has just announced, and retries while there are no responders.
    ///
    /// The announcement and the subscription can travel over different routes, so the announcement may arrive first.
    /// Only a request that reached no subscriber is sent again.
    pub async fn request_announced(
        &self,
        subject: &str,
        payload: Bytes,
        deadline: Duration,
    ) -> Result<Value, Unanswered> {
        let (begun, (patience, pause)) = (Instant::now(), PROPAGATION);
        loop {
            match self.request(subject, payload.clone(), deadline).await {
                Err(err) if err.why == NO_RESPONDERS && begun.elapsed() < patience => sleep(pause).await,
                answer => return answer,
            }
        }
    }

    /// Works like [`Self::request`], but returns a response with an `error` field as `Ok`.
    pub async fn answer(
        &self,
        subject: &str,
        payload: Bytes,
        deadline: Duration,
    ) -> Result<Value, Unanswered> {
        self.exchange(subject, payload, deadline).await?.map_err(|silence| match silence {
            Silence::NoResponders => self.unanswered(subject, NO_RESPONDERS.to_owned()),
            Silence::TimedOut => self.unanswered(subject, format!("no response within {deadline:?}")),
        })
    }

    /// Sends a request and returns the response, or `None` if there are no responders or `request_timeout` passes.
    ///
    /// # Errors
    /// Fails if the connection fails or the response is not valid JSON.
    pub async fn heard(
        &self,
        subject: &str,
        payload: Bytes,
        deadline: Duration,
    ) -> Result<Option<Value>, Unanswered> {
        Ok(self.exchange(subject, payload, deadline).await?.ok())
    }

    async fn exchange(
        &self,
        subject: &str,
        payload: Bytes,
        deadline: Duration,
    ) -> Result<Result<Value, Silence>, Unanswered> {
        let message = match timeout(deadline, self.client.request(subject.to_owned(), payload)).await {
            Err(_) => {
                self.met_silence.store(true, Ordering::Relaxed);
                return Ok(Err(Silence::TimedOut));
            }
            Ok(Err(err)) if err.kind() == RequestErrorKind::NoResponders => {
                return Ok(Err(Silence::NoResponders));
            }
            Ok(Err(err)) => return Err(self.unanswered(subject, chain(&err))),
            Ok(Ok(message)) => message,
        };
        // The server acknowledges a chunk of a larger transfer with an empty response.
        if message.payload.is_empty() {
            return Ok(Ok(Value::Null));
        }
        let reply = serde_json::from_slice(&message.payload);
        reply.map(Ok).map_err(|err| self.unanswered(subject, err.to_string()))
    }

    /// Builds the error for a failed request to `subject`.
    pub fn unanswered(&self, subject: &str, why: String) -> Unanswered {
        Unanswered { what: format!("request {subject} to nats://{}", self.at), why }
    }
}

/// A cached connection that is replaced when the server address or the credentials change.
///
/// It is also replaced after a request times out, because a new connection restores interest that a route has lost.
#[derive(Debug, Default)]
pub struct Link {
    known: Option<(SocketAddr, Option<Credentials>, Api)>,
    /// Time of the last attempt to reconnect after a timeout.
    renewed: Option<Instant>,
}

impl Link {
    /// Drops the cached connection if it uses credentials other than `user`, because it would retry with them forever.
    pub fn forget_others(&mut self, user: &Credentials) {
        self.known.take_if(|(_, known, _)| known.as_ref() != Some(user));
    }

    /// Returns a connection to the server at `addr`, authenticated as `user` if one is given.
    pub async fn to(
        &mut self,
        at: SocketAddr,
        user: Option<&Credentials>,
        deadline: Duration,
    ) -> Result<Api, Unanswered> {
        if let Some((_, _, api)) =
            self.known.as_mut().filter(|known| (known.0, known.1.as_ref()) == (at, user))
        {
            if api.client.connection_state() != State::Connected {
                return Err(unconnected(api.at, "not connected; reconnecting".to_owned()));
            }
            let may_renew = self.renewed.is_none_or(|renewed| renewed.elapsed() >= ANEW);
            if may_renew && api.met_silence.swap(false, Ordering::Relaxed) {
                self.renewed = Some(Instant::now());
                // Keep the old connection on failure: a server in lame duck mode refuses new clients but serves
                // existing ones.
                if let Ok(new) = Api::connect_as(at, user, deadline).await {
                    *api = new;
                }
            }
            return Ok(api.clone());
        }
        self.known = None;
        let api = Api::connect_as(at, user, deadline).await?;
        self.known = Some((at, user.cloned(), api.clone()));
        Ok(api)
    }
}

fn unconnected(at: SocketAddr, why: String) -> Unanswered {
    Unanswered { what: format!("failed to connect to nats://{at}"), why }
}

/// Times a message sent to this client's own inbox. A flush alone proves nothing, because it only empties the client's
/// buffers.
async fn echo(client: &Client) -> Result<Duration, String> {
    let inbox = client.new_inbox();
    let mut replies = client.subscribe(inbox.clone()).await.map_err(|err| chain(&err))?;
    let begun = Instant::now();
    client.publish(inbox, "".into()).await.map_err(|err| chain(&err))?;
    client.flush().await.map_err(|err| chain(&err))?;
    match replies.next().await {
        Some(_) => Ok(begun.elapsed()),
        None => Err("the subscription closed before the message arrived".to_owned()),
    }
}

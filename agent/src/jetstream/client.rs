//! The one client of NATS servers: its connections, and a question at one of them. JetStream and the system account are
//! asked through it.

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
/// A connection that nobody has any more goes on trying by itself, also where it is refused each time: never again.
const FOREVER: Duration = Duration::from_hours(24 * 365);
/// How long a subscription at another server may take to be known at this one, and how often that is tried.
const PROPAGATION: (Duration, Duration) = (Duration::from_secs(10), Duration::from_millis(20));
/// A [`Link`] is made anew for silence at most so often: without a leader nobody is answered.
const ANEW: Duration = Duration::from_secs(10);
const NO_RESPONDERS: &str = "nobody listens there (no responders)";

/// Why a question has no answer.
enum Silence {
    /// It has reached nobody.
    NoResponders,
    TimedOut,
}

/// A connection to a server. Clones share it. It reconnects by itself.
#[derive(Debug, Clone)]
pub struct Api {
    client: Client,
    at: SocketAddr,
    /// Of all who have it.
    _owners: Arc<()>,
    /// A question has timed out.
    met_silence: Arc<AtomicBool>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RoundTrip {
    /// From publishing a message to receiving it.
    pub rtt: Duration,
    pub server_name: String,
}

impl Api {
    /// To the server that takes clients at `at`, without a name.
    pub async fn connect(at: SocketAddr, deadline: Duration) -> Result<Self, Unanswered> {
        Self::connect_as(at, None, deadline).await
    }

    /// The same as `user`.
    ///
    /// # Errors
    /// It cannot be reached within `deadline`, or refuses the user.
    pub async fn connect_as(
        at: SocketAddr,
        user: Option<&Credentials>,
        deadline: Duration,
    ) -> Result<Self, Unanswered> {
        let (at, owners) = (dialable(at), Arc::new(()));
        let (owned, is_first) = (Arc::downgrade(&owners), AtomicBool::new(true));
        // The library waits so long before its very first try, too.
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
            // Each question has a deadline of its own; the library's is ten seconds, and leaves out the connecting.
            .request_timeout(None)
            .ignore_discovered_servers()
            .max_reconnects(None)
            .reconnect_delay_callback(delay);
        match timeout(deadline, options.connect(format!("nats://{at}"))).await {
            Ok(Ok(client)) => Ok(Self { client, at, _owners: owners, met_silence: Arc::default() }),
            Ok(Err(err)) => Err(unconnected(at, chain(&err))),
            Err(_) => Err(unconnected(at, format!("no answer within {deadline:?}"))),
        }
    }

    /// What subscribes and publishes.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Sends a message to itself through the server.
    ///
    /// # Errors
    /// Nothing came back within `deadline`.
    pub async fn round_trip(&self, deadline: Duration) -> Result<RoundTrip, Unanswered> {
        let trip = timeout(deadline, echo(&self.client)).await;
        let rtt = trip.unwrap_or_else(|_| Err(format!("no answer within {deadline:?}")));
        let failed = |why| Unanswered { what: format!("round trip through nats://{}", self.at), why };
        Ok(RoundTrip { rtt: rtt.map_err(failed)?, server_name: self.client.server_info().server_name })
    }

    /// Sends `payload` to `subject`.
    pub async fn request(
        &self,
        subject: &str,
        payload: Bytes,
        deadline: Duration,
    ) -> Result<Value, Unanswered> {
        let reply = self.answer(subject, payload, deadline).await?;
        match reply.get("error").filter(|error| !error.is_null()) {
            Some(error) => {
                let why = error.get("description").and_then(Value::as_str).unwrap_or("refused");
                Err(self.unanswered(subject, why.to_owned()))
            }
            None => Ok(reply),
        }
    }

    /// The same, to a subject that another server has just named: its answer and its subscription can come by different routes,
    /// the answer first. Only what has reached nobody is sent again.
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

    /// As [`Self::request`], a refusal being an answer too.
    pub async fn answer(
        &self,
        subject: &str,
        payload: Bytes,
        deadline: Duration,
    ) -> Result<Value, Unanswered> {
        self.exchange(subject, payload, deadline).await?.map_err(|silence| match silence {
            Silence::NoResponders => self.unanswered(subject, NO_RESPONDERS.to_owned()),
            Silence::TimedOut => self.unanswered(subject, format!("nobody answered within {deadline:?}")),
        })
    }

    /// The same; `None`: nobody listens there, or nobody who answered within `deadline`.
    ///
    /// # Errors
    /// The connection failed, or what came is no answer.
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
        // A part of something larger is answered by nothing.
        if message.payload.is_empty() {
            return Ok(Ok(Value::Null));
        }
        let reply = serde_json::from_slice(&message.payload);
        reply.map(Ok).map_err(|err| self.unanswered(subject, err.to_string()))
    }

    /// Nothing that could be used came of asking `subject`.
    pub fn unanswered(&self, subject: &str, why: String) -> Unanswered {
        Unanswered { what: format!("{subject} at nats://{}", self.at), why }
    }
}

/// One long-lived connection, replaced where the server is elsewhere or the user another.
///
/// It is also replaced after a request times out, because a new connection restores interest that a route has lost.
#[derive(Debug, Default)]
pub struct Link {
    known: Option<(SocketAddr, Option<Credentials>, Api)>,
    /// When it was last made anew for silence, or that was tried.
    renewed: Option<Instant>,
}

impl Link {
    /// Lets go of a connection by other credentials than these: it would try them for ever.
    pub fn forget_others(&mut self, user: &Credentials) {
        self.known.take_if(|(_, known, _)| known.as_ref() != Some(user));
    }

    /// The connection to the server at `at`, as `user` or without a name.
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
                // A lame duck takes no new client, and serves those that it has.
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
    Unanswered { what: format!("connecting to nats://{at}"), why }
}

/// The client's flush only empties its buffers, so a message to oneself is what proves the way there and back.
async fn echo(client: &Client) -> Result<Duration, String> {
    let inbox = client.new_inbox();
    let mut replies = client.subscribe(inbox.clone()).await.map_err(|err| chain(&err))?;
    let begun = Instant::now();
    client.publish(inbox, "".into()).await.map_err(|err| chain(&err))?;
    client.flush().await.map_err(|err| chain(&err))?;
    match replies.next().await {
        Some(_) => Ok(begun.elapsed()),
        None => Err("the subscription ended".to_owned()),
    }
}

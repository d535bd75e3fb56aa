//! The agent's NATS client: connection handling and request-reply. JetStream API and system account requests both use
//! it.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read as _;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use async_nats::client::RequestErrorKind;
use async_nats::connection::State;
use async_nats::rustls::ClientConfig;
use async_nats::{Client, ConnectOptions, HeaderMap, Request};
use bytes::Bytes;
use forest_basics::secret::Secret;
use forest_basics::wait::Poller;
use forest_core::keys::NodeKey;
use forest_core::nats::account::SYSTEM_ACCOUNT;
use futures::StreamExt as _;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::Mutex;
use tokio::time::timeout;

use crate::error::{NatsApiError, NatsRequestErrorCause, NatsResult, NatsServerRequestError};
use crate::monitor::dial_address;

/// The name of every connection that an agent opens, by which it is told apart from those of applications.
pub const AGENT_CLIENT_NAME: &str = "forest-agent";
/// Starts the inboxes of the agent on an ingress server, where it may subscribe to nothing else.
pub const INGRESS_INBOX_PREFIX: &str = "_AGENT_INBOX";
const RECONNECT_DELAY: Duration = Duration::from_millis(250);
/// Initial read buffer of a [`CachedNatsClient`], which stays open and mostly receives small responses. It grows for a
/// larger message. Other connections keep the library's 64 KiB, which suits bulk transfers.
const CACHED_READ_BUFFER_BYTES: u16 = 8 << 10;
/// Timeout and retry interval for a subscription on another server to propagate to this one.
const INTEREST_PROPAGATION_RETRY: (Duration, Duration) = (Duration::from_secs(10), Duration::from_millis(20));
/// Minimum interval between reconnects of a [`CachedNatsClient`] after timeouts, because every request times out while
/// there is no leader.
const MIN_RECONNECT_INTERVAL: Duration = Duration::from_secs(10);
/// The server's default `max_pending`, which limits an uncompressed response in the same way.
const MAX_DECOMPRESSED_BYTES: u64 = 64 << 20;

/// A connection to a NATS server. Clones share it. It reconnects by itself.
#[derive(Debug, Clone)]
pub struct NatsClient {
    client: Client,
    addr: SocketAddr,
    /// Reference count of the NATS client's clones. Reconnecting stops when it reaches zero.
    _owners: Arc<()>,
    /// Set when a request has timed out.
    had_timeout: Arc<AtomicBool>,
    pub(crate) other_accounts: OtherAccounts,
}

/// The accounts besides the default one that a node's server has, and the key from which the logins to them are derived.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AccountLogins {
    /// The node's key.
    pub key: NodeKey,
    /// The names of the accounts.
    pub accounts: BTreeSet<String>,
}

/// A client's way to the other accounts. Clones share the connections.
#[derive(Debug, Clone, Default)]
pub(crate) struct OtherAccounts {
    pub(crate) logins: Option<Arc<AccountLogins>>,
    pub(crate) connections: Arc<Mutex<BTreeMap<String, NatsClient>>>,
}

/// The result of [`NatsClient::round_trip`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PubSubRoundTripResult {
    /// Time from publishing a message to receiving it.
    pub rtt: Duration,
    /// The name of the server that relayed the message.
    pub server_name: String,
}

impl NatsClient {
    /// Connects without credentials to the client port at `addr`.
    ///
    /// # Errors
    /// Fails if the server cannot be reached within `request_timeout` or demands credentials.
    pub async fn connect(addr: SocketAddr, request_timeout: Duration) -> NatsResult<Self> {
        Self::connect_as(addr, None, request_timeout).await
    }

    /// Connects to the client port at `addr`, and logs in to the system account with the node key `user` if one is given. Only a
    /// signature is sent, because any local process can listen on the port while the server is down.
    ///
    /// # Errors
    /// Fails if the server cannot be reached within `request_timeout` or rejects the credentials.
    pub async fn connect_as(
        addr: SocketAddr,
        user: Option<&NodeKey>,
        request_timeout: Duration,
    ) -> NatsResult<Self> {
        let options = login_options(addr, user);
        Self::connect_with_options(addr, options, request_timeout).await
    }

    /// Connects to the client port at `addr` with a password, which any listener on that port receives. This is only for
    /// passwords that are of no use elsewhere.
    ///
    /// # Errors
    /// Fails like [`Self::connect_as`].
    pub async fn connect_with_password(
        addr: SocketAddr,
        user: &str,
        password: &Secret,
        request_timeout: Duration,
    ) -> NatsResult<Self> {
        let options = ConnectOptions::with_user_and_password(user.to_owned(), password.expose().to_owned());
        Self::connect_with_options(addr, options, request_timeout).await
    }

    /// Logs in to the system account like [`Self::connect_as`], at the TLS port of an ingress server.
    ///
    /// # Errors
    /// Fails like [`Self::connect_as`], and if `tls` does not accept the server's certificate.
    pub async fn connect_to_ingress(
        addr: SocketAddr,
        user: &NodeKey,
        tls: ClientConfig,
        request_timeout: Duration,
    ) -> NatsResult<Self> {
        let options = login_options(addr, Some(user))
            .require_tls(true)
            .tls_client_config(tls)
            .custom_inbox_prefix(INGRESS_INBOX_PREFIX);
        Self::connect_with_options(addr, options, request_timeout).await
    }

    /// Opens another connection to the same server, and logs in to `account` with the node's `key`.
    pub(crate) async fn connect_again(
        &self,
        key: &NodeKey,
        account: &str,
        request_timeout: Duration,
    ) -> NatsResult<Self> {
        let options = nkey_options(key, account, self.addr);
        let mut client = Self::connect_with_options(self.addr, options, request_timeout).await?;
        // The owner of this client replaces it after a timeout, and must then replace the other connection too.
        client.had_timeout = Arc::clone(&self.had_timeout);
        Ok(client)
    }

    async fn connect_with_options(
        addr: SocketAddr,
        options: ConnectOptions,
        request_timeout: Duration,
    ) -> NatsResult<Self> {
        let addr = dial_address(addr);

        let owners = Arc::new(());
        let weak_owners = Arc::downgrade(&owners);
        let is_first = AtomicBool::new(true);
        // The library also applies this delay before the first connection attempt
        // (`findings/async-nats-waits-before-its-first-connection.sh`).
        let delay = move |_| {
            if weak_owners.strong_count() == 0 {
                end_connection_task();
            }

            let is_first_attempt = is_first.swap(false, Ordering::Relaxed);
            if is_first_attempt { Duration::ZERO } else { RECONNECT_DELAY }
        };

        let options = options
            .name(AGENT_CLIENT_NAME)
            .connection_timeout(request_timeout)
            // Each request has its own timeout. The library's is ten seconds and excludes the time spent connecting.
            .request_timeout(None)
            .ignore_discovered_servers()
            .max_reconnects(None)
            .reconnect_delay_callback(delay);

        // Unboxed, this large future would be part of every task that may connect, even while it is connected.
        let connecting = Box::pin(options.connect(format!("nats://{addr}")));
        match timeout(request_timeout, connecting).await {
            Ok(Ok(client)) => Ok(Self {
                client,
                addr,
                _owners: owners,
                had_timeout: Arc::default(),
                other_accounts: OtherAccounts::default(),
            }),
            Ok(Err(err)) => Err(connect_error(addr, NatsRequestErrorCause::other(err))),
            Err(_) => Err(connect_error(addr, NatsRequestErrorCause::TimedOut(request_timeout))),
        }
    }

    /// Returns the underlying async-nats client, for subscribing and publishing.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Returns whether the connection is up and no request on it has timed out.
    pub fn is_reliable(&self) -> bool {
        self.is_connected() && !self.had_timeout.load(Ordering::Relaxed)
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.client.connection_state() == State::Connected
    }

    /// Measures a round trip by sending a message to this client through the server.
    ///
    /// # Errors
    /// Fails if the message does not come back within `request_timeout`.
    pub async fn round_trip(&self, request_timeout: Duration) -> NatsResult<PubSubRoundTripResult> {
        let result = timeout(request_timeout, time_inbox_echo(&self.client)).await;
        let rtt = result.unwrap_or(Err(NatsRequestErrorCause::TimedOut(request_timeout)));
        let to_error =
            |cause| NatsServerRequestError::new(format!("round trip through nats://{}", self.addr), cause);
        Ok(PubSubRoundTripResult {
            rtt: rtt.map_err(to_error)?,
            server_name: self.client.server_info().server_name,
        })
    }

    /// Sends `payload` to `subject` and returns the JSON response. A response with an `error` field is returned as an
    /// error.
    ///
    /// # Errors
    /// Fails if there are no responders, `request_timeout` passes, or the response is an error or not valid JSON.
    pub async fn request(
        &self,
        subject: &str,
        payload: Bytes,
        request_timeout: Duration,
    ) -> NatsResult<Value> {
        self.request_with_headers(subject, HeaderMap::new(), payload, request_timeout).await
    }

    /// Sends a request like [`Self::request`], with `headers` unless they are empty.
    ///
    /// # Errors
    /// Fails like [`Self::request`].
    pub async fn request_with_headers(
        &self,
        subject: &str,
        headers: HeaderMap,
        payload: Bytes,
        request_timeout: Duration,
    ) -> NatsResult<Value> {
        let request = Request::new().payload(payload);
        let request = if headers.is_empty() { request } else { request.headers(headers) };
        let reply: Value = self.send(subject, request, request_timeout).await?;
        match NatsApiError::from_response(&reply) {
            Some(error) => Err(self.request_error(subject, error)),
            None => Ok(reply),
        }
    }

    /// Sends a request to a subject that another server has just announced, and retries while there are no responders.
    ///
    /// The announcement and the subscription can travel over different routes, so the announcement may arrive first.
    /// Only a request that reached no subscriber is sent again.
    ///
    /// # Errors
    /// Fails like [`Self::request`], but for a lack of responders only after ten seconds.
    pub async fn request_retrying_no_responders(
        &self,
        subject: &str,
        payload: Bytes,
        request_timeout: Duration,
    ) -> NatsResult<Value> {
        let (retry_timeout, retry_interval) = INTEREST_PROPAGATION_RETRY;
        let poller = Poller::new(retry_timeout, retry_interval);
        loop {
            match self.request(subject, payload.clone(), request_timeout).await {
                Err(err) if err.cause == NatsRequestErrorCause::NoResponders => poller.pause_or(err).await?,
                result => return result,
            }
        }
    }

    /// Sends a NATS request like [`Self::request`], but returns a JSON response with an `error` field as `Ok`.
    ///
    /// # Errors
    /// Fails if there are no responders, `request_timeout` passes, or the response is not valid JSON.
    pub async fn request_allowing_api_error(
        &self,
        subject: &str,
        payload: Bytes,
        request_timeout: Duration,
    ) -> NatsResult<Value> {
        self.send(subject, Request::new().payload(payload), request_timeout).await
    }

    /// Requests a monitoring endpoint, such as `$SYS.REQ.SERVER.ID.JSZ`, and decodes only the fields of `T` from its data.
    ///
    /// # Errors
    /// Fails like [`Self::request`], and if the data does not have the shape of `T`.
    pub async fn request_monitoring<T: DeserializeOwned>(
        &self,
        subject: &str,
        options: &Value,
        request_timeout: Duration,
    ) -> NatsResult<T> {
        #[derive(Deserialize)]
        struct Response<T> {
            data: Option<T>,
            #[serde(default)]
            error: Value,
        }
        // A listing of streams repeats itself, and shares the routes with the applications' messages.
        let mut headers = HeaderMap::new();
        headers.insert("Accept-Encoding", "snappy");
        let request = Request::new().headers(headers).payload(options.to_string().into());
        let Response { data, error } = self.send(subject, request, request_timeout).await?;
        data.ok_or_else(|| {
            self.request_error(
                subject,
                error["description"].as_str().unwrap_or("the response has no data").to_owned(),
            )
        })
    }

    async fn send<T: DeserializeOwned>(
        &self,
        subject: &str,
        request: Request,
        request_timeout: Duration,
    ) -> NatsResult<T> {
        let to_error = |cause| self.request_error(subject, cause);
        let message =
            match timeout(request_timeout, self.client.send_request(subject.to_owned(), request)).await {
                Err(_) => {
                    self.had_timeout.store(true, Ordering::Relaxed);
                    return Err(to_error(NatsRequestErrorCause::TimedOut(request_timeout)));
                }
                Ok(Err(err)) if err.kind() == RequestErrorKind::NoResponders => {
                    return Err(to_error(NatsRequestErrorCause::NoResponders));
                }
                Ok(Err(err)) => return Err(to_error(NatsRequestErrorCause::other(err))),
                Ok(Ok(message)) => message,
            };

        // The server acknowledges a chunk of a larger transfer with an empty response.
        let mut json: &[u8] = if message.payload.is_empty() { b"null" } else { &message.payload };
        let mut decompressed = Vec::new();
        let encoding = message.headers.as_ref().and_then(|headers| headers.get("Content-Encoding"));
        if encoding.is_some_and(|encoding| encoding.as_str() == "snappy") {
            let result = minlz::Reader::new(json).take(MAX_DECOMPRESSED_BYTES).read_to_end(&mut decompressed);
            result.map_err(|err| to_error(NatsRequestErrorCause::other(err)))?;
            json = &decompressed;
        }

        serde_json::from_slice(json).map_err(|err| to_error(NatsRequestErrorCause::other(err)))
    }

    /// Sends a request and returns the response, or `None` if there are no responders or `request_timeout` passes.
    ///
    /// # Errors
    /// Fails if the connection fails or the response is not valid JSON.
    pub async fn try_request(
        &self,
        subject: &str,
        payload: Bytes,
        request_timeout: Duration,
    ) -> NatsResult<Option<Value>> {
        match self.request_allowing_api_error(subject, payload, request_timeout).await {
            Ok(reply) => Ok(Some(reply)),
            Err(err) => match err.cause {
                NatsRequestErrorCause::NoResponders | NatsRequestErrorCause::TimedOut(_) => Ok(None),
                _ => Err(err),
            },
        }
    }

    /// Parses the `response` to a request to `subject`.
    ///
    /// # Errors
    /// Fails if the response does not have the shape of `T`.
    pub fn parse_response<T: DeserializeOwned>(&self, subject: &str, response: Value) -> NatsResult<T> {
        serde_json::from_value(response).map_err(|err| self.request_error(subject, err.to_string()))
    }

    /// Builds the error for a failed request to `subject`.
    pub fn request_error(
        &self,
        subject: &str,
        cause: impl Into<NatsRequestErrorCause>,
    ) -> NatsServerRequestError {
        NatsServerRequestError::new(format!("request {subject} to nats://{}", self.addr), cause)
    }
}

/// A cached connection that is replaced when the server address or the credentials change.
///
/// It is also replaced after a request times out, because a new connection restores interest that a route has lost.
#[derive(Debug, Default)]
pub struct CachedNatsClient {
    cached: Option<(SocketAddr, Option<NodeKey>, NatsClient)>,
    /// Time of the last attempt to reconnect after a timeout.
    last_reconnect: Option<Instant>,
}

impl CachedNatsClient {
    async fn connect(
        addr: SocketAddr,
        user: Option<&NodeKey>,
        request_timeout: Duration,
    ) -> NatsResult<NatsClient> {
        let options = login_options(addr, user).read_buffer_capacity(CACHED_READ_BUFFER_BYTES);
        NatsClient::connect_with_options(addr, options, request_timeout).await
    }

    /// Returns the cached connection, unless it is down or due to be replaced.
    pub fn connected(&self) -> Option<&NatsClient> {
        self.cached.as_ref().map(|(_, _, nats)| nats).filter(|nats| nats.is_reliable())
    }

    /// Returns the cached connection unless it is down. After a timeout, it can take ten seconds to be replaced.
    pub fn connected_despite_timeouts(&self) -> Option<&NatsClient> {
        self.cached.as_ref().map(|(_, _, nats)| nats).filter(|nats| nats.is_connected())
    }

    /// Returns a connection to the server at `addr`, authenticated as `user` if one is given.
    ///
    /// # Errors
    /// Fails like [`NatsClient::connect_as`], and while the cached connection is being restored.
    pub async fn get_or_connect(
        &mut self,
        addr: SocketAddr,
        user: Option<&NodeKey>,
        request_timeout: Duration,
    ) -> NatsResult<NatsClient> {
        if let Some((_, _, nats)) =
            self.cached.as_mut().filter(|cached| (cached.0, cached.1.as_ref()) == (addr, user))
        {
            if !nats.is_connected() {
                return Err(connect_error(nats.addr, "not connected; reconnecting"));
            }

            let may_reconnect = self
                .last_reconnect
                .is_none_or(|last_reconnect| last_reconnect.elapsed() >= MIN_RECONNECT_INTERVAL);
            if may_reconnect && nats.had_timeout.swap(false, Ordering::Relaxed) {
                self.last_reconnect = Some(Instant::now());
                // Keep the old connection on failure: a server in lame duck mode refuses new clients but serves
                // existing ones.
                if let Ok(new_client) = Self::connect(addr, user, request_timeout).await {
                    *nats = new_client;
                }
            }
            return Ok(nats.clone());
        }

        self.cached = None;
        let nats = Self::connect(addr, user, request_timeout).await?;
        self.cached = Some((addr, user.cloned(), nats.clone()));
        Ok(nats)
    }
}

fn login_options(addr: SocketAddr, user: Option<&NodeKey>) -> ConnectOptions {
    user.map_or_else(ConnectOptions::new, |user| nkey_options(user, SYSTEM_ACCOUNT, addr))
}

fn nkey_options(key: &NodeKey, account: &str, addr: SocketAddr) -> ConnectOptions {
    ConnectOptions::with_nkey(key.account_nkey(account, addr.port()).seed.expose().to_owned())
}

/// Ends the task of async-nats that calls this, which frees its socket and buffers.
///
/// async-nats 0.51 to 0.53 keep reconnecting after the last client has been dropped. The task reads no commands while it
/// reconnects, so `drain` cannot stop it either. It would retry forever, or send requests long after their callers gave
/// up. tokio catches the unwinding at the task's boundary, and no panic message is printed.
fn end_connection_task() -> ! {
    std::panic::resume_unwind(Box::new("the NATS client was dropped"))
}

#[cfg(not(panic = "unwind"))]
compile_error!("forest-agent needs `panic = \"unwind\"`, which ends abandoned NATS connections");

fn connect_error(addr: SocketAddr, cause: impl Into<NatsRequestErrorCause>) -> NatsServerRequestError {
    NatsServerRequestError::new(format!("failed to connect to nats://{addr}"), cause)
}

/// Times a message sent to this client's own inbox. A flush alone proves nothing, because it only empties the client's
/// buffers.
async fn time_inbox_echo(client: &Client) -> Result<Duration, NatsRequestErrorCause> {
    let inbox = client.new_inbox();
    let mut replies = client.subscribe(inbox.clone()).await.map_err(NatsRequestErrorCause::other)?;
    let started_at = Instant::now();
    client.publish(inbox, "".into()).await.map_err(NatsRequestErrorCause::other)?;
    client.flush().await.map_err(NatsRequestErrorCause::other)?;
    match replies.next().await {
        Some(_) => Ok(started_at.elapsed()),
        None => Err("the subscription closed before the message arrived".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn client_that_is_dropped_while_its_server_is_down_leaves_no_task_behind() {
        use tokio::io::AsyncWriteExt as _;

        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        let accept_once = async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.write_all(b"INFO {}\r\nPONG\r\n").await.unwrap();
            stream
        };
        let (stream, nats) = tokio::join!(accept_once, NatsClient::connect(addr, Duration::from_secs(60)));
        let nats = nats.unwrap();
        drop(stream);
        let poller = Poller::new(Duration::from_secs(60), Duration::from_millis(10));
        while nats.client.connection_state() == State::Connected {
            poller.pause_or("the client is still connected").await.unwrap();
        }

        drop(nats);

        while tokio::runtime::Handle::current().metrics().num_alive_tasks() > 0 {
            poller.pause_or("a task of the client is still alive").await.unwrap();
        }
    }

    #[tokio::test]
    async fn process_that_occupies_the_client_port_receives_a_signature_and_no_secret() {
        use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};

        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        let user = NodeKey::generate().unwrap();
        let read_login = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.write_all(b"INFO {\"auth_required\":true,\"nonce\":\"abc\"}\r\n").await.unwrap();
            BufReader::new(stream).lines().next_line().await.unwrap().unwrap()
        };

        let (login, _) =
            tokio::join!(read_login, NatsClient::connect_as(addr, Some(&user), Duration::from_secs(60)));

        let nkey = user.account_nkey(SYSTEM_ACCOUNT, addr.port());
        assert!(login.contains(&nkey.public_key), "{login}");
        assert!(!login.contains(nkey.seed.expose()), "{login}");
    }
}

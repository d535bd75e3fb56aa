//! The requests to the meta leader that only the system account may send.
//!
//! A server that another program embeds has no user in that account. The agent then opens a route to the leader, as another
//! server would, and sends one message on it. The route never announces itself, so it does not join the cluster
//! (`findings/nats-server-prefers-a-dead-peer-for-a-new-consumer.sh`).

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader, Take};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::client::{AGENT_CLIENT_NAME, NatsClient};
use crate::error::{
    NatsApiError, NatsApiErrorKind, NatsRequestErrorCause, NatsResult, NatsServerRequestError,
};
use crate::monitor::dial_address;
use crate::system::{self, JSZ_SUBJECT, META_STEP_DOWN_SUBJECT, MetaGroup, voter_peer_id};

/// Maximum number of bytes that are read from a route. The longest response lists the meta group.
const MAX_ROUTE_BYTES: u64 = 1 << 20;

/// A way to the meta leader's system account.
#[derive(Debug, Clone)]
pub enum MetaLeaderClient {
    /// A connection to any server that is logged in to the system account.
    Login(NatsClient),
    /// The route port of the leader itself, because a server passes on nothing that it gets on a route.
    Route(SocketAddr),
}

impl MetaLeaderClient {
    /// Fetches the meta group. Returns `None` if no leader responds.
    ///
    /// # Errors
    /// Fails if the connection fails or the response cannot be parsed.
    pub async fn fetch_group(&self, time_limit: Duration) -> NatsResult<Option<MetaGroup>> {
        if let Self::Login(nats) = self {
            return system::fetch_meta_group(nats, time_limit).await;
        }

        let mut response = match self.request(JSZ_SUBJECT, &json!({}), time_limit).await {
            Err(err) if matches!(err.cause, NatsRequestErrorCause::TimedOut(_)) => return Ok(None),
            result => result?,
        };
        let jsz = serde_json::from_value(response["data"].take());
        let jsz = jsz.map_err(|err| NatsServerRequestError::new(JSZ_SUBJECT, err.to_string()))?;
        Ok(MetaGroup::from_jsz(&jsz).filter(|group| response["server"]["name"] == group.leader))
    }

    /// Asks the leader to step down.
    ///
    /// # Errors
    /// Fails if the request is refused or times out.
    pub async fn step_down(&self, time_limit: Duration) -> NatsResult<()> {
        self.request(META_STEP_DOWN_SUBJECT, &json!({}), time_limit).await.map(drop)
    }

    /// Asks the leader to hand over to `node`, unless that leads already.
    ///
    /// # Errors
    /// Fails if the request is refused or times out.
    pub async fn transfer_to(&self, node: &str, time_limit: Duration) -> NatsResult<()> {
        let body = json!({"placement": {"preferred": node}});
        match self.request(META_STEP_DOWN_SUBJECT, &body, time_limit).await {
            Err(err) if err.is(NatsApiErrorKind::AlreadyLeader) => Ok(()),
            result => result.map(drop),
        }
    }

    /// Peer-removes the server `name`, which disables JetStream on it if it is running. Succeeds if it is no member.
    pub(crate) async fn peer_remove(&self, name: &str, time_limit: Duration) -> NatsResult<()> {
        let body = json!({"peer": "", "peer_id": voter_peer_id(name)});
        match self.request("$JS.API.SERVER.REMOVE", &body, time_limit).await {
            Err(err) if err.is(NatsApiErrorKind::ServerNotMember) => Ok(()),
            result => result.map(drop),
        }
    }

    async fn request(&self, subject: &str, body: &Value, time_limit: Duration) -> NatsResult<Value> {
        let address = match self {
            Self::Login(nats) => return nats.request(subject, body.to_string().into(), time_limit).await,
            Self::Route(address) => *address,
        };

        let description = format!("request {subject} on a route to {address}");
        let exchange = async { Route::open(address).await?.request(subject, &body.to_string()).await };
        let response = within(time_limit, &description, exchange).await?;
        match NatsApiError::from_response(&response) {
            Some(error) => Err(NatsServerRequestError::new(description, error)),
            None => Ok(response),
        }
    }
}

/// Sends the meta leader at the route address `leader` the notice that the server `name` would have sent if it had stopped in
/// good order. For minutes after its death, the leader otherwise picks it to lead new consumers, which then wait for an
/// election. A server that is alive undoes the notice with its next statistics.
///
/// # Errors
/// Fails if the notice cannot be sent.
pub async fn mark_offline(leader: SocketAddr, name: &str, time_limit: Duration) -> NatsResult<()> {
    // The leader goes by the name, and knows no server with this id.
    let subject = format!("$SYS.SERVER.{AGENT_CLIENT_NAME}.SHUTDOWN");
    let send =
        async { Route::open(leader).await?.publish(&subject, &json!({"name": name}).to_string()).await };
    within(time_limit, &format!("notice {subject} on a route to {leader}"), send).await
}

async fn within<T>(
    time_limit: Duration,
    request: &str,
    exchange: impl Future<Output = io::Result<T>>,
) -> NatsResult<T> {
    let cause = match timeout(time_limit, exchange).await {
        Ok(Ok(result)) => return Ok(result),
        Ok(Err(err)) => NatsRequestErrorCause::other(err),
        Err(_) => NatsRequestErrorCause::TimedOut(time_limit),
    };
    Err(NatsServerRequestError::new(request, cause))
}

/// A connection to a route port, in the protocol that servers speak to each other.
struct Route(BufReader<Take<TcpStream>>);

impl Route {
    async fn open(address: SocketAddr) -> io::Result<Self> {
        let stream = TcpStream::connect(dial_address(address)).await?;
        stream.set_nodelay(true)?;
        let mut route = Self(BufReader::new(stream.take(MAX_ROUTE_BYTES)));

        let info: Value = serde_json::from_str(&route.read_until("INFO ").await?)?;
        let connect = json!({"verbose": false, "name": AGENT_CLIENT_NAME, "cluster": info["cluster"]});
        route.write(&format!("CONNECT {connect}\r\n")).await?;
        Ok(route)
    }

    /// Returns once the server has read the message.
    async fn publish(mut self, subject: &str, body: &str) -> io::Result<()> {
        self.write(&format!("RMSG $SYS {subject} {}\r\n{body}\r\nPING\r\n", body.len())).await?;
        self.read_until("PONG").await.map(drop)
    }

    async fn request(mut self, subject: &str, body: &str) -> io::Result<Value> {
        let inbox = format!("_INBOX.{:032x}", rand::random::<u128>());
        self.write(&format!("RS+ $SYS {inbox}\r\nRMSG $SYS {subject} {inbox} {}\r\n{body}\r\n", body.len()))
            .await?;

        self.read_until("RMSG ").await?;
        // The server writes its JSON without line breaks.
        Ok(serde_json::from_str(&self.read_until("").await?)?)
    }

    async fn write(&mut self, text: &str) -> io::Result<()> {
        self.0.get_mut().get_mut().write_all(text.as_bytes()).await
    }

    /// Returns the rest of the next line that starts with `prefix`.
    async fn read_until(&mut self, prefix: &str) -> io::Result<String> {
        loop {
            let mut line = String::new();
            if self.0.read_line(&mut line).await? == 0 {
                return Err(io::Error::other("the server has closed the route"));
            }
            if let Some(error) = line.strip_prefix("-ERR ") {
                return Err(io::Error::other(error.trim().to_owned()));
            }
            if let Some(rest) = line.strip_prefix(prefix) {
                return Ok(rest.to_owned());
            }
        }
    }
}

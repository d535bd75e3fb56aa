//! Lets a command on one node drain the NimsForest of another.
//!
//! The requester repeats a NATS request, and each reply has the progress. The active node keeps its own request for a few
//! seconds after the last one, so the input resumes even if the requester dies.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use forest_basics::wait::Poller;
use forest_core::health::NimsforestDrainProgress;
use forest_jetstream::client::{CachedNatsClient, NatsClient};
use forest_jetstream::error::NatsResult;
use futures::StreamExt as _;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::{CONNECT_TIMEOUT, SAMPLE_INTERVAL};
use crate::node::nimsforest::drain::{DrainRequest, NimsforestDrainHandle};
use crate::timeouts::QUICK_REQUEST_TIMEOUT;

/// Time for which a request from another node keeps the input paused.
const REQUEST_TTL: Duration = Duration::from_secs(5);
/// Time without a reply after which NimsForest is taken to be down. If it runs after all, its own agent still drains it
/// before a stop.
const NO_REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// The pid that stands for the process on the other node.
const REMOTE_PID: u32 = 0;

#[derive(Debug, Default, Serialize, Deserialize)]
struct RemoteDrainRequest {
    discards_work: bool,
}

fn subject(node: &str) -> String {
    format!("_FOREST_AGENT.drain.{node}")
}

/// Requests a drain of NimsForest on `node` that lasts until the returned request is dropped. `server` is this node's client port.
pub fn request(server: SocketAddr, node: &str) -> DrainRequest {
    let mirror = NimsforestDrainHandle::default();
    let request = mirror.request(REMOTE_PID);
    tokio::spawn(repeat_request(server, subject(node), mirror));
    request
}

/// Passes the requests in `mirror` to the other node, and its progress back.
async fn repeat_request(server: SocketAddr, subject: String, mirror: NimsforestDrainHandle) {
    let poller = Poller::without_timeout(SAMPLE_INTERVAL);
    let mut client = CachedNatsClient::default();
    let mut replied_at = Instant::now();

    while !mirror.end_if_unwanted(REMOTE_PID) {
        let request = RemoteDrainRequest { discards_work: mirror.discards_work() };
        match send(&mut client, server, &subject, &request).await {
            Ok(progress) => {
                replied_at = Instant::now();
                mirror.report(REMOTE_PID, progress);
            }
            Err(_) if replied_at.elapsed() < NO_REPLY_TIMEOUT => {}
            Err(_) => {
                mirror.report(REMOTE_PID, NimsforestDrainProgress { is_idle: true, ..Default::default() });
            }
        }
        poller.pause().await;
    }
}

async fn send(
    client: &mut CachedNatsClient,
    server: SocketAddr,
    subject: &str,
    request: &RemoteDrainRequest,
) -> NatsResult<NimsforestDrainProgress> {
    let nats = client.get_or_connect(server, None, CONNECT_TIMEOUT).await?;
    // A struct with one flag always serializes.
    let payload = serde_json::to_vec(request).unwrap_or_default();
    let reply = nats.request(subject, payload.into(), QUICK_REQUEST_TIMEOUT).await?;
    nats.parse_response(subject, reply)
}

/// Serves the requests of other nodes for the process `pid` on `node`, whose client port is `server`.
pub(in crate::nimsforest) async fn serve(
    server: SocketAddr,
    node: &str,
    drain: &NimsforestDrainHandle,
    pid: u32,
) -> Infallible {
    let poller = Poller::without_timeout(CONNECT_TIMEOUT);
    loop {
        let Err(err) = serve_connection(server, node, drain, pid).await;
        tracing::debug!("failed to serve the requests to drain NimsForest; retrying: {err:#}");
        poller.pause().await;
    }
}

async fn serve_connection(
    server: SocketAddr,
    node: &str,
    drain: &NimsforestDrainHandle,
    pid: u32,
) -> anyhow::Result<Infallible> {
    let nats = NatsClient::connect(server, CONNECT_TIMEOUT).await?;
    let mut messages = nats.client().subscribe(subject(node)).await?;

    loop {
        let mut next = messages.next().await;
        let request = drain.request(pid);

        loop {
            let message = next.context("the connection was closed")?;
            let remote: RemoteDrainRequest = serde_json::from_slice(&message.payload).unwrap_or_default();
            if remote.discards_work {
                request.discard_work();
            }
            if let Some(reply) = message.reply {
                let progress = serde_json::to_vec(&drain.progress().unwrap_or_default())?;
                nats.client().publish(reply, progress.into()).await?;
            }

            let Ok(repeated) = timeout(REQUEST_TTL, messages.next()).await else { break };
            next = repeated;
        }
    }
}

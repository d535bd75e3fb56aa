//! Sends payments as webhooks to the nodes of a forest in turn, and records which ones were accepted.

use std::collections::HashSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::Ordering;
use std::time::Duration;

use forest_basics::http;
use forest_basics::reason::Reason;
use forest_basics::wait::Poller;
use futures::future::join_all;
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio::time::interval;

use super::feed::{CUSTOMER_PREFIX, NEXT_RANGE_START};
use crate::netns::SimulatedHostsBridgeNetwork;
use crate::wait::wait_for_value;

const WEBHOOKS_PER_SECOND: u32 = 30;
const WEBHOOK_PORT: u16 = 8081;
const WEBHOOK_TIMEOUT: Duration = Duration::from_secs(10);
const AGENT_PORT: u16 = 8223;
/// Interval between queries of each node's health. A start of NimsForest takes at least half a second.
const HEALTH_INTERVAL: Duration = Duration::from_millis(250);
const HEALTH_TIMEOUT: Duration = Duration::from_secs(1);

/// The outcome of the webhooks. Each is identified by the number of its payment.
#[derive(Debug, Clone, Default)]
pub struct WebhookLoadStats {
    /// The number of webhooks that were sent. None is sent twice.
    pub sent: usize,
    /// The webhooks that got a success status.
    pub accepted: HashSet<u64>,
    /// Those of them that went to a node while it reported that NimsForest was starting there.
    pub accepted_during_start: HashSet<u64>,
}

#[derive(Debug, Default)]
struct WebhookLoadState {
    nodes: Vec<IpAddr>,
    starting_nodes: HashSet<IpAddr>,
    stats: WebhookLoadStats,
}

/// Posts 30 unsigned payments a second to `/shop` on port 8081, however long the responses take. Dropping it stops it.
#[derive(Debug)]
pub struct WebhookLoadSender {
    runtime: Runtime,
    state: watch::Sender<WebhookLoadState>,
}

impl WebhookLoadSender {
    /// Starts sending from host `n` to `nodes`.
    ///
    /// # Panics
    /// Panics if no runtime can be created.
    #[must_use]
    pub fn start(network: &SimulatedHostsBridgeNetwork, n: usize, nodes: Vec<IpAddr>) -> Self {
        // The runtime's threads inherit the network namespace.
        let runtime = network.in_namespace(n, Runtime::new).expect("failed to create a tokio runtime");
        let state = watch::Sender::new(WebhookLoadState { nodes, ..WebhookLoadState::default() });

        runtime.spawn(send_webhooks(state.clone()));
        runtime.spawn(watch_starts(state.clone()));
        Self { runtime, state }
    }

    /// Replaces the nodes that get the webhooks.
    pub fn set_nodes(&self, nodes: Vec<IpAddr>) {
        self.state.send_modify(|state| state.nodes = nodes);
    }

    /// Waits until another hundred webhooks have been accepted.
    #[track_caller]
    pub fn wait_for_more(&self) {
        let count = || self.state.borrow().stats.accepted.len();
        let awaited = count() + 100;
        wait_for_value("more webhooks are accepted", count, |count| *count >= awaited);
    }

    /// Stops sending. The webhooks that still await a response do not count as accepted.
    #[must_use]
    pub fn stop(self) -> WebhookLoadStats {
        drop(self.runtime);
        self.state.borrow().stats.clone()
    }
}

async fn send_webhooks(state: watch::Sender<WebhookLoadState>) {
    let client = http::plain_client(WEBHOOK_TIMEOUT).expect("failed to create an HTTP client");
    let mut ticks = interval(Duration::from_secs(1) / WEBHOOKS_PER_SECOND);

    for number in NEXT_RANGE_START.fetch_add(1_000_000, Ordering::Relaxed).. {
        ticks.tick().await;
        state.send_modify(|state| {
            state.stats.sent += 1;
            state.nodes.rotate_left(1);
        });
        let node = state.borrow().nodes[0];
        let is_starting = state.borrow().starting_nodes.contains(&node);

        let url = format!("http://{}/shop", SocketAddr::new(node, WEBHOOK_PORT));
        let payment =
            json!({"customer_id": format!("{CUSTOMER_PREFIX}{number}"), "amount": 25, "currency": "eur"});
        let response = client.post(url).header("connection", "close").body(payment.to_string()).send();

        let state = state.clone();
        tokio::spawn(async move {
            if response.await.is_ok_and(|response| response.status().is_success()) {
                state.send_modify(|state| {
                    state.stats.accepted.insert(number);
                    if is_starting {
                        state.stats.accepted_during_start.insert(number);
                    }
                });
            }
        });
    }
}

/// Keeps track of the nodes on which NimsForest is starting.
async fn watch_starts(state: watch::Sender<WebhookLoadState>) {
    let client = &http::plain_client(HEALTH_TIMEOUT).expect("failed to create an HTTP client");
    let select_if_starting = |node: IpAddr| async move {
        let url = format!("http://{}/health", SocketAddr::new(node, AGENT_PORT));
        let body = client.get(url).send().await.ok()?.bytes().await.ok()?;
        let health: Value = serde_json::from_slice(&body).ok()?;
        let reason = Reason::from_code(health["checks"]["engine:process"][0]["reason"].as_str()?)?;
        matches!(reason, Reason::NimsforestPreparingStore | Reason::NimsforestNotReady).then_some(node)
    };

    let poller = Poller::without_timeout(HEALTH_INTERVAL);
    while poller.pause().await {
        let nodes = state.borrow().nodes.clone();
        let starting = join_all(nodes.into_iter().map(select_if_starting)).await;
        state.send_modify(|state| state.starting_nodes = starting.into_iter().flatten().collect());
    }
}

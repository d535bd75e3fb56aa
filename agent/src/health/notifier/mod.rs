//! Tells the operator's webhook when a problem starts and ends, and sends the heartbeat. It uses neither the share nor NATS.
//!
//! ```text
//!   every 5 s:  each agent's /health ─► diagnosis ──► ledger ──on the sender──► webhook
//!                         └──────── the other nodes' ledgers ──┘
//! ```
//!
//! The sender is the responding node with the lowest name among those whose requests succeed. The others copy its ledger,
//! so a new sender continues where the last one stopped.

mod chat_text;
mod ledger;
mod round;
pub mod webhook;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use forest_basics::fault::Fault;
use forest_core::health::{HealthReport, NotificationReport};
use forest_core::spec::NotifyUrls;
use futures::future::join_all;
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval};

use self::ledger::{NotificationLedger, ProblemSightings};
use self::round::NotifierRound;
use crate::agent_client::{AgentEndpoint, fetch_health};
use crate::context::NodeContext;
use crate::health::forest_state::{forest_state, is_watching};
use crate::health::full_report;
use crate::host::state_file::{AgentStateFile, PersistedValue};
use crate::node::{BackgroundStatus, ObservedNodeState};

const ROUND_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of messages in a round. Chat services allow about one message per second.
const MESSAGES_PER_ROUND: usize = 4;
/// Number of rounds from one heartbeat to the next.
const HEARTBEAT_ROUNDS: u32 = 12;
/// Time without an operational NimsForest after which the heartbeat stops. A failover takes about 20 seconds.
const FAILOVER_ALLOWANCE: Duration = Duration::from_secs(45);
/// Number of rounds from a failed request to the next attempt.
const RETRY_ROUNDS: u32 = 3;
/// Time for which a node whose request has failed leaves the sending to the others.
const FAILURE_TTL: Duration = Duration::from_mins(2);

/// The task that sends notifications.
pub struct Notifier {
    pub context: NodeContext,
    /// Receives the ledger for `/health`.
    pub status: watch::Sender<BackgroundStatus>,
}

/// The state of the requests to one URL.
#[derive(Default)]
struct Destination {
    rounds_to_wait: u32,
    last_failure: Option<(Instant, String)>,
}

impl Destination {
    /// Counts a round, and returns whether a request may be sent in it.
    fn begin_round(&mut self) -> bool {
        self.last_failure.take_if(|(time, _)| time.elapsed() > FAILURE_TTL);
        self.rounds_to_wait = self.rounds_to_wait.saturating_sub(1);
        self.rounds_to_wait == 0
    }

    /// Records the result of a request, and returns whether it has succeeded.
    fn record(&mut self, result: Result<(), Fault>) -> bool {
        if let Err(fault) = &result {
            self.rounds_to_wait = RETRY_ROUNDS;
            if self.last_failure.is_none() {
                tracing::warn!(err = fault.message, "failed to send a notification; retrying");
            }
        }
        self.last_failure = result.err().map(|fault| (Instant::now(), fault.message));
        self.last_failure.is_none()
    }
}

fn configured_urls(observed: &ObservedNodeState) -> Option<NotifyUrls> {
    let accepted = observed.share.admitted()?;
    if accepted.is_open() || observed.share.removed_at.is_some() {
        return None;
    }
    accepted.content().notify_urls()
}

impl Notifier {
    /// Follows the spec's `notify` section until the task is aborted.
    pub async fn run(mut self) {
        let mut ledger = PersistedValue::load(AgentStateFile::new(&self.context.settings)).await;
        while self.context.observed.wait_for(|observed| configured_urls(observed).is_some()).await.is_ok() {
            let urls = configured_urls(&self.context.observed.borrow()).unwrap_or_default();
            self.follow(&urls, &mut ledger).await;
            self.status.send_modify(|status| status.notifications = None);
        }
    }

    /// Returns when the URLs have changed.
    async fn follow(&self, urls: &NotifyUrls, ledger: &mut PersistedValue<NotificationLedger>) {
        let mut sightings = ProblemSightings::default();
        let mut messages = Destination::default();
        let mut heartbeats = Destination::default();
        let mut responding_nodes = Vec::new();
        let mut last_operational = None;
        let mut rounds = interval(ROUND_INTERVAL);
        rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            let is_watching = is_watching(&self.context.status_updates.borrow());
            let failure = messages.last_failure.as_ref().or(heartbeats.last_failure.as_ref());
            let report = if is_watching {
                Some(NotificationReport {
                    problems: ledger.value.problems.clone(),
                    responding_nodes: std::mem::take(&mut responding_nodes),
                    last_error: failure.map(|(_, message)| message.clone()),
                })
            } else {
                None
            };
            self.status.send_modify(|status| status.notifications = report);

            rounds.tick().await;
            if configured_urls(&self.context.observed.borrow()).as_ref() != Some(urls) {
                return;
            }
            let responses = if is_watching { self.observe(urls).await } else { None };
            let Some(responses) = responses else {
                sightings = ProblemSightings::default();
                continue;
            };

            let node_status = Arc::clone(&self.context.status_updates.borrow());
            let responses = responses.iter().map(|(node, report)| (node.as_str(), report.as_ref()));
            let forest = NotifierRound::new(forest_state(&node_status, responses));
            responding_nodes = forest.state.reports().map(|report| report.node_id.to_string()).collect();
            sightings.record(forest.problems(), forest.state.is_command_running);
            ledger.value.merge(forest.state.reports().filter_map(|report| report.notifications.as_ref()));

            let is_sender = forest.sender() == Some(self.context.settings.node.as_str());
            if is_sender {
                ledger.value.open(sightings.lasting());
                ledger.value.open_exits(&forest.exits());
            }
            if messages.begin_round()
                && let Some(url) = &urls.webhook
                && is_sender
            {
                for _ in 0..MESSAGES_PER_ROUND {
                    let delivery = webhook::send_next(
                        url,
                        &self.context.settings.forest,
                        &mut ledger.value,
                        |id, problem| sightings.has_cleared(id) && forest.would_show(id, problem),
                    );
                    let Some(result) = delivery.await else { break };
                    if !messages.record(result) {
                        break;
                    }
                }
            }
            ledger.save();

            if forest.is_application_operational() {
                last_operational = Some(Instant::now());
            }
            if heartbeats.begin_round()
                && let Some(url) = &urls.heartbeat
                && is_sender
                && forest.is_serving()
                && last_operational.is_some_and(|time| time.elapsed() < FAILOVER_ALLOWANCE)
            {
                let result = webhook::send_heartbeat(url).await;
                if heartbeats.record(result) {
                    heartbeats.rounds_to_wait = HEARTBEAT_ROUNDS;
                }
            }
        }
    }

    /// Asks all members for their health. Returns `None` if this node reaches neither most of them nor the webhook. It is
    /// then the one that is cut off, and must not report the others as down when it returns.
    async fn observe(&self, urls: &NotifyUrls) -> Option<BTreeMap<String, Option<HealthReport>>> {
        let share = self.context.observed.borrow().share.clone();
        let document = share.document.as_ref()?.content();
        let peers = share.peers();

        let mut queries = Vec::new();
        let mut nodes = Vec::new();
        for node in document.admitted_nodes() {
            if *node == self.context.settings.node {
                nodes.push((node.to_string(), Some(full_report(&self.context.status_updates.borrow()))));
            } else if let Some(peer) = peers.peers.iter().find(|peer| peer.id.as_str() == node.as_str()) {
                let agent = AgentEndpoint::of_peer(peer, document)?;
                queries.push(async move { (node.to_string(), fetch_health(agent).await.ok()) });
            }
        }
        nodes.extend(join_all(queries).await);

        let has_majority = nodes.iter().filter(|(_, report)| report.is_some()).count() * 2 > nodes.len();
        if !has_majority && !webhook::is_reachable(urls.webhook.as_ref()?).await {
            return None;
        }
        Some(nodes.into_iter().collect())
    }
}

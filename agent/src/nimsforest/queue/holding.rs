//! Retires `HELD`, the stream in which release 0.1 kept events away from a starting NimsForest.
//!
//! ```text
//!   every agent is new ──► the cluster record allows the queue ──► no server diverts to HELD ──► HELD is empty ──► deleted
//!   └─ a rollback works ─┘
//! ```
//!
//! Until the record allows the queue, servers divert their clients' events to `HELD`, and a start sets the backlog aside there.
//! For as long as that stream exists, which includes one from a backup, the active agent passes its events on to `RIVER`.

use std::sync::Arc;
use std::time::Duration;

use forest_basics::reason::HealthStatus;
use forest_basics::wait::Poller;
use forest_core::cluster_record::ClusterRecordFile;
use forest_core::health::HealthReport;
use forest_core::streams::{HELD, RESTORING_KEY};
use forest_jetstream::client::{CachedNatsClient, NatsClient};
use forest_jetstream::error::{NatsApiErrorKind, NatsResult};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::EVENT_SUBJECTS;
use super::store::EventStore;
use crate::agent_client::ForestHealthSource;
use crate::context::NodeContext;
use crate::nimsforest::streams;
use crate::node::AcceptedDocument;
use crate::share::ClusterRecordStore;
use crate::timeouts::QUICK_REQUEST_TIMEOUT;

/// Precedes the subject of an event that was set aside, and of one that a server has diverted. The former are older.
const PREFIXES: [&str; 2] = ["held.old.", "held.new."];
/// Interval between rounds while `HELD` exists, and while it does not.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const IDLE_INTERVAL: Duration = Duration::from_secs(10);
/// Interval at which the other agents are asked. Each step needs the same answer for [`SETTLING_TIME`], because the command
/// that upgrades a node may yet roll it back, and a report can be older than the reload that it describes.
const SURVEY_INTERVAL: Duration = Duration::from_secs(2);
const SETTLING_TIME: Duration = Duration::from_secs(8);

/// Moves the events for the `watched` subjects from `RIVER` to `HELD`, before a start on `node`.
pub(super) async fn set_aside(nats: &NatsClient, node: &str, watched: &[String]) -> NatsResult<()> {
    let subjects = PREFIXES.map(|prefix| format!("{prefix}{EVENT_SUBJECTS}"));
    let config = json!({"name": HELD, "subjects": subjects, "retention": "workqueue", "storage": "file"});
    streams::ensure_stream_on(nats, HELD, &config, node).await?;

    let new_subject = |subject: &str| format!("{}{subject}", PREFIXES[0]);
    for filter in watched {
        while EventStore::river(nats).move_batch(filter, new_subject).await? > 0 {}
    }
    Ok(())
}

/// The steps that every agent must be ready for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    AllowQueue,
    DeleteStream,
}

/// Returns whether the agent that has sent `report` is ready for `step`.
fn is_ready(report: &HealthReport, step: Step) -> bool {
    // An agent of release 0.1 does not report this.
    let Some(events) = &report.nimsforest_events else { return false };
    let is_settled = report.status != HealthStatus::Fail && report.gate.is_none();
    is_settled && (step == Step::AllowQueue || !events.uses_holding_stream)
}

/// The task that takes those steps on the active node.
pub struct HoldingStreamRetirement {
    pub context: NodeContext,
    pub forest_health: Arc<dyn ForestHealthSource>,
    pub cluster_records: ClusterRecordStore,
}

/// The answers of the other agents.
#[derive(Default)]
struct Survey {
    asked_at: Option<Instant>,
    ready_since: Option<(Step, Instant)>,
}

impl HoldingStreamRetirement {
    /// Runs for the lifetime of the agent.
    pub async fn run(self) {
        let mut client = CachedNatsClient::default();
        let mut survey = Survey::default();
        let mut status_updates = self.context.status_updates.clone();

        loop {
            // Only NimsForest's own server is sure not to divert an event back.
            let Ok(Some(target)) =
                status_updates.wait_for(|it| it.proxy_target.is_some()).await.map(|it| it.proxy_target)
            else {
                return;
            };
            let round = async {
                let nats = client.get_or_connect(target.address, None, QUICK_REQUEST_TIMEOUT).await?;
                self.run_round(&nats, &mut survey).await
            };
            let delay = round.await.unwrap_or_else(|err| {
                tracing::debug!("failed to retire {HELD}; retrying: {err:#}");
                POLL_INTERVAL
            });
            Poller::without_timeout(delay).pause().await;
        }
    }

    /// Returns the delay before the next round.
    async fn run_round(&self, nats: &NatsClient, survey: &mut Survey) -> anyhow::Result<Duration> {
        let share = self.context.observed.borrow().share.clone();
        if !share.queues_events()
            && let Some(dir) = &share.dir
            && self.are_all_ready(Step::AllowQueue, survey).await
        {
            self.cluster_records.update(dir, ClusterRecordFile::with_event_queue).await?;
            tracing::info!(
                "every agent can keep NimsForest's events; agents of release 0.1 are refused from now on"
            );
        }

        let held = match nats.stream_info(HELD).await {
            Err(err) if err.is(NatsApiErrorKind::StreamNotFound) => {
                return Ok(if share.queues_events() { IDLE_INTERVAL } else { SURVEY_INTERVAL });
            }
            result => result?,
        };
        // A user's own stream may have that name once this one is gone.
        let is_ours = held.config.subjects.iter().any(|subject| subject.starts_with(PREFIXES[0]));
        if !is_ours || held.config.metadata.get(RESTORING_KEY).is_some() {
            return Ok(IDLE_INTERVAL);
        }

        if held.state.messages > 0 {
            let moved = self.release_batch(nats).await?;
            return Ok(if moved > 0 { Duration::ZERO } else { POLL_INTERVAL });
        }
        if share.queues_events()
            && self.are_all_ready(Step::DeleteStream, survey).await
            && nats.stream_info(HELD).await?.state.messages == 0
        {
            streams::request(nats, &format!("STREAM.DELETE.{HELD}"), &Value::Null).await?;
            tracing::info!("deleted {HELD}, which nothing can reach any more");
        }
        Ok(POLL_INTERVAL)
    }

    /// Passes the oldest held events on, and returns their number.
    async fn release_batch(&self, nats: &NatsClient) -> NatsResult<usize> {
        let may_lose_events = {
            let observed = self.context.observed.borrow();
            let nimsforest = &observed.nimsforest;
            !observed.share.queues_events()
                && (nimsforest.queue.is_paused() || nimsforest.runs.is_partial_start())
        };
        if may_lose_events {
            return Ok(0);
        }

        for prefix in PREFIXES {
            let original = |subject: &str| subject.replacen(prefix, "", 1);
            let moved = EventStore { nats, stream: HELD }.move_batch(&format!("{prefix}>"), original).await?;
            if moved > 0 {
                return Ok(moved);
            }
        }
        Ok(0)
    }

    /// Returns whether all agents have been ready for `step` for some time, and no command has been changing the forest.
    async fn are_all_ready(&self, step: Step, survey: &mut Survey) -> bool {
        if survey.asked_at.is_some_and(|time| time.elapsed() < SURVEY_INTERVAL) {
            return false;
        }
        survey.asked_at = Some(Instant::now());

        let nodes = self.forest_health.query_all_nodes().await;
        let are_ready =
            nodes.values().all(|node| node.as_ref().is_some_and(|node| is_ready(&node.report, step)));
        let is_idle = {
            let share = &self.context.observed.borrow().share;
            let document = share.document.as_ref().map(AcceptedDocument::content);
            share.is_fresh(&self.context.settings)
                && document.is_some_and(|it| it.unfinished_operations().next().is_none())
        };

        let earlier = survey.ready_since.take().filter(|(earlier, _)| *earlier == step);
        if !(are_ready && is_idle) {
            return false;
        }
        let (_, since) = survey.ready_since.insert(earlier.unwrap_or((step, Instant::now())));
        since.elapsed() >= SETTLING_TIME
    }
}

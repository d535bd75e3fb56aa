//! Keeps each of NimsForest's events in `RIVER` until its work is finished.
//!
//! NimsForest acknowledges an event at once and queues the work in memory, so a crash would discard its whole backlog.
//! `RIVER` therefore stores events under another subject, which NimsForest's own consumers do not match.
//!
//! ```text
//!   river.X ──► stored as queued.river.X ──► a batch goes to its tree ──► finished or ignored ──► the history
//!                    ▲                                  │
//!                    └───── replayed ◄───── parked ◄────┘ the event has failed
//! ```
//!
//! The [`feeder`] runs one loop for each tree. All lasting state is in streams, so after any stop the next run begins
//! with the oldest event. [`conversion`] gives a stream of release 0.1 this form.

mod batch_log;
pub(crate) mod conversion;
pub(crate) mod exits;
mod fed_process;
pub(super) mod feeder;
pub(super) mod history;
pub(crate) mod holding;
mod lanes;
mod leaf;
pub(crate) mod logged_failures;
mod nim_relay;
pub(crate) mod operator;
pub(super) mod parked;
mod running_tree;
pub(super) mod store;
mod tree;
mod turns;
pub(crate) mod upkeep;

use std::time::Duration;

use forest_basics::wait::Poller;
use forest_core::nats::monitor::{DiscardPolicy, StreamConfig};
use forest_core::streams::RIVER;
use serde_json::json;

use crate::context::NodeContext;

/// The subjects on which events are published.
const EVENT_SUBJECTS: &str = "river.>";
/// Precedes the subject of an event that waits.
pub(super) const QUEUED_PREFIX: &str = "queued.";
/// Precedes the cause and the subject of a parked event.
pub(super) const PARKED_PREFIX: &str = "_FOREST_AGENT.parked.";
/// Precedes the subject of an event in the notice that it has been stored.
const NOTICE_PREFIX: &str = "_FOREST_AGENT.queued.";
/// The key of a stream's configuration that keeps events from NimsForest's consumers.
const TRANSFORM_KEY: &str = "subject_transform";
/// Number of events at which `RIVER` refuses further ones. Timed sources that no tree watches take 86,400 for each event a
/// second.
const MAX_EVENTS: i64 = 1_000_000;
const STREAM_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Records when `RIVER` has first responded through this node's server.
pub async fn await_stream(context: NodeContext) {
    let exists = async || match context.connect().await {
        Ok(nats) => nats.stream_info(RIVER).await.is_ok(),
        Err(_) => false,
    };
    Poller::without_timeout(STREAM_POLL_INTERVAL).until_true(exists).await;
    context.observed.borrow().nimsforest.queue.record_stream_seen();
}

/// Returns whether `RIVER` with this `config` keeps its events from NimsForest's consumers.
fn is_queue(config: &StreamConfig) -> bool {
    config.other.contains_key(TRANSFORM_KEY)
}

/// Returns whether `RIVER` with this `config` refuses events while it has `count` of them.
pub(super) fn is_full(config: &StreamConfig, count: u64) -> bool {
    u64::try_from(config.max_msgs).is_ok_and(|limit| limit > 0 && count >= limit)
}

/// Changes the configuration that NimsForest gives `RIVER` to that of a queue.
fn make_queue(config: &mut StreamConfig) {
    let queued = format!("{QUEUED_PREFIX}{EVENT_SUBJECTS}");
    let notices = format!("{NOTICE_PREFIX}{EVENT_SUBJECTS}");

    config.subjects = vec![EVENT_SUBJECTS.to_owned(), format!("{PARKED_PREFIX}>")];
    config.republish = Some(json!({"src": queued, "dest": notices, "headers_only": true}));
    config.other.insert(TRANSFORM_KEY.to_owned(), json!({"src": EVENT_SUBJECTS, "dest": queued}));
    config.discard = Some(DiscardPolicy::New);
    config.max_age = 0;
    config.max_msgs = config.max_msgs.max(MAX_EVENTS);
}

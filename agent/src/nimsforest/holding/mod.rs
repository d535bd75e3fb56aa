//! The holding stream `HELD`, which keeps messages away from NimsForest until it can process them.
//!
//! A starting NimsForest consumes and acknowledges the messages in `RIVER` before the components that handle them are
//! listening. This module keeps the backlog and the messages of NATS clients out of `RIVER` at that time. It cannot hold
//! back what NimsForest's own sources publish, such as its timers.
//!
//! ```text
//!   clients of a standby server ── subject mapping ──► held.new.river.> ──┐
//!                                                                         ├── relay, while NimsForest serves ──► RIVER
//!   RIVER ── between two runs of NimsForest ─────────► held.old.river.> ──┘
//! ```
//!
//! Clients of NimsForest's own server publish to `RIVER` directly, so the client proxy stays closed during a start. All
//! state is in the two streams, so another agent can continue at any point.

pub mod relay;
mod transfer;

use std::time::{Duration, Instant};

use forest_basics::wait::Poller;
use forest_jetstream::api::node_tag;
use forest_jetstream::client::NatsClient;
use forest_jetstream::error::NatsResult;
use forest_jetstream::hedge::hedge_request;
use forest_jetstream::mover::release_placement;
use serde_json::{Value, json};

use self::transfer::MessageTransfer;
use super::streams;
use crate::nimsforest::streams::request;

/// Time for which a failed step is retried before a start is postponed. It covers an election, and the delay with which
/// the meta leader learns the tags of a new server.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Number of messages that are moved out of `RIVER` at a time.
const SET_ASIDE_BATCH_SIZE: usize = 50;

/// Creates the missing streams, moves the messages that match `watched_subjects` from `RIVER` to `HELD`, and returns their
/// number. `nats` must be connected to the standby server of the node `node`, and NimsForest must not be running anywhere.
///
/// # Errors
/// Fails if a request fails. No message is lost, and the next call continues the work.
pub async fn set_backlog_aside(
    nats: &NatsClient,
    node: &str,
    watched_subjects: &[String],
) -> NatsResult<usize> {
    let tags = [node_tag(node)];
    // NimsForest would create its streams before the meta leader counts its server as online, which puts them on the
    // witness. It then fails to start while they are being moved.
    for (name, config) in streams::stream_configs(1) {
        Poller::new(RETRY_TIMEOUT, RETRY_INTERVAL)
            .until(|| ensure_stream(nats, name, &config, &tags))
            .await?;
    }

    set_aside_until(nats, watched_subjects, None).await
}

/// Deletes the observers of a NimsForest that is about to stop, and moves the messages that wait for them to `HELD`. Its
/// webhooks would otherwise wait while the next start moves all that has arrived during the drain. No further batch begins
/// after `limit`.
///
/// # Errors
/// Fails if a request fails. No message is lost, and [`set_backlog_aside`] continues the work.
pub(super) async fn set_backlog_aside_before_stop(nats: &NatsClient, limit: Duration) -> NatsResult<usize> {
    let deadline = Instant::now() + limit;
    let observers = streams::fetch_observers(nats).await?;
    let subjects: Vec<_> =
        observers.into_iter().filter_map(|observer| observer.config.filter_subject).collect();

    // An observer whose pause ended would deliver a message that has been copied.
    streams::delete_observers(nats).await?;
    set_aside_until(nats, &subjects, Some(deadline)).await
}

async fn set_aside_until(
    nats: &NatsClient,
    subjects: &[String],
    deadline: Option<Instant>,
) -> NatsResult<usize> {
    let mut total = 0;
    for filter in subjects {
        while deadline.is_none_or(|deadline| Instant::now() < deadline) {
            let move_batch = || MessageTransfer::SetAside.move_batch(nats, filter, SET_ASIDE_BATCH_SIZE);
            let moved = Poller::new(RETRY_TIMEOUT, RETRY_INTERVAL).until(move_batch).await?;
            total += moved;
            if moved < SET_ASIDE_BATCH_SIZE {
                break;
            }
        }
    }
    Ok(total)
}

/// Creates the stream `name` unless it exists. `placement_tags` must select the active node, so that a forest without a
/// leader lease can start NimsForest while its other node is down.
async fn ensure_stream(
    nats: &NatsClient,
    name: &str,
    config: &Value,
    placement_tags: &[String],
) -> NatsResult<()> {
    match hedge_request(|| streams::fetch_stream(nats, name)).await? {
        Some(stream) if !stream.has_placement => return Ok(()),
        Some(_) => {}
        None => {
            let mut placed = config.clone();
            placed["placement"] = json!({"tags": placement_tags});
            request(nats, &format!("STREAM.CREATE.{name}"), &placed).await?;
        }
    }
    // With the placement, the stream could not be scaled up.
    release_placement(nats, name).await
}

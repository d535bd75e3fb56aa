//! Plans how stream snapshots are restored into a forest: in which order, and with which changes to their
//! configurations. Pure, and independent of where the snapshots come from.
//!
//! A plain restore fails or duplicates messages in these cases, measured on nats-server 2.15.1:
//!
//! - A restored stream counts as a new one, so a stream that sources from it reads all of it again.
//! - A cluster refuses a placement that no server matches.
//! - A stream is refused if its `max_msg_size` is below that of an origin that exists.

use std::collections::{BTreeMap, BTreeSet};

use forest_core::nats_monitor::{StreamConfig, StreamOrigin, StreamPlacement};
use forest_core::streams::tags_match;
use serde_json::json;

use crate::snapshot::StreamBackupRecord;
use crate::snapshot::record::SourceProgress;

/// The forest into which snapshots are restored.
#[derive(Debug, Clone, Default)]
pub(crate) struct RestoreTarget {
    /// The name that a placement may demand.
    pub cluster_name: String,
    /// The tags of each server that can hold replicas.
    pub server_tags: Vec<Vec<String>>,
    /// Whether the servers treat a restored origin as a new stream.
    pub restarts_sourcing: bool,
    /// The `max_payload` of the servers, in bytes.
    pub max_payload_bytes: u64,
}

/// A way in which the restore of a stream differs from a plain one, or a consequence that the operator must know.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum RestoreAdjustment {
    /// A source gets `opt_start_seq`, which replaces its `opt_start_time`.
    StartSourceAt {
        /// The source's index in the configuration.
        index: usize,
        /// The name of its origin.
        origin: String,
        /// The origin's first sequence that has not been read.
        sequence: u64,
    },
    /// This placement is removed.
    RemovePlacement(StreamPlacement),
    /// `max_msg_size` is raised to that of an origin.
    RaiseMaxMsgSize {
        /// The name of the origin.
        origin: String,
        /// The old limit in bytes.
        from: i64,
        /// The new limit in bytes.
        to: i64,
    },
    /// The stream has a message of this many bytes, which is more than the servers' `max_payload`.
    ExceedsMaxPayload(u64),
    /// The server may read some messages of an origin a second time, and no setting prevents it.
    SourceMayRepeat {
        /// The name of the origin.
        origin: String,
        /// The origin's sequence of the first such message.
        first_seq: u64,
        /// The origin's sequence of the last one.
        last_seq: u64,
    },
}

impl RestoreAdjustment {
    /// Describes a lasting change to the stream's configuration. Returns `None` for any other adjustment.
    pub(crate) fn describe_config_change(&self) -> Option<String> {
        match self {
            Self::StartSourceAt { origin, sequence, .. } => Some(format!(
                "source {origin} now starts at opt_start_seq {sequence}, so that its messages are not copied twice"
            )),
            Self::RemovePlacement(placement) => {
                Some(format!("placement {} was removed, because no node matches it", json!(placement)))
            }
            Self::RaiseMaxMsgSize { origin, from, to } => Some(format!(
                "max_msg_size was raised from {from} to {to}, because it must not be below that of origin {origin}"
            )),
            Self::ExceedsMaxPayload(_) | Self::SourceMayRepeat { .. } => None,
        }
    }

    /// Describes a consequence that the operator may have to act on, if there is one.
    pub(crate) fn describe_warning(&self) -> Option<String> {
        match self {
            Self::ExceedsMaxPayload(message_bytes) => Some(format!(
                "its largest message has {message_bytes} bytes; clients can read it, but the forest's max_payload \
                 is too low to publish it"
            )),
            Self::SourceMayRepeat { origin, first_seq, last_seq } => Some(format!(
                "it may receive messages {first_seq} to {last_seq} of {origin} again, as after a restart of the old \
                 server, because it still holds an older message while newer ones were consumed"
            )),
            _ => None,
        }
    }
}

/// The planned restore of one stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StreamRestorePlan {
    /// The stream name.
    pub name: String,
    /// The differences from a plain restore.
    pub adjustments: Vec<RestoreAdjustment>,
}

/// Plans the restore of `streams`, which are keyed by name. The plans are in the order in which to restore the streams.
pub(crate) fn plan_restores(
    streams: &BTreeMap<String, StreamBackupRecord>,
    target: &RestoreTarget,
) -> Vec<StreamRestorePlan> {
    let mut max_msg_sizes: BTreeMap<&str, i64> = BTreeMap::new();
    let mut plans = Vec::new();
    for (name, stream) in order_origins_first(streams) {
        let config = &stream.config;
        let mut adjustments: Vec<_> = stream
            .sources
            .iter()
            .flat_map(|(index, progress)| plan_source(*index, &config.sources[*index], progress, target))
            .collect();
        let unsatisfiable =
            config.placement.clone().filter(|placement| !is_placement_satisfiable(placement, target));
        adjustments.extend(unsatisfiable.map(RestoreAdjustment::RemovePlacement));
        let mut limit = config.max_msg_size;
        if limit > 0 {
            let origin_limits = stream
                .local_origins()
                .filter_map(|origin| Some((*max_msg_sizes.get(origin.as_str())?, origin)));
            if let Some((to, origin)) = origin_limits.max().filter(|(size, _)| *size > limit) {
                adjustments.push(RestoreAdjustment::RaiseMaxMsgSize { origin, from: limit, to });
                limit = to;
            }
            max_msg_sizes.insert(name, limit);
        }
        if stream.largest_message_bytes > target.max_payload_bytes {
            adjustments.push(RestoreAdjustment::ExceedsMaxPayload(stream.largest_message_bytes));
        }
        plans.push(StreamRestorePlan { name: name.to_owned(), adjustments });
    }
    plans
}

/// Returns the configuration that a stream has after its restore.
pub(crate) fn final_config(original: &StreamConfig, adjustments: &[RestoreAdjustment]) -> StreamConfig {
    let mut config = original.clone();
    for adjustment in adjustments {
        match adjustment {
            RestoreAdjustment::StartSourceAt { index, sequence, .. } => {
                config.sources[*index].opt_start_time = None;
                config.sources[*index].opt_start_seq = Some(*sequence);
            }
            RestoreAdjustment::RemovePlacement(_) => config.placement = None,
            RestoreAdjustment::RaiseMaxMsgSize { to, .. } => config.max_msg_size = *to,
            _ => {}
        }
    }
    config
}

/// Sorts the streams so that each follows its origins, because a stream that finds no origin retries only after ten
/// seconds or more. Streams that source from each other are taken by name. Those at the same distance from their furthest
/// origin are adjacent, so that they can be handled together.
pub(crate) fn order_origins_first(
    streams: &BTreeMap<String, StreamBackupRecord>,
) -> Vec<(&str, &StreamBackupRecord)> {
    let mut visited = BTreeSet::new();
    let mut ordered = Vec::new();
    let mut distances: BTreeMap<&str, usize> = BTreeMap::new();
    // The flag records whether the stream's origins have already been put on the stack.
    let mut stack: Vec<(&str, bool)> = streams.keys().rev().map(|name| (name.as_str(), false)).collect();
    while let Some((name, is_expanded)) = stack.pop() {
        let Some(stream) = streams.get(name) else { continue };
        if is_expanded {
            let furthest =
                stream.local_origins().filter_map(|origin| distances.get(origin.as_str()).copied()).max();
            distances.insert(name, furthest.map_or(0, |distance| distance + 1));
            ordered.push((name, stream));
        } else if visited.insert(name) {
            stack.push((name, true));
            let origins = stream.local_origins().filter_map(|origin| streams.get_key_value(&origin));
            stack.extend(origins.map(|(origin, _)| (origin.as_str(), false)));
        }
    }
    ordered.sort_by_key(|(name, _)| distances[name]);
    ordered
}

fn is_placement_satisfiable(placement: &StreamPlacement, target: &RestoreTarget) -> bool {
    let cluster = placement.cluster.as_str();
    (cluster.is_empty() || cluster == target.cluster_name)
        && target.server_tags.iter().any(|tags| tags_match(&placement.tags, tags))
}

fn plan_source(
    index: usize,
    source: &StreamOrigin,
    progress: &SourceProgress,
    target: &RestoreTarget,
) -> Vec<RestoreAdjustment> {
    let origin = source.name.clone();
    let configured_start = source.opt_start_seq.unwrap_or_default();
    let last_sourced = progress.recorded_seq.or(progress.newest_message.map(|message| message.origin_seq));
    let Some(last_seq) = last_sourced.map(|seq| seq.min(progress.origin_last_seq)) else {
        return Vec::new();
    };
    let next_seq = last_seq.saturating_add(1);
    let mut adjustments = Vec::new();
    // An older server finds the position by itself. Setting `opt_start_seq` needlessly would make it refill an emptied
    // work queue at each restart.
    if target.restarts_sourcing && next_seq > configured_start.max(1) {
        adjustments.push(RestoreAdjustment::StartSourceAt {
            index,
            origin: origin.clone(),
            sequence: next_seq,
        });
    }
    if let Some(message) = progress.newest_message
        && !message.identifies_origin
        && message.precedes_consumed_messages
        && last_seq > message.origin_seq
    {
        let first_seq = message.origin_seq + 1;
        adjustments.push(RestoreAdjustment::SourceMayRepeat { origin, first_seq, last_seq });
    }
    adjustments
}

#[cfg(test)]
mod tests;

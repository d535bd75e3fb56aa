//! Plans how stream snapshots are restored into a forest: in which order, and with which changes to their
//! configurations. Pure, and independent of where the snapshots come from.
//!
//! A plain restore fails or duplicates messages in these cases, measured on nats-server 2.15.1:
//!
//! - A restored stream counts as a new one, so a stream that sources from it reads all of it again.
//! - A restore refuses a stored message above the server's `max_payload` or the stream's `max_msg_size`. Both limits
//!   apply only to publishing afterwards, so they are lifted for the restore alone.
//! - A cluster refuses a placement that no server matches. A standalone server ignores placement.
//! - A stream is refused if its `max_msg_size` is below that of an origin that exists.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::nats::jetstream::node_tag;

/// The default `max_payload` of nats-server, in bytes.
pub const DEFAULT_MAX_PAYLOAD_BYTES: u64 = 1 << 20;

/// The forest into which snapshots are restored.
#[derive(Debug, Clone, Default)]
pub struct RestoreTarget {
    pub cluster_name: String,
    pub node_names: Vec<String>,
    /// Whether the servers treat a restored origin as a new stream.
    pub restarts_sourcing: bool,
    /// The `max_payload` of the servers, in bytes.
    pub max_payload_bytes: u64,
    /// The server tags that every node has.
    pub common_tags: Vec<String>,
}

/// What is known about a stream's snapshot.
#[derive(Debug, Clone, Default)]
pub struct StreamSnapshotFacts {
    /// The stream configuration, as the JetStream API reports it.
    pub config: Value,
    /// Size of the largest message with its headers, in bytes. It may be 0 if no message can exceed a limit.
    pub largest_message_bytes: u64,
    /// The progress of each source whose origin is restored too, by its index in the configuration's `sources`.
    pub sources: BTreeMap<usize, SourceProgress>,
}

/// The evidence of how far a stream has read one of its sources. All sequence numbers are those of the origin.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceProgress {
    /// The last sourced sequence according to the store's own record, which servers before 2.15 do not keep, or
    /// according to a running server.
    pub recorded_seq: Option<u64>,
    /// The newest message from this source that the stream still holds.
    pub newest_message: Option<SourcedMessage>,
    /// The first sequence that is newer than the stream's last message. Set only if messages were removed from the
    /// stream, in which case the server itself falls back to this position.
    pub first_newer_seq: Option<u64>,
    pub origin_last_seq: u64,
}

/// A stored message that came from a source, according to its `Nats-Stream-Source` header.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourcedMessage {
    pub origin_seq: u64,
    /// Whether the header identifies the origin's incarnation, as it does since 2.15. If it does not, the server
    /// resumes after this message and ignores `opt_start_seq`.
    pub identifies_origin: bool,
    /// Whether consumers have removed later messages from the stream.
    pub precedes_consumed_messages: bool,
}

/// A way in which the restore of a stream differs from a plain one, or a consequence that the operator must know.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum RestoreAdjustment {
    /// The source at `index` gets `opt_start_seq`, which replaces its `opt_start_time`. The change is lasting.
    StartSourceAt { index: usize, origin: String, sequence: u64 },
    /// The placement is removed. The change is lasting.
    RemovePlacement { placement: Value },
    /// `max_msg_size` is raised to that of an origin. The change is lasting.
    RaiseMaxMsgSize { origin: String, from: u64, to: u64 },
    /// `max_msg_size` is lifted during the restore.
    LiftMaxMsgSize,
    /// The stream is restored on a server whose `max_payload` is at least `message_bytes` during the restore.
    LiftMaxPayload { message_bytes: u64 },
    /// The server may read these sequences of the origin a second time, and no setting prevents it.
    SourceMayRepeat { origin: String, first_seq: u64, last_seq: u64 },
}

impl RestoreAdjustment {
    /// Describes a lasting change to the stream's configuration. Returns `None` for any other adjustment.
    pub fn describe_config_change(&self) -> Option<String> {
        match self {
            Self::StartSourceAt { origin, sequence, .. } => Some(format!(
                "source {origin} now starts at opt_start_seq {sequence}, so that its messages are not copied twice"
            )),
            Self::RemovePlacement { placement } => {
                Some(format!("placement {placement} was removed, because no node matches it"))
            }
            Self::RaiseMaxMsgSize { origin, from, to } => Some(format!(
                "max_msg_size was raised from {from} to {to}, because it must not be below that of origin {origin}"
            )),
            Self::LiftMaxMsgSize | Self::LiftMaxPayload { .. } | Self::SourceMayRepeat { .. } => None,
        }
    }

    /// Describes a consequence that the operator may have to act on, if there is one.
    pub fn describe_warning(&self) -> Option<String> {
        match self {
            Self::LiftMaxPayload { message_bytes } => Some(format!(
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

    /// Returns the origin without which this adjustment does not apply.
    pub fn origin(&self) -> Option<&str> {
        match self {
            Self::StartSourceAt { origin, .. } | Self::SourceMayRepeat { origin, .. } => Some(origin),
            _ => None,
        }
    }
}

/// The planned restore of one stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamRestorePlan {
    pub name: String,
    pub adjustments: Vec<RestoreAdjustment>,
}

/// Plans the restore of `streams`, which are keyed by name. The plans are in the order in which to restore the streams.
pub fn plan_restores(
    streams: &BTreeMap<String, StreamSnapshotFacts>,
    target: &RestoreTarget,
) -> Vec<StreamRestorePlan> {
    let mut max_msg_sizes: BTreeMap<&str, u64> = BTreeMap::new();
    let mut plans = Vec::new();
    for (name, stream) in order_origins_first(streams) {
        let config = &stream.config;
        let mut adjustments: Vec<_> = stream
            .sources
            .iter()
            .flat_map(|(index, progress)| plan_source(*index, &config["sources"][*index], progress, target))
            .collect();
        if !is_placement_satisfiable(&config["placement"], target) {
            adjustments.push(RestoreAdjustment::RemovePlacement { placement: config["placement"].clone() });
        }
        if let Some(mut limit) = max_msg_size(config) {
            let origin_limits =
                origin_names(config).filter_map(|origin| Some((*max_msg_sizes.get(origin)?, origin)));
            if let Some((to, origin)) = origin_limits.max().filter(|(size, _)| *size > limit) {
                adjustments.push(RestoreAdjustment::RaiseMaxMsgSize {
                    origin: origin.to_owned(),
                    from: limit,
                    to,
                });
                limit = to;
            }
            max_msg_sizes.insert(name, limit);
            if stream.largest_message_bytes > limit {
                adjustments.push(RestoreAdjustment::LiftMaxMsgSize);
            }
        }
        if stream.largest_message_bytes > target.max_payload_bytes {
            adjustments
                .push(RestoreAdjustment::LiftMaxPayload { message_bytes: stream.largest_message_bytes });
        }
        plans.push(StreamRestorePlan { name: name.to_owned(), adjustments });
    }
    plans
}

/// Returns the configuration that a stream has after its restore.
pub fn final_config(original: &Value, adjustments: &[RestoreAdjustment]) -> Value {
    let mut config = original.clone();
    for adjustment in adjustments {
        match adjustment {
            RestoreAdjustment::StartSourceAt { index, sequence, .. } => {
                if let Some(Value::Object(source)) = config.pointer_mut(&format!("/sources/{index}")) {
                    source.remove("opt_start_time");
                    source.insert("opt_start_seq".to_owned(), json!(sequence));
                }
            }
            RestoreAdjustment::RemovePlacement { .. } => {
                if let Value::Object(fields) = &mut config {
                    fields.remove("placement");
                }
            }
            RestoreAdjustment::RaiseMaxMsgSize { to, .. } => config["max_msg_size"] = json!(to),
            _ => {}
        }
    }
    config
}

/// Returns the configuration for a stream's restore request. If it differs from [`final_config`], the stream must be
/// updated afterwards. `node` is the server whose `max_payload` has been raised.
pub fn request_config(original: &Value, adjustments: &[RestoreAdjustment], node: &str) -> Value {
    let mut config = final_config(original, adjustments);
    for adjustment in adjustments {
        match adjustment {
            RestoreAdjustment::LiftMaxMsgSize => config["max_msg_size"] = json!(-1),
            RestoreAdjustment::LiftMaxPayload { .. } => {
                config["placement"] = json!({"tags": [node_tag(node)]});
            }
            _ => {}
        }
    }
    config
}

/// Returns the stream's `live` configuration with the `intended` value of each setting that still has the value that
/// was `requested` for the restore. Returns `None` if that changes nothing.
pub fn reinstate_lifted_settings(live: &Value, requested: &Value, intended: &Value) -> Option<Value> {
    let mut config = live.clone();
    for key in ["max_msg_size", "placement"] {
        if live[key] == requested[key] && live[key] != intended[key] {
            config[key] = intended[key].clone();
        }
    }
    (config != *live).then_some(config)
}

/// Returns the size in bytes above which a stored message of a stream with `config` needs an adjustment.
pub fn message_size_limit(config: &Value) -> u64 {
    max_msg_size(config).unwrap_or(u64::MAX).min(DEFAULT_MAX_PAYLOAD_BYTES)
}

/// Returns the streams of the same account that a stream with `config` mirrors or sources from.
pub fn origin_names(config: &Value) -> impl Iterator<Item = &str> {
    let sources = config["sources"].as_array().into_iter().flatten();
    sources.chain([&config["mirror"]]).filter_map(local_origin_name)
}

/// Returns the stream that a source or mirror reads, unless it is in another account or domain.
pub fn local_origin_name(source: &Value) -> Option<&str> {
    source["name"].as_str().filter(|_| source["external"].is_null())
}

fn max_msg_size(config: &Value) -> Option<u64> {
    config["max_msg_size"].as_u64().filter(|size| *size > 0)
}

/// Sorts the streams so that each follows its origins, because a stream that finds no origin retries only after ten
/// seconds or more. Streams that source from each other are taken by name.
pub fn order_origins_first(
    streams: &BTreeMap<String, StreamSnapshotFacts>,
) -> Vec<(&str, &StreamSnapshotFacts)> {
    let mut visited = BTreeSet::new();
    let mut ordered = Vec::new();
    // The flag records whether the stream's origins have already been put on the stack.
    let mut stack: Vec<(&str, bool)> = streams.keys().rev().map(|name| (name.as_str(), false)).collect();
    while let Some((name, is_expanded)) = stack.pop() {
        let Some(stream) = streams.get(name) else { continue };
        if is_expanded {
            ordered.push((name, stream));
        } else if visited.insert(name) {
            stack.push((name, true));
            stack.extend(origin_names(&stream.config).map(|origin| (origin, false)));
        }
    }
    ordered
}

fn is_placement_satisfiable(placement: &Value, target: &RestoreTarget) -> bool {
    let cluster = placement["cluster"].as_str().unwrap_or_default();
    let mut tags: Vec<&str> =
        placement["tags"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
    tags.retain(|tag| !target.common_tags.iter().any(|common| common.eq_ignore_ascii_case(tag)));
    let has_all_tags = |node: &String| tags.iter().all(|tag| tag.eq_ignore_ascii_case(&node_tag(node)));
    (cluster.is_empty() || cluster == target.cluster_name)
        && (tags.is_empty() || target.node_names.iter().any(has_all_tags))
}

fn plan_source(
    index: usize,
    source: &Value,
    progress: &SourceProgress,
    target: &RestoreTarget,
) -> Vec<RestoreAdjustment> {
    let origin = source["name"].as_str().unwrap_or_default().to_owned();
    let configured_start = source["opt_start_seq"].as_u64().unwrap_or_default();
    let last_sourced = progress.recorded_seq.or(progress.newest_message.map(|message| message.origin_seq));
    let next_seq = last_sourced.map(|seq| seq.saturating_add(1)).or(progress.first_newer_seq);
    let Some(next_seq) = next_seq.map(|seq| seq.min(progress.origin_last_seq.saturating_add(1))) else {
        return Vec::new();
    };
    let mut adjustments = Vec::new();
    // An older server finds the position by itself, unless `opt_start_seq` overrides it. Setting that needlessly would
    // make it refill an emptied work queue at each restart.
    let needs_start = target.restarts_sourcing || (configured_start > 0 && last_sourced.is_none());
    if needs_start && next_seq > configured_start.max(1) {
        adjustments.push(RestoreAdjustment::StartSourceAt {
            index,
            origin: origin.clone(),
            sequence: next_seq,
        });
    }
    if let Some(message) = progress.newest_message
        && !message.identifies_origin
        && message.precedes_consumed_messages
    {
        let last_seq = next_seq.max(progress.first_newer_seq.unwrap_or_default()).saturating_sub(1);
        if last_seq > message.origin_seq {
            let first_seq = message.origin_seq + 1;
            adjustments.push(RestoreAdjustment::SourceMayRepeat { origin, first_seq, last_seq });
        }
    }
    adjustments
}

#[cfg(test)]
mod tests;

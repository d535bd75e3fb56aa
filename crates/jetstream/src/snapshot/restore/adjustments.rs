//! Plans how stream snapshots are restored into a forest: in which order, and with which changes to their
//! configurations. Pure, and independent of where the snapshots come from.
//!
//! A plain restore fails or duplicates messages in these cases, measured on nats-server 2.15.1:
//!
//! - A restored stream counts as a new one, so a stream that sources from it reads all of it again.
//! - A cluster refuses a placement that no server matches.
//! - A stream is refused if its `max_msg_size` is below that of an origin that exists.

use std::collections::BTreeMap;

use forest_core::nats::monitor::{StreamConfig, StreamPlacement};
use forest_core::streams::tags_match;
use serde_json::json;

use crate::snapshot::StreamBackupRecord;
use crate::snapshot::origin_order::order_origins_first;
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

/// The planned restore of one stream.
#[derive(Debug, Default)]
pub(crate) struct StreamRestorePlan {
    /// The stream name.
    pub name: String,
    /// The configuration that the stream has after its restore.
    pub config: StreamConfig,
    /// Describes each lasting change to the configuration.
    pub config_changes: Vec<String>,
    /// Describes each consequence that the operator may have to act on.
    pub warnings: Vec<String>,
}

/// Plans the restore of `streams`, which are keyed by name. The plans are in the order in which to restore the streams.
pub(crate) fn plan_restores(
    streams: &BTreeMap<String, StreamBackupRecord>,
    target: &RestoreTarget,
) -> Vec<StreamRestorePlan> {
    let mut max_msg_sizes: BTreeMap<&str, i64> = BTreeMap::new();
    let mut plans = Vec::new();
    for (name, stream) in order_origins_first(streams) {
        let mut plan =
            StreamRestorePlan { name: name.to_owned(), config: stream.config.clone(), ..Default::default() };
        for (index, progress) in &stream.sources {
            plan_source(&mut plan, *index, progress, target);
        }

        let unsatisfiable =
            plan.config.placement.take_if(|placement| !is_placement_satisfiable(placement, target));
        if let Some(placement) = unsatisfiable {
            let change = format!("placement {} was removed, because no node matches it", json!(placement));
            plan.config_changes.push(change);
        }

        let limit = plan.config.max_msg_size;
        if limit > 0 {
            let origin_limits = stream
                .local_origins()
                .filter_map(|origin| Some((*max_msg_sizes.get(origin.as_str())?, origin)));
            if let Some((to, origin)) = origin_limits.max().filter(|(size, _)| *size > limit) {
                plan.config.max_msg_size = to;
                plan.config_changes.push(format!(
                    "max_msg_size was raised from {limit} to {to}, because it must not be below that of origin {origin}"
                ));
            }
            max_msg_sizes.insert(name, plan.config.max_msg_size);
        }

        if stream.largest_message_bytes > target.max_payload_bytes {
            plan.warnings.push(format!(
                "its largest message has {} bytes; clients can read it, but the forest's max_payload is too low \
                 to publish it",
                stream.largest_message_bytes
            ));
        }
        plans.push(plan);
    }

    plans
}

fn is_placement_satisfiable(placement: &StreamPlacement, target: &RestoreTarget) -> bool {
    let cluster = placement.cluster.as_str();
    (cluster.is_empty() || cluster == target.cluster_name)
        && target.server_tags.iter().any(|tags| tags_match(&placement.tags, tags))
}

/// Makes the source at `index` resume where it stopped, and warns if no setting can keep it from repeating messages.
fn plan_source(
    plan: &mut StreamRestorePlan,
    index: usize,
    progress: &SourceProgress,
    target: &RestoreTarget,
) {
    let source = &mut plan.config.sources[index];
    let origin = &source.name;
    let configured_start = source.opt_start_seq.unwrap_or_default();
    let last_sourced = progress.recorded_seq.or(progress.newest_message.map(|message| message.origin_seq));
    let Some(last_seq) = last_sourced.map(|seq| seq.min(progress.origin_last_seq)) else { return };
    let next_seq = last_seq.saturating_add(1);

    // An older server finds the position by itself. Setting `opt_start_seq` needlessly would make it refill an emptied
    // work queue at each restart.
    if target.restarts_sourcing && next_seq > configured_start.max(1) {
        source.opt_start_time = None;
        source.opt_start_seq = Some(next_seq);
        plan.config_changes.push(format!(
            "source {origin} now starts at opt_start_seq {next_seq}, so that its messages are not copied twice"
        ));
    }

    if let Some(message) = progress.newest_message
        && !message.identifies_origin
        && message.precedes_consumed_messages
        && last_seq > message.origin_seq
    {
        let first_seq = message.origin_seq + 1;
        plan.warnings.push(format!(
            "it may receive messages {first_seq} to {last_seq} of {origin} again, as after a restart of the old \
             server, because it still holds an older message while newer ones were consumed"
        ));
    }
}

#[cfg(test)]
mod tests;

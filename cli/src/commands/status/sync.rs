//! The line of `status` that shows when the running servers sync messages to disk. Pure.

use std::collections::BTreeMap;

use forest_core::health::NimsforestRole;
use forest_core::nats::jetstream_config::{JetStreamSection, JetStreamSyncPolicy};

use crate::sanitize;
use crate::transport::probe::NodeProbeResult;
use crate::ui::Text;

/// Returns the line for the probed nodes, or `None` if none of them reports its sync policy. Unless the output
/// `is_verbose`, it also leaves out a policy that is at least as safe as the default.
pub(super) fn summary(probes: &[NodeProbeResult], is_verbose: bool) -> Option<Text> {
    let policies = probes.iter().filter_map(|probe| {
        let sync = probe.report()?.jetstream.as_ref()?.sync.as_deref()?;
        Some((probe.target.node.as_str(), sync))
    });
    let runs_nimsforest = probes.iter().any(|probe| probe.role() != NimsforestRole::None);
    let is_default = |policy: &str| match policy.parse() {
        Ok(JetStreamSyncPolicy::Always) => true,
        Ok(JetStreamSyncPolicy::Interval(interval)) => {
            runs_nimsforest && interval <= JetStreamSection::default().embedded_sync_interval()
        }
        Err(_) => false,
    };
    if !is_verbose && policies.clone().all(|(_, policy)| is_default(policy)) {
        return None;
    }
    describe(policies, runs_nimsforest).map(|policies| Text::labelled("sync: ", policies))
}

/// Describes the (node, policy) pairs. The nodes are named only if their policies differ.
fn describe<'a>(policies: impl Iterator<Item = (&'a str, &'a str)>, runs_nimsforest: bool) -> Option<String> {
    let mut nodes_by_policy: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (node, policy) in policies {
        nodes_by_policy.entry(policy).or_default().push(node);
    }
    let groups: Vec<String> = match nodes_by_policy.len() {
        0 => return None,
        1 => nodes_by_policy.keys().map(|policy| (*policy).to_owned()).collect(),
        _ => nodes_by_policy
            .iter()
            .map(|(policy, nodes)| format!("{policy} on {}", nodes.join(", ")))
            .collect(),
    };

    let meaning = if nodes_by_policy.keys().all(|policy| policy.parse() == Ok(JetStreamSyncPolicy::Always)) {
        "messages in file streams are on disk when they are acknowledged"
    } else if runs_nimsforest {
        "a power failure can lose what only NimsForest's own server has stored since its last sync"
    } else {
        "a power failure can lose acknowledged messages"
    };
    Some(format!("{} ({meaning})", sanitize::line(&groups.join("; "))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sync_line_names_nodes_only_if_they_differ_and_promises_durability_only_if_all_sync_always() {
        let line = |policies: &[(&str, &str)], nimsforest| describe(policies.iter().copied(), nimsforest);
        assert_eq!(line(&[], false), None);
        assert_eq!(
            line(&[("a", "always"), ("b", "always")], false).unwrap(),
            "always (messages in file streams are on disk when they are acknowledged)"
        );
        assert_eq!(
            line(&[("a", "always"), ("b", "2m"), ("c", "always")], false).unwrap(),
            "2m on b; always on a, c (a power failure can lose acknowledged messages)"
        );
        assert!(line(&[("a", "1s"), ("b", "always")], true).unwrap().contains("NimsForest's own server"));
        assert!(!line(&[("b", "always")], true).unwrap().contains("can lose"));
    }
}

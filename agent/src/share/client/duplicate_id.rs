//! Detects an unreachable agent with the same node id. Pure.
//!
//! This agent overwrites an entry whose address does not respond. If that address reappears in the entry, its agent is
//! alive, perhaps behind a firewall. Without this check, the two agents would overwrite each other's entry forever.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Time for which another agent that rewrote this node's registry entry is considered alive. After that the entry is
/// overwritten again.
const OVERWRITTEN_ADDRESS_TTL: Duration = Duration::from_secs(600);

/// Detects another machine with this node's id. Holds the addresses that this process has overwritten in its registry
/// entry, each with the time.
#[derive(Debug, Default)]
pub(crate) struct DuplicateNodeIdDetector(BTreeMap<String, Instant>);

impl DuplicateNodeIdDetector {
    /// Records that the unresponsive `addresses` in this node's registry entry were replaced with `own_address`.
    pub(crate) fn record_overwritten(&mut self, addresses: Vec<String>, own_address: &str, now: Instant) {
        self.0.retain(|_, overwritten_at| {
            now.saturating_duration_since(*overwritten_at) < OVERWRITTEN_ADDRESS_TTL
        });
        self.0.extend(addresses.into_iter().map(|address| (address, now)));
        // This node may have had its current address before, so that address must not count as another agent's.
        self.0.remove(own_address);
    }

    /// Records that the agent at `address`, which may share this node's id, has responded. From now on, a failed probe
    /// is enough to consider it dead.
    pub(crate) fn record_response(&mut self, address: &str) {
        self.0.remove(address);
    }

    /// Returns whether `address` was recently overwritten in this node's registry entry, so that its reappearance there
    /// proves that its agent is alive.
    pub(crate) fn was_recently_overwritten(&self, address: &str, now: Instant) -> bool {
        self.0.get(address).is_some_and(|overwritten_at| {
            now.saturating_duration_since(*overwritten_at) < OVERWRITTEN_ADDRESS_TTL
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicate_node_id_detector_remembers_an_overwritten_address_until_timeout_or_reply() {
        let mut detector = DuplicateNodeIdDetector::default();
        let start = Instant::now();
        assert!(!detector.was_recently_overwritten("b", start));
        detector.record_overwritten(vec!["b".to_owned()], "a", start);
        assert!(
            detector.was_recently_overwritten("b", start + OVERWRITTEN_ADDRESS_TTL / 2)
                && !detector.was_recently_overwritten("b", start + OVERWRITTEN_ADDRESS_TTL)
        );
        detector.record_response("b");
        assert!(!detector.was_recently_overwritten("b", start));
        // A node that returns to its previous address is not a duplicate of itself.
        detector.record_overwritten(vec!["a".to_owned()], "b", start);
        assert!(
            !detector.was_recently_overwritten("b", start) && detector.was_recently_overwritten("a", start)
        );
    }
}

//! Tracks join slots and detects expired ones. A join slot allows a node with an empty store to join the meta group.
//! This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Time after which an unreachable node loses its join slot (its turn to join the cluster).
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum lifetime of a join slot (a node's turn to join the cluster). A node that runs but never joins, or whose
/// agent died before releasing the slot, must not block all others. A join takes seconds, or longer on a busy host.
const JOIN_SLOT_TTL: Duration = Duration::from_secs(300);

/// The join slots (turns to join the cluster) that this node has observed, by node name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClusterJoinSlotTracker(Arc<BTreeMap<String, ClusterJoinSlotTimes>>);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ClusterJoinSlotTimes {
    first_observed: Instant,
    unreachable_since: Option<Instant>,
}

impl ClusterJoinSlotTracker {
    /// Returns the updated tracker, given the nodes that hold a join slot (a turn to join the cluster) at `now` and
    /// whether each is reachable.
    #[must_use]
    pub fn updated(&self, holders: impl Iterator<Item = (String, bool)>, now: Instant) -> Self {
        let track = |(node, is_reachable): (String, bool)| {
            let previous = self.0.get(&node);
            let first_observed = previous.map_or(now, |slot| slot.first_observed);
            let unreachable_since = if is_reachable {
                None
            } else {
                Some(previous.and_then(|slot| slot.unreachable_since).unwrap_or(now))
            };
            (node, ClusterJoinSlotTimes { first_observed, unreachable_since })
        };
        Self(Arc::new(holders.map(track).collect()))
    }

    /// Returns the nodes whose join slots (turns to join the cluster) have expired and may be taken by others.
    #[must_use]
    pub fn expired(&self, now: Instant) -> BTreeSet<String> {
        let has_elapsed = |since: Instant, limit| now.saturating_duration_since(since) >= limit;
        let is_expired = |slot: &ClusterJoinSlotTimes| {
            slot.unreachable_since.is_some_and(|since| has_elapsed(since, UNREACHABLE_TIMEOUT))
                || has_elapsed(slot.first_observed, JOIN_SLOT_TTL)
        };
        self.0.iter().filter(|(_, slot)| is_expired(slot)).map(|(node, _)| node.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn update(
        previous: &ClusterJoinSlotTracker,
        holders: &[(&str, bool)],
        now: Instant,
    ) -> ClusterJoinSlotTracker {
        previous.updated(holders.iter().map(|(node, is_reachable)| ((*node).to_owned(), *is_reachable)), now)
    }

    #[test]
    fn permission_to_join_the_meta_group_expires_if_the_node_is_unreachable_or_takes_too_long() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let is_expired = |slots: &ClusterJoinSlotTracker, seconds| slots.expired(at(seconds)).contains("n2");
        let slots = update(&ClusterJoinSlotTracker::default(), &[("n2", false)], start);
        let unreachable = update(&slots, &[("n2", false)], at(29));
        assert!(!is_expired(&unreachable, 29) && is_expired(&unreachable, 30));
        let recovered = update(&unreachable, &[("n2", true)], at(29));
        assert!(!is_expired(&recovered, 299) && is_expired(&recovered, 300));
        let unreachable_again = update(&recovered, &[("n2", false)], at(100));
        assert!(!is_expired(&unreachable_again, 129) && is_expired(&unreachable_again, 130));
        let two_holders = update(&recovered, &[("n2", true), ("n3", true)], at(290));
        assert_eq!(two_holders.expired(at(310)), ["n2".to_owned()].into());
        assert_eq!(update(&two_holders, &[], at(311)), ClusterJoinSlotTracker::default());
    }
}

//! Tracks join slots and detects expired ones. A join slot allows a node with an empty store to join the meta group.
//! This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// Time after which an unreachable node loses its join slot.
const OUT_OF_REACH: Duration = Duration::from_secs(30);

/// Maximum lifetime of a join slot. A node that runs but never joins, or whose agent died before releasing the slot,
/// must not block all others. A join takes seconds, or longer on a busy host.
const LONGEST: Duration = Duration::from_secs(300);

/// The join slots that this node has observed, by node name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Turns(BTreeMap<String, Watched>);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Watched {
    since: Instant,
    lost: Option<Instant>,
}

impl Turns {
    /// Returns the updated state, given the slot holders at `now` and whether each is reachable.
    #[must_use]
    pub fn seen(&self, joining: impl Iterator<Item = (String, bool)>, now: Instant) -> Self {
        let watched = |(node, is_reached): (String, bool)| {
            let before = self.0.get(&node);
            let since = before.map_or(now, |turn| turn.since);
            let lost = before.and_then(|turn| turn.lost).unwrap_or(now);
            (node, Watched { since, lost: (!is_reached).then_some(lost) })
        };
        Self(joining.map(watched).collect())
    }

    /// Returns the nodes whose slots have expired and may be taken by others.
    #[must_use]
    pub fn stale(&self, now: Instant) -> BTreeSet<String> {
        let for_so_long = |since: Instant, limit| now.saturating_duration_since(since) >= limit;
        let is_stale = |turn: &Watched| {
            turn.lost.is_some_and(|since| for_so_long(since, OUT_OF_REACH))
                || for_so_long(turn.since, LONGEST)
        };
        self.0.iter().filter(|(_, turn)| is_stale(turn)).map(|(node, _)| node.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seen(before: &Turns, joining: &[(&str, bool)], now: Instant) -> Turns {
        before.seen(joining.iter().map(|(node, reached)| ((*node).to_owned(), *reached)), now)
    }

    #[test]
    fn join_slot_expires_when_its_node_is_unreachable_or_holds_it_too_long() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let is_stale = |turns: &Turns, seconds| turns.stale(at(seconds)).contains("n2");
        let turns = seen(&Turns::default(), &[("n2", false)], start);
        let lost = seen(&turns, &[("n2", false)], at(29));
        assert!(!is_stale(&lost, 29) && is_stale(&lost, 30));
        let back = seen(&lost, &[("n2", true)], at(29));
        assert!(!is_stale(&back, 299) && is_stale(&back, 300));
        let gone = seen(&back, &[("n2", false)], at(100));
        assert!(!is_stale(&gone, 129) && is_stale(&gone, 130));
        let beside = seen(&back, &[("n2", true), ("n3", true)], at(290));
        assert_eq!(beside.stale(at(310)), ["n2".to_owned()].into());
        assert_eq!(seen(&beside, &[], at(311)), Turns::default());
    }
}

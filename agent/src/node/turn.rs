//! Whose turn it is to join the group on an empty store, as this node has watched it, and who has had it long enough.
//! Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// A node that cannot be reached for so long loses its turn.
const OUT_OF_REACH: Duration = Duration::from_secs(30);

/// So long one node has its turn at the most: one that runs and never joins, or whose agent died with its turn not
/// ended, must not keep all others out. A join takes seconds, or longer on a busy host.
const LONGEST: Duration = Duration::from_secs(300);

/// The turns that are watched.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Turns(BTreeMap<String, Watched>);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Watched {
    since: Instant,
    lost: Option<Instant>,
}

impl Turns {
    /// What these come to when at `now` it is the turn of `joining`, each of which is reached or not.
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

    /// From whom others may take it.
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
    fn one_goes_stale_out_of_reach_or_in_the_end_and_each_begins_anew() {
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

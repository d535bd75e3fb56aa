//! When the prober looks next: soon while something is under way that somebody waits for, and ever more seldom while that
//! does not get on. Pure.

use std::collections::BTreeSet;
use std::time::Duration;

use forest_core::secrets::Record;

use crate::node::{Observation, Seen};

/// The shortest pause between two looks.
pub(super) const EAGER: Duration = Duration::from_millis(50);
/// After so many eager looks in a row the pause is twice as long.
const EAGER_LOOKS: u32 = 20;
/// A look that took longer has waited for somebody, and tells nothing of how busy this machine is.
const BUSY: Duration = Duration::from_millis(100);

/// What servers are about to follow: where it changes, they are looked at at once.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Agenda {
    record: Option<Record>,
    nodes: BTreeSet<String>,
    servers: [Option<u32>; 2],
}

impl Agenda {
    pub(super) fn of(seen: &Seen) -> Self {
        let servers = [seen.engine.pid, seen.witness.pid];
        Self { record: seen.record().cloned(), nodes: seen.followed().names(), servers }
    }

    /// Does anybody come or go? A node without an engine has no part in that yet, and would only fill its peers' logs by knocking.
    pub(super) fn is_under_way(&self, observation: &Observation) -> bool {
        let Some(record) = self.record.as_ref().filter(|_| observation.engine.is_some()) else {
            return false;
        };
        let is_joined = record.joining.is_empty() && observation.peers.iter().all(|peer| peer.route);
        let retires = record.witness.as_ref().is_some_and(|duty| duty.retiring);
        let mut members = observation.view.group.iter().flat_map(|group| &group.members);
        !is_joined || retires || record.leaving.is_some() || members.any(|member| !member.current)
    }
}

/// The pause after so many eager looks in a row, the last of which `took` so long: looking takes a third of a busy machine's
/// time at most.
pub(super) fn eager_pause(eager: u32, took: Duration) -> Duration {
    let doubled = EAGER.saturating_mul(1u32.checked_shl(eager / EAGER_LOOKS).unwrap_or(u32::MAX));
    doubled.max(took.min(BUSY) * 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_starts_is_seen_within_a_twentieth_of_a_second_and_what_stays_ill_is_asked_ever_less() {
        let pause = |eager| eager_pause(eager, Duration::ZERO);
        assert_eq!(pause(1), EAGER);
        assert_eq!(pause(EAGER_LOOKS), EAGER * 2);
        assert!((1..80).map(pause).sum::<Duration>() > Duration::from_secs(10));
        assert_eq!(pause(u32::MAX), EAGER.saturating_mul(u32::MAX));
    }

    #[test]
    fn a_busy_machine_is_left_its_time() {
        assert_eq!(eager_pause(1, EAGER), EAGER * 2);
        assert_eq!(eager_pause(1, Duration::from_secs(2)), BUSY * 2);
    }
}

//! Probe schedule: probes are frequent while the cluster is changing, and back off if the change takes long. Pure.

use std::collections::BTreeSet;
use std::time::Duration;

use forest_core::secrets::Record;

use crate::node::{Observation, Seen};

/// The shortest interval between two probes.
pub(super) const EAGER: Duration = Duration::from_millis(50);
/// Number of consecutive fast probes after which the interval doubles.
const EAGER_LOOKS: u32 = 20;
/// Cap on the probe duration used to estimate load. A slower probe was waiting for a response, which says nothing about
/// how busy this machine is.
const BUSY: Duration = Duration::from_millis(100);

/// The state that the servers are about to converge on. Any change to it triggers an immediate probe.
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

    /// Returns whether a server is joining, leaving or catching up. Always false on a node without an engine, because
    /// its probes would only fill its peers' logs.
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

/// Returns the interval after `fast_probes` consecutive fast probes, given the duration of the last one. Probing uses
/// at most a third of a busy machine's time.
pub(super) fn eager_pause(eager: u32, took: Duration) -> Duration {
    let doubled = EAGER.saturating_mul(1u32.checked_shl(eager / EAGER_LOOKS).unwrap_or(u32::MAX));
    doubled.max(took.min(BUSY) * 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probe_interval_starts_at_50_ms_and_backs_off() {
        let pause = |eager| eager_pause(eager, Duration::ZERO);
        assert_eq!(pause(1), EAGER);
        assert_eq!(pause(EAGER_LOOKS), EAGER * 2);
        assert!((1..80).map(pause).sum::<Duration>() > Duration::from_secs(10));
        assert_eq!(pause(u32::MAX), EAGER.saturating_mul(u32::MAX));
    }

    #[test]
    fn probe_interval_grows_with_probe_duration_up_to_a_cap() {
        assert_eq!(eager_pause(1, EAGER), EAGER * 2);
        assert_eq!(eager_pause(1, Duration::from_secs(2)), BUSY * 2);
    }
}

//! Probe schedule: probes are frequent while the cluster is changing, and back off if the change takes long. This
//! module does no I/O.

use std::sync::Arc;
use std::time::Duration;

use forest_basics::time::doubling_delay;
use forest_core::cluster_record::SharedClusterRecord;
use forest_core::registry::PeerSet;
use forest_core::signed_document::SignedDocumentVersion;

use crate::node::{NodeHealthProbeResult, ObservedNodeState};

/// The shortest interval between two health probes of the servers.
pub(super) const MIN_PROBE_INTERVAL: Duration = Duration::from_millis(50);
/// Number of consecutive health probes at the fast rate after which the probe interval doubles.
const FAST_PROBE_BACKOFF_THRESHOLD: u32 = 20;
/// Cap on the probe duration used to estimate load. A slower probe was waiting for a response, which says nothing about
/// how busy this machine is.
const MAX_COUNTED_PROBE_DURATION: Duration = Duration::from_millis(100);
/// Pause between two probes for each peer beyond the second, on a node that is waiting for a change of the cluster.
const WAITING_PAUSE_PER_PEER: Duration = Duration::from_millis(20);
/// The same pause on a healthy node that only observes the change.
const OBSERVING_PAUSE_PER_PEER: Duration = Duration::from_millis(30);
const MAX_PROBE_PAUSE: Duration = Duration::from_secs(1);

/// The cluster record, peers, applied document and server pids. Any change to them triggers a health probe.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ClusterMembershipFingerprint {
    record: Option<SharedClusterRecord>,
    nodes: Arc<PeerSet>,
    applied_document: Option<SignedDocumentVersion>,
    server_pids: [Option<u32>; 2],
}

impl ClusterMembershipFingerprint {
    pub(super) fn from_observed(observed: &ObservedNodeState) -> Self {
        let server_pids = [observed.engine.pid(), observed.witness.pid];
        Self {
            record: observed.share.cluster_record().cloned(),
            nodes: observed.share.peers(),
            applied_document: observed.applied_document(),
            server_pids,
        }
    }

    /// Returns whether `observed` has this fingerprint, without copying the record.
    pub(super) fn matches(&self, observed: &ObservedNodeState) -> bool {
        self.server_pids == [observed.engine.pid(), observed.witness.pid]
            && self.record.as_ref() == observed.share.cluster_record()
            && self.applied_document == observed.applied_document()
            && self.nodes == observed.share.peers()
    }

    /// Returns whether `node` is joining, leaving or hosting the witness, so that others may be waiting for it.
    pub(super) fn involves(&self, node: &str) -> bool {
        self.record.as_ref().is_some_and(|record| {
            record.join_slots.iter().any(|slot| slot.node == node)
                || record.leaving.as_ref().is_some_and(|leaving| leaving.node == node)
                || record.witness.as_ref().is_some_and(|witness| witness.node == node)
        })
    }

    /// Returns whether a server is joining, leaving or catching up. Always false on a node without an engine, because
    /// its probes would only fill its peers' logs.
    pub(super) fn is_membership_changing(&self, probe: &NodeHealthProbeResult) -> bool {
        let (Some(record), Some(_)) = (&self.record, &probe.engine) else {
            return false;
        };

        let is_joined = record.join_slots.is_empty()
            && !probe.view.is_unannounced
            && probe.peers.iter().all(|peer| peer.has_route);
        let is_witness_retiring = record.witness.as_ref().is_some_and(|assignment| assignment.retiring);
        let mut members = probe.view.meta_group.iter().flat_map(|group| &group.members);
        !is_joined || is_witness_retiring || record.leaving.is_some() || members.any(|member| !member.current)
    }
}

/// Returns the health probe interval after `fast_probes` consecutive fast probes, given the duration of the last one.
/// Probing uses at most a third of a busy machine's time.
pub(super) fn fast_probe_interval(fast_probes: u32, probe_duration: Duration) -> Duration {
    let doubled =
        doubling_delay(MIN_PROBE_INTERVAL, fast_probes / FAST_PROBE_BACKOFF_THRESHOLD, Duration::MAX);
    doubled.max(probe_duration.min(MAX_COUNTED_PROBE_DURATION) * 2)
}

/// Returns the minimum pause between two probes while the membership changes. The responses grow with the number of
/// `peers`, so the pause does too. A new engine process or a lost peer is probed regardless of it.
pub(super) fn min_probe_pause(peers: usize, is_waiting: bool) -> Duration {
    let per_peer = if is_waiting { WAITING_PAUSE_PER_PEER } else { OBSERVING_PAUSE_PER_PEER };
    per_peer.saturating_mul(u32::try_from(peers.saturating_sub(2)).unwrap_or(u32::MAX)).min(MAX_PROBE_PAUSE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_between_probes_grows_with_the_forest_and_is_shorter_on_a_waiting_node() {
        assert_eq!(min_probe_pause(2, false), Duration::ZERO);
        assert!(min_probe_pause(14, true) < min_probe_pause(29, true));
        assert!(min_probe_pause(29, true) < min_probe_pause(29, false));
        assert_eq!(min_probe_pause(usize::MAX, true), MAX_PROBE_PAUSE);
    }

    #[test]
    fn health_probe_interval_during_cluster_changes_starts_at_50_ms_and_backs_off() {
        let interval = |fast_probes| fast_probe_interval(fast_probes, Duration::ZERO);
        let millis = [0, 19, 20, 39, 40, 200].map(|fast_probes| interval(fast_probes).as_millis());
        assert_eq!(millis, [50, 50, 100, 100, 200, 51_200]);
        assert!((1..80).map(interval).sum::<Duration>() > Duration::from_secs(10));
        assert_eq!(interval(u32::MAX), MIN_PROBE_INTERVAL.saturating_mul(u32::MAX));
    }

    #[test]
    fn health_probe_interval_grows_with_probe_duration_up_to_a_cap() {
        assert_eq!(fast_probe_interval(1, MIN_PROBE_INTERVAL), MIN_PROBE_INTERVAL * 2);
        assert_eq!(fast_probe_interval(1, Duration::from_secs(2)), MAX_COUNTED_PROBE_DURATION * 2);
    }
}

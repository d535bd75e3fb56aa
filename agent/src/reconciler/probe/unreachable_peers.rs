//! Keeps unreachable peers out of the first probes of a new engine process. This module does no I/O.
//!
//! A silent peer makes a probe take several seconds. A failover may replace a NimsForest exactly while a
//! peer is down, and waits for the results of the new process before it reports a start or retries one.

use std::time::{Duration, Instant};

use forest_core::registry::RegisteredNode;

use crate::node::PeerReachabilityResult;

/// Maximum time after the engine process has changed for which an unreachable peer keeps its last result.
const MAX_SKIP_PERIOD: Duration = Duration::from_secs(15);

/// The last results of the peers that were unreachable.
#[derive(Debug, Default)]
pub(super) struct UnreachablePeerCache {
    /// Pid of the last engine process that was healthy. While it is `None`, no peer is skipped.
    pub(super) healthy_pid: Option<u32>,
    /// The engine's pid at the last probe, and the time of the first probe with that pid.
    pid_since: Option<(Option<u32>, Instant)>,
    results: Vec<PeerReachabilityResult>,
}

impl UnreachablePeerCache {
    /// Returns those of `peers` that a probe of the engine process `pid` at `now` must check.
    pub(super) fn peers_to_probe(
        &mut self,
        peers: &[RegisteredNode],
        pid: Option<u32>,
        now: Instant,
    ) -> Vec<RegisteredNode> {
        let (_, since) =
            *self.pid_since.insert(self.pid_since.filter(|(known, _)| *known == pid).unwrap_or((pid, now)));
        let is_swapping =
            self.healthy_pid.is_some() && self.healthy_pid != pid && now < since + MAX_SKIP_PERIOD;
        self.results.retain(|result| is_swapping && peers.iter().any(|peer| peer.id.as_str() == result.node));
        let is_skipped =
            |peer: &RegisteredNode| self.results.iter().any(|result| peer.id.as_str() == result.node);
        peers.iter().filter(|peer| !is_skipped(peer)).cloned().collect()
    }

    /// Adds the last results of the skipped peers to the `results` of a probe.
    pub(super) fn complete(
        &mut self,
        mut results: Vec<PeerReachabilityResult>,
    ) -> Vec<PeerReachabilityResult> {
        results.append(&mut self.results);
        self.results.extend(results.iter().filter(|result| !result.reachable).cloned());
        results
    }
}

//! Queries all nodes without waiting for the timeouts of a machine that its peers report as silent.
//!
//! Such a node is still asked, because it may be cut off only from its peers. It gets a short grace period, which suffices to
//! show or to plan. Before a node is removed as dead, the executor probes it with the full timeouts.

use std::time::{Duration, Instant};

use forest_basics::wait::Poller;
use forest_core::output::AgentEventLogEntry;
use futures::FutureExt as _;
use futures::future::join_all;
use tokio::sync::watch;
use tokio::time::timeout;

use super::{NodeProbeAddress, NodeProbeError, NodeProbeHttpClient, NodeProbeResult};

/// Limits of the grace period. Within them it is the time that the other nodes took, which adapts it to the network.
const MIN_GRACE_PERIOD: Duration = Duration::from_millis(200);
const MAX_GRACE_PERIOD: Duration = Duration::from_secs(1);
/// Grace period of a node that needs an ssh login, if no other node has shown how long that takes.
const LOGIN_GRACE_PERIOD: Duration = Duration::from_secs(3);
/// Interval at which the other nodes are asked again, because they take a few seconds to notice a silent peer.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

impl NodeProbeResult {
    /// Returns whether the probe was given up, because the node's peers report it as silent.
    pub fn is_silent(&self) -> bool {
        matches!(self.health, Err(NodeProbeError::Silent))
    }

    fn silent(target: &NodeProbeAddress) -> Self {
        Self {
            target: target.clone(),
            health: Err(NodeProbeError::Silent),
            varz: Err(NodeProbeError::Silent),
        }
    }
}

impl NodeProbeHttpClient {
    /// Probes all nodes like [`Self::probe_all`], but soon gives up on those that their peers report as silent.
    pub async fn probe_for_display(&self, targets: &[NodeProbeAddress]) -> Vec<NodeProbeResult> {
        self.probe_until_rest_is_silent(targets, |target| self.probe(target)).await
    }

    /// Like [`Self::probe_for_display`], but leaves the engines' monitoring ports out.
    pub(crate) async fn probe_agents(&self, targets: &[NodeProbeAddress]) -> Vec<NodeProbeResult> {
        let probe = |target| {
            self.health(target)
                .map(move |health| NodeProbeResult { health, ..NodeProbeResult::silent(target) })
        };
        self.probe_until_rest_is_silent(targets, probe).await
    }

    async fn probe_until_rest_is_silent<'t, F: Future<Output = NodeProbeResult>>(
        &self,
        targets: &'t [NodeProbeAddress],
        probe: impl Fn(&'t NodeProbeAddress) -> F,
    ) -> Vec<NodeProbeResult> {
        // Every node counts as silent until its probe has finished.
        let results = &watch::Sender::new(targets.iter().map(NodeProbeResult::silent).collect::<Vec<_>>());
        let probes = join_all(targets.iter().map(probe).enumerate().map(|(index, probe)| async move {
            let probe = probe.await;
            results.send_modify(|results| results[index] = probe);
        }));
        tokio::select! {
            biased;
            _ = probes => {}
            () = self.wait_until_rest_is_silent(results.subscribe()) => {}
            () = self.keep_refreshing(results) => {}
        }
        results.send_replace(Vec::new())
    }

    /// Fetches the recent events of each of `targets`, and gives up on silent nodes like [`Self::probe_for_display`].
    pub async fn events_of_all(
        &self,
        targets: &[NodeProbeAddress],
    ) -> Vec<Result<Vec<AgentEventLogEntry>, NodeProbeError>> {
        let probes = &self.probe_for_display(targets).shared();
        let requests = targets.iter().enumerate().map(|(index, target)| async move {
            tokio::select! {
                biased;
                events = self.events(target) => events,
                true = probes.clone().map(|probes| probes[index].is_silent()) => Err(NodeProbeError::Silent),
            }
        });
        join_all(requests).await
    }

    /// Replaces the health reports in `results` with newer ones until the future is dropped.
    async fn keep_refreshing(&self, results: &watch::Sender<Vec<NodeProbeResult>>) {
        while Poller::without_timeout(REFRESH_INTERVAL).pause().await {
            let probes = results.borrow().clone();
            let requests = probes.into_iter().enumerate().map(|(index, probe)| async move {
                if probe.health.is_ok()
                    && let Ok(health) = self.health(&probe.target).await
                {
                    results.send_modify(|results| results[index].health = Ok(health));
                }
            });
            join_all(requests).await;
        }
    }

    /// Waits until all nodes without a result are reported as silent and have had their grace period.
    async fn wait_until_rest_is_silent(&self, mut results: watch::Receiver<Vec<NodeProbeResult>>) {
        let started_at = Instant::now();
        while results.wait_for(|probes| is_rest_reported_silent(probes)).await.is_ok() {
            let grace_period = started_at.elapsed().clamp(MIN_GRACE_PERIOD, MAX_GRACE_PERIOD);
            let delay =
                if self.awaits_first_login(&results.borrow()) { LOGIN_GRACE_PERIOD } else { grace_period };
            Poller::without_timeout(delay).pause().await;
            // A firewall may admit nothing but ssh. The node's report is then the only one that names the cause.
            let probes = results.borrow().clone();
            let checks = probes.into_iter().map(|probe| async move {
                probe.is_silent()
                    && timeout(grace_period, self.tunnel_accepts_connections(&probe.target.node)).await
                        == Ok(true)
            });
            if !join_all(checks).await.contains(&true) && is_rest_reported_silent(&results.borrow()) {
                return;
            }
        }
    }

    /// Returns whether some nodes can only be reached through ssh, and none of them has a result yet.
    fn awaits_first_login(&self, probes: &[NodeProbeResult]) -> bool {
        let mut tunneled = probes.iter().filter(|probe| !self.may_be_direct(&probe.target)).peekable();
        tunneled.peek().is_some() && tunneled.all(NodeProbeResult::is_silent)
    }
}

/// Returns whether the nodes that have responded agree that all nodes without a result are silent. They must be at least
/// half of the forest, because a node that is cut off reports all others as silent.
fn is_rest_reported_silent(probes: &[NodeProbeResult]) -> bool {
    let reports = probes.iter().filter_map(|probe| probe.health.as_ref().ok());
    let peers = reports.clone().flat_map(|health| health.report.peers());
    let is_reported_silent = |probe: &NodeProbeResult| {
        let mut entries = peers.clone().filter(|peer| peer.node_id == probe.target.node.as_str()).peekable();
        entries.peek().is_some() && entries.all(|peer| peer.silent)
    };
    reports.count() * 2 >= probes.len()
        && probes.iter().filter(|probe| probe.is_silent()).all(is_reported_silent)
}

#[cfg(test)]
mod tests {
    use forest_core::health::HealthCheckName;
    use serde_json::json;

    use super::*;
    use crate::transport::probe::samples::{healthy_probe, report_mut};

    fn pending(n: u8) -> NodeProbeResult {
        NodeProbeResult::silent(&healthy_probe(n).target)
    }

    /// Returns the probe of node `n`, which cannot reach `peers`.
    fn missing(n: u8, peers: &[u8], silent: bool) -> NodeProbeResult {
        let entry = |n: &u8| json!({"node_id": pending(*n).target.node, "tcp": false, "route": false, "silent": silent});
        let mut probe = healthy_probe(n);
        report_mut(&mut probe).checks[HealthCheckName::PeersReachable].peers =
            serde_json::from_value(peers.iter().map(entry).collect()).unwrap();
        probe
    }

    #[test]
    fn node_is_given_up_only_if_half_of_the_forest_responds_and_agrees_that_it_is_silent() {
        assert!(is_rest_reported_silent(&[missing(1, &[3], true), missing(2, &[3], true), pending(3)]));
        assert!(is_rest_reported_silent(&[missing(1, &[2], true), pending(2)]));
        assert!(!is_rest_reported_silent(&[missing(1, &[3], true), missing(2, &[3], false), pending(3)]));
        assert!(!is_rest_reported_silent(&[missing(1, &[], true), missing(2, &[], true), pending(3)]));
        assert!(!is_rest_reported_silent(&[missing(1, &[2, 3], true), pending(2), pending(3)]));
    }
}

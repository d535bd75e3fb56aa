//! Decides from a health report whether a node is ready, and explains why if it is not. This module does no I/O.

use forest_basics::binary::EngineKind;
use forest_basics::id::NodeId;
use forest_basics::reason::{HealthStatus, Reason};
use forest_core::diagnosis::describe_cause;
use forest_core::health::{
    AgentStep, HealthCheckName, HealthReport, NimsforestRole, PeerConnectivityReport, ReconcileStepName,
};

use crate::sanitize;

/// The state of NimsForest that a command waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NimsforestGoal {
    /// It has exited, and a held one serves its node's replicas.
    Suspended,
    /// It is operational, and its streams need no scale-up, for which it would stop again.
    Working,
}

impl NimsforestGoal {
    /// Returns what is still missing, given the `reports` of the nodes that respond out of `node_count`.
    /// A standby node is healthy on its own, so all nodes can be healthy while none runs NimsForest.
    pub(crate) fn obstacle<'a>(self, reports: &[&'a HealthReport], node_count: usize) -> Option<&'a str> {
        if reports.iter().any(|report| report.engine.kind != EngineKind::Nimsforest.as_str()) {
            return None;
        }
        let Some(active) = reports.iter().find(|report| report.role == NimsforestRole::Active) else {
            return Some("no node that responds is active");
        };

        let engine = &active.checks[HealthCheckName::EngineProcess];
        let jetstream = &active.checks[HealthCheckName::NatsJetstream];
        let is_suspended = engine.has_reason(Reason::NimsforestSuspended);
        // The agent is about to repeat a start that was incomplete, which restarts the node's server too.
        let awaits_retry = active.nimsforest_start.is_none() && engine.has_reason(Reason::NimsforestRuntime);
        if engine.status == HealthStatus::Fail || awaits_retry || is_suspended != (self == Self::Suspended) {
            return Some(&engine.output);
        }

        let awaits_scale_up =
            reports.len() == node_count && jetstream.has_reason(Reason::NimsforestUnderReplicated);
        if awaits_scale_up || active.leader.is_none() {
            return Some(&jetstream.output);
        }
        None
    }
}

/// The conditions under which a node counts as ready.
#[derive(Debug, Clone, Default)]
pub struct NodeReadinessCriteria {
    /// Number of other nodes that a node must know to count as ready.
    pub peers: usize,
    /// Peers that were already unreachable before the node was added. Failing to reach them does not count against the
    /// new node.
    pub unreachable_peers: Vec<NodeId>,
    /// The nodes that are started only to finish leaving. They may do so before they have ever been healthy.
    pub leaving: Vec<NodeId>,
    /// The state that NimsForest must reach, if the awaited nodes are the whole forest.
    pub(crate) nimsforest: Option<NimsforestGoal>,
}

impl NodeReadinessCriteria {
    pub(super) fn is_met(&self, report: &HealthReport) -> bool {
        if report.checks[HealthCheckName::EngineProcess].has_reason(Reason::Removed) {
            return self.leaving.contains(&report.node_id);
        }
        // At step `engine`, the server may not have loaded its current configuration yet.
        let is_healthy = report.is_settled()
            && report.step != AgentStep::Reconciling(ReconcileStepName::Engine)
            && !self.has_unneeded_witness(report);
        undiscovered_peer_count(report, self.peers) == 0
            && (is_healthy || self.warns_only_about_unreachable_peers(report))
    }

    /// Returns whether the node still counts a witness in a meta group that no longer needs one.
    ///
    /// While the witness is a member, losing its node removes two of four voters and therefore the quorum. The witness
    /// is removed within seconds. Every node has to learn of that, because nodes that still count it could not elect a
    /// new leader.
    fn has_unneeded_witness(&self, report: &HealthReport) -> bool {
        let meta_group_size = report.checks[HealthCheckName::NatsJetstream].observed_value.as_u64();
        // There may be more peers than were planted, because other machines can register themselves.
        let peers = report.peers().len().max(self.peers);
        peers >= 2 && meta_group_size == u64::try_from(peers).ok().map(|peers| peers + 2)
    }

    /// Returns whether the node's warnings, apart from advisory ones, all concern peers that were already unreachable.
    fn warns_only_about_unreachable_peers(&self, report: &HealthReport) -> bool {
        let is_unreachable =
            |node: &str| self.unreachable_peers.iter().any(|unreachable| unreachable.as_str() == node);
        let peers = report.peers();
        let is_acceptable =
            |peer: &PeerConnectivityReport| (peer.tcp && peer.route) || is_unreachable(&peer.node_id);
        let mut failing =
            report.checks.iter().into_iter().filter(|(_, check)| !check.passes_or_is_advisory());
        !peers.is_empty()
            && report.step == AgentStep::Ready
            && report.status == HealthStatus::Warn
            && !report.is_settled()
            && failing.all(|(name, check)| match name {
                HealthCheckName::PeersReachable => peers.iter().all(is_acceptable),
                HealthCheckName::NatsJetstream => {
                    check.has_reason(Reason::MemberNotCurrent)
                        && check.not_current.iter().map(String::as_str).all(is_unreachable)
                }
                _ => false,
            })
    }

    /// Describes the startup stage of a responding node. The text changes only when the node's state does.
    pub(super) fn describe_stage(&self, report: &HealthReport) -> String {
        if self.is_met(report) {
            return "ready".to_owned();
        }

        if report.step != AgentStep::Ready {
            let step = sanitize::line(&report.step.to_string());
            if report.is_settled() {
                return format!("step {step}");
            }
            return format!("step {step}: {}", describe_cause(report));
        }

        if report.is_settled() {
            let undiscovered = undiscovered_peer_count(report, self.peers);
            if undiscovered > 0 {
                return format!(
                    "{undiscovered} of the node's {} peers not found in the registry yet",
                    self.peers
                );
            }
            if self.has_unneeded_witness(report) {
                return "removing the witness from the meta group, which no longer needs it".to_owned();
            }
        }
        describe_cause(report)
    }
}

/// Returns how many peers the node has not found in the registry yet. Its health checks do not cover those peers.
pub(crate) fn undiscovered_peer_count(report: &HealthReport, peers: usize) -> usize {
    let known_peers = report.checks[HealthCheckName::PeersReachable].peers.as_ref();
    known_peers.map_or(0, |known_peers| peers.saturating_sub(known_peers.len()))
}

#[cfg(test)]
pub(crate) mod tests {
    use serde_json::json;

    use super::*;

    /// Returns the health report of a node at this reconcile step whose checks all pass.
    pub(crate) fn passing_report(step: &str) -> HealthReport {
        let check = json!([{"status": "pass", "time": "", "observedValue": null, "observedUnit": ""}]);
        let checks = json!({
            "engine:process": check, "nats:server": check, "nats:jetstream": check, "peers:reachable": check,
            "registry:entry": check, "share:mounted": check, "firewall:rules": check,
        });
        let engine = json!({"kind": "nats-server", "version": null, "pid": 7, "restarts": 0, "last_exit": null, "log_tail": []});
        serde_json::from_value(json!({
            "status": "pass", "version": "1", "releaseId": "0.3.0", "serviceId": "n1", "forest_id": "grove",
            "role": "none", "cpu_history": [], "routes_encrypted": false, "founder": false, "witness": false, "notes": [],
            "load": {"cpu_percent": null, "mem_mb": null, "connections": null},
            "node_id": "n1", "address": null, "uptime_seconds": 1, "step": step, "engine": engine, "checks": checks,
        }))
        .unwrap()
    }

    #[test]
    fn node_with_passing_health_checks_is_not_ready_until_its_agent_finishes_startup() {
        assert_eq!(NodeReadinessCriteria::default().describe_stage(&passing_report("engine")), "step engine");
        assert!(NodeReadinessCriteria::default().is_met(&passing_report("ready")));
    }

    fn add_warning(report: &mut HealthReport, name: HealthCheckName, reason: Reason) {
        report.status = HealthStatus::Warn;
        report.checks[name].status = HealthStatus::Warn;
        report.checks[name].reason = Some(reason.into());
    }

    #[test]
    fn node_is_ready_despite_a_warning_that_only_informs() {
        for (name, reason, is_ready) in [
            (HealthCheckName::PeersReachable, Reason::SuppliedCertificateExpiring, true),
            (HealthCheckName::RegistryEntry, Reason::RegistryQuarantined, true),
            (HealthCheckName::NatsJetstream, Reason::StoreSyncSlow, true),
            (HealthCheckName::NatsJetstream, Reason::StoreSyncFailed, false),
            (HealthCheckName::EngineProcess, Reason::NimsforestUntestedVersion, true),
            (HealthCheckName::EngineProcess, Reason::NimsforestRuntime, false),
        ] {
            let mut report = passing_report("ready");
            add_warning(&mut report, name, reason);

            assert_eq!(NodeReadinessCriteria::default().is_met(&report), is_ready, "{reason}");
        }
    }

    #[test]
    fn nimsforest_is_awaited_until_an_incomplete_start_is_no_longer_repeated() {
        let mut report = passing_report("ready");
        report.engine.kind = EngineKind::Nimsforest.as_str().into();
        report.role = NimsforestRole::Active;
        report.leader = Some("n1".to_owned());
        add_warning(&mut report, HealthCheckName::EngineProcess, Reason::NimsforestRuntime);
        assert!(NimsforestGoal::Working.obstacle(&[&report], 1).is_some());

        report.nimsforest_start = serde_json::from_value(json!({"error": "a script does not load"})).unwrap();
        assert_eq!(NimsforestGoal::Working.obstacle(&[&report], 1), None);
    }

    #[test]
    fn advisory_warning_does_not_block_a_node_whose_peer_was_already_down() {
        let mut report = passing_report("ready");
        add_warning(&mut report, HealthCheckName::EngineProcess, Reason::NimsforestNoKey);
        add_warning(&mut report, HealthCheckName::PeersReachable, Reason::PeerUnreachable);
        let peers = json!([{"node_id": "n2", "tcp": false, "route": false, "silent": false}]);
        report.checks[HealthCheckName::PeersReachable].peers = serde_json::from_value(peers).unwrap();

        let mut criteria = NodeReadinessCriteria::default();
        assert!(!criteria.is_met(&report));

        criteria.unreachable_peers.push("n2".parse().unwrap());
        assert!(criteria.is_met(&report));
    }

    #[test]
    fn forest_of_healthy_standby_nodes_is_not_ready_until_nimsforest_is_operational() {
        let awaits = |reports: &[&HealthReport]| NimsforestGoal::Working.obstacle(reports, 2).is_some();
        let mut standby = passing_report("ready");
        assert!(!awaits(&[&standby]), "nats-server has no active node");
        (standby.engine.kind, standby.role) = ("nimsforest".to_owned(), NimsforestRole::Standby);
        assert!(awaits(&[&standby]));

        let mut active =
            HealthReport { role: NimsforestRole::Active, leader: Some("n1".to_owned()), ..standby.clone() };
        assert!(!awaits(&[&standby, &active]));
        active.checks[HealthCheckName::EngineProcess].status = HealthStatus::Fail;
        assert!(awaits(&[&standby, &active]));
    }
}

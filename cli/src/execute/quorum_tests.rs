//! Puts each of morpheus's questions about the meta quorum to the same forests.

use forest_basics::id::NodeId;
use forest_core::diagnosis::{ForestState, NodeState};
use forest_core::health::{HealthCheckName, JetStreamUsageReport};
use forest_core::signed_document::MemberState;
use serde_json::json;

use super::replacement::find_lost_quorum;
use super::roll::restart_costs_quorum;
use crate::observe::state::ObservedForest;
use crate::plan::tests::model::ModelForest;
use crate::transport::probe::NodeProbeResult;
use crate::transport::probe::samples::{healthy_probe, kill_node, node, report_mut};

/// A forest whose nodes are numbered from 1.
#[derive(Debug, Clone, Copy, Default)]
struct Forest {
    nodes: u8,
    /// The size of the meta group, according to the servers.
    voters: usize,
    down: &'static [u8],
    joining: &'static [u8],
    leaving: &'static [u8],
    witness_host: Option<u8>,
    is_leaderless: bool,
}

impl Forest {
    fn of(nodes: u8, down: &'static [u8]) -> Self {
        Self { nodes, voters: nodes.into(), down, ..Self::default() }
    }

    fn witness_on(self, host: u8) -> Self {
        Self { witness_host: Some(host), voters: self.voters + 1, ..self }
    }

    fn joining(self, joining: &'static [u8]) -> Self {
        Self { joining, voters: self.voters - joining.len(), ..self }
    }

    fn leaving(self, leaving: &'static [u8]) -> Self {
        Self { leaving, ..self }
    }

    fn leaderless(self) -> Self {
        Self { is_leaderless: true, ..self }
    }

    fn probes(self) -> Vec<NodeProbeResult> {
        let mut probes: Vec<_> = (1..=self.nodes).map(healthy_probe).collect();
        for (number, probe) in (1..=self.nodes).zip(&mut probes) {
            let report = report_mut(probe);
            report.witness = self.witness_host == Some(number);
            report.jetstream = Some(JetStreamUsageReport::default());
            if !self.is_leaderless {
                report.leader = Some(node(1).to_string());
            }
            report.checks[HealthCheckName::NatsJetstream].observed_value = self.voters.into();

            let peers = report.checks[HealthCheckName::PeersReachable].peers.get_or_insert_default();
            for other in (1..=self.nodes).filter(|other| *other != number && !self.down.contains(other)) {
                let peer = json!({"node_id": node(other), "tcp": true, "route": true});
                peers.push(serde_json::from_value(peer).unwrap());
            }
        }

        for number in self.down {
            kill_node(&mut probes, usize::from(*number) - 1);
        }
        probes
    }

    fn observe(self, probes: &[NodeProbeResult]) -> ObservedForest {
        let mut observed = ModelForest::of(self.nodes.into()).observe();
        for (number, probe) in (1..=self.nodes).zip(probes) {
            let member = observed.nodes.get_mut(&node(number)).unwrap();
            member.hosts_witness = self.witness_host == Some(number);
            member.report = probe.report().cloned();
        }

        for (numbers, state) in [(self.joining, MemberState::Joining), (self.leaving, MemberState::Leaving)] {
            for number in numbers {
                observed.document.membership.set_state(&node(*number), state);
            }
        }
        observed
    }

    /// Returns whether the diagnosis sees a quorum, whether the planner sees one, whether a successor can join, and
    /// whether a working node may restart.
    fn answers(self) -> [bool; 4] {
        let probes = self.probes();
        let observed = self.observe(&probes);
        let down: Vec<_> = self.down.iter().copied().map(node).collect();

        let nodes =
            probes.iter().map(|probe| NodeState::new(probe.target.node.as_str(), probe.observation()));
        let mut state = ForestState::new("grove", None, nodes.collect());
        state.document = Some(&observed.document);
        state.witness_host = observed.witness_host().map(NodeId::as_str);

        [
            state.has_quorum(),
            observed.has_quorum_without(&down),
            find_lost_quorum("grove", &probes).is_none(),
            !restart_costs_quorum(self.nodes.into(), down.len(), Some(self.voters as u64)),
        ]
    }
}

#[test]
fn diagnosis_plan_replacement_and_restart_count_the_votes_of_the_same_forests() {
    for (forest, expected) in [
        (Forest::of(3, &[]), [true, true, true, true]),
        (Forest::of(3, &[3]), [true, true, true, false]),
        (Forest::of(3, &[3]).leaderless(), [true, true, false, false]),
        (Forest::of(4, &[4]), [true, true, true, false]),
        (Forest::of(5, &[5]), [true, true, true, true]),
        (Forest::of(5, &[4, 5]), [true, true, true, false]),
        // The survivors still name the leader that they had.
        (Forest::of(3, &[2, 3]), [false, false, false, false]),
        (Forest::of(4, &[3, 4]), [false, false, false, false]),
        // Small forests have a witness.
        (Forest::of(1, &[]).witness_on(1), [true, true, true, true]),
        (Forest::of(2, &[]).witness_on(1), [true, true, true, true]),
        (Forest::of(2, &[2]).witness_on(1), [true, true, true, false]),
        (Forest::of(2, &[2]).witness_on(2).leaderless(), [false, false, false, false]),
        // A forest that has grown keeps its witness for a while.
        (Forest::of(3, &[3]).witness_on(1), [true, true, true, false]),
        (Forest::of(3, &[3]).witness_on(3).leaderless(), [false, false, false, false]),
        (Forest::of(5, &[5]).witness_on(5), [true, true, true, false]),
        (Forest::of(5, &[5]).witness_on(1), [true, true, true, false]),
        // New nodes are not voters yet. The planner counts those that run, which keeps it from rescuing next to them.
        (Forest::of(4, &[3, 4]).joining(&[4]), [true, true, true, false]),
        (Forest::of(3, &[]).joining(&[1, 2, 3]).leaderless(), [true, true, false, true]),
        (Forest::of(5, &[2, 3]).joining(&[4, 5]).leaderless(), [false, true, false, false]),
        // A leaving node votes until a leader removes it. The planner learns of that from the registry.
        (Forest::of(3, &[2]).leaving(&[3]), [true, true, true, false]),
        (Forest::of(4, &[3, 4]).leaving(&[4]).leaderless(), [false, false, false, false]),
        (Forest { voters: 3, ..Forest::of(4, &[3, 4]).leaving(&[4]) }, [true, false, true, false]),
    ] {
        assert_eq!(forest.answers(), expected, "{forest:?}");
    }
}

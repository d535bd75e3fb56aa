//! Decides whether a node can be replaced, and whether its replicas must be rebuilt without its help.

use std::time::Duration;

use forest_basics::id::NodeId;
use forest_basics::reason::{HealthStatus, Reason};
use forest_core::diagnosis::NodeLiveness;
use forest_core::health::HealthCheckName;
use forest_core::nats::meta_voters::MetaVoters;

use crate::error::CliError;
use crate::machines::discovery::LocatedForest;
use crate::observe::state::{meta_group_size, reports_meta_leader};
use crate::transport::probe::{NodeProbeResult, liveness};

/// Maximum wait for a meta leader, and for the peers to notice the death of a node. An election takes up to nine seconds.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(30);

/// The size that is assumed for a meta group whose server reports none. Even a single node has its witness.
const MIN_META_GROUP_SIZE: u64 = 2;

/// How a replaced node is removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RemovalMode {
    /// The node hands over its replicas.
    Graceful,
    /// The node is down or its server fails, so its replicas are rebuilt from the other nodes.
    Forced,
}

/// Fails if a new node could not join, or if `old` could not be removed afterwards, so that no machine is created in
/// vain.
pub(super) async fn check_replaceable(forest: &LocatedForest<'_>, old: &NodeId) -> Result<(), CliError> {
    let id = forest.record.id.as_str();
    let membership = NodeMembership::read(forest, old)?;
    let find_obstacle = |probes: &[NodeProbeResult]| {
        let unclear_state = removal_mode(id, old, membership, probes).err();
        let lost_quorum = find_lost_quorum(id, probes);
        // The advice for a lost quorum gives the node up, so a sign of life takes precedence.
        let obstacle = match liveness(old, probes) {
            NodeLiveness::Unconfirmed => lost_quorum.or(unclear_state),
            _ => unclear_state.or(lost_quorum),
        };
        match obstacle {
            Some(error) => Err(error),
            None => Ok(()),
        }
    };
    forest.await_probes(&forest.nodes.targets, ELECTION_TIMEOUT, find_obstacle).await
}

/// Returns an error unless a node reports a meta leader and reaches a majority of the voters. A successor needs both
/// to join.
pub(super) fn find_lost_quorum(forest: &str, probes: &[NodeProbeResult]) -> Option<CliError> {
    let reports = || probes.iter().filter_map(NodeProbeResult::report);
    // Servers that have lost their majority still name its leader for about ten seconds.
    let has_quorum = reports().filter(|report| reports_meta_leader(report)).any(|report| {
        let voters = meta_group_size(report).unwrap_or(MIN_META_GROUP_SIZE);
        let routes = report.peers().iter().filter(|peer| peer.route).count();
        let votes = 1 + routes + usize::from(reports().any(|report| report.witness));
        MetaVoters::of_reported_size(votes, voters).has_quorum()
    });
    if has_quorum {
        return None;
    }

    let cause = if reports().any(reports_meta_leader) {
        "too few voters of the meta group are reachable"
    } else {
        "no node reports a meta leader"
    };
    let message = format!("a new node cannot join {forest}, because {cause}; nothing was changed");
    let next = format!("run `morpheus doctor {forest}` to see how to restore the quorum");
    Some(CliError::new(Reason::QuorumLost, message).or_next(next))
}

/// Returns whether the node's agent responds and reports a working server.
pub(super) fn is_serving(probe: &NodeProbeResult) -> bool {
    let check = HealthCheckName::NatsServer;
    probe.report().is_some_and(|report| report.checks[check].status != HealthStatus::Fail)
}

/// Waits until the probes show how `node` must be removed.
///
/// # Errors
/// Fails if the registry cannot be read, or if the node's state remains unclear.
pub(super) async fn await_removal_mode(
    forest: &LocatedForest<'_>,
    node: &NodeId,
) -> Result<RemovalMode, CliError> {
    let mut targets: Vec<_> = forest.target_or_machine(node).into_iter().collect();
    // This returns once an agent that is only slow or restarting has had the time to respond. Its verdict is not
    // authenticated, so the probes below decide.
    let _unreachable = forest.provider.http().filter_unreachable(targets.clone()).await;

    targets.extend(forest.nodes.targets.iter().filter(|target| target.node != *node).cloned());
    let membership = NodeMembership::read(forest, node)?;
    let decide =
        |probes: &[NodeProbeResult]| removal_mode(forest.record.id.as_str(), node, membership, probes);
    forest.await_probes(&targets, ELECTION_TIMEOUT, decide).await
}

/// What the registry says about the node to replace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NodeMembership {
    /// The node has an entry, so its peers report whether they reach it.
    Registered,
    /// The node is a member without an entry, as after a failed first boot.
    Unregistered,
    /// The node has left, although its machine may still exist.
    Removed,
}

impl NodeMembership {
    fn read(forest: &LocatedForest<'_>, node: &NodeId) -> Result<Self, CliError> {
        let registry = forest.provider.registry_client().read(&forest.record.id)?;
        if registry.tombstone(&forest.record.id, node).is_some() {
            return Ok(Self::Removed);
        }
        Ok(if registry.entry(&forest.record.id, node).is_some() {
            Self::Registered
        } else {
            Self::Unregistered
        })
    }
}

/// Returns whether `node` must be removed without its help. Only an authenticated report, its own or a peer's, can show
/// that. An unauthenticated response can only keep the node.
///
/// # Errors
/// Fails with `agent_unreachable` if the node has no authenticated report and may still be running.
fn removal_mode(
    forest: &str,
    node: &NodeId,
    membership: NodeMembership,
    probes: &[NodeProbeResult],
) -> Result<RemovalMode, CliError> {
    let own_probe = probes.iter().find(|probe| probe.target.node == *node);
    let has_meta_leader = probes.iter().filter_map(NodeProbeResult::report).any(reports_meta_leader);
    let node_liveness = liveness(node, probes);

    if matches!(node_liveness, NodeLiveness::Down) {
        return Ok(RemovalMode::Forced);
    }
    // Peers do not report on a node without an entry.
    if matches!(node_liveness, NodeLiveness::Unconfirmed)
        && membership != NodeMembership::Registered
        && has_meta_leader
    {
        return Ok(RemovalMode::Forced);
    }
    // The tombstone may be a replayed one, so the agent of a removed node must confirm its leave.
    if membership == NodeMembership::Removed {
        return Ok(RemovalMode::Graceful);
    }
    if let Some(probe) = own_probe
        && probe.health.is_ok()
    {
        return Ok(if is_serving(probe) { RemovalMode::Graceful } else { RemovalMode::Forced });
    }

    let state = match node_liveness {
        NodeLiveness::Responding => "its agent responds, but without a verified report",
        NodeLiveness::ServerOnly | NodeLiveness::SeenByPeers => {
            "its NATS server seems to be running, but its agent, which moves the replicas, does not respond"
        }
        NodeLiveness::Unconfirmed | NodeLiveness::Down => {
            "it does not respond, but no peer confirms that it is down"
        }
    };

    let cause = own_probe.and_then(|probe| probe.health.as_ref().err()).map(|error| format!(" ({error})"));
    let message = format!("{node} was kept: {state}{}", cause.unwrap_or_default());
    let next = format!("run `morpheus doctor {forest}`");
    Err(CliError::new(Reason::AgentUnreachable, message).or_next(next))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::probe::NodeProbeError;
    use crate::transport::probe::samples::{healthy_probe, kill_node, report_mut};

    #[test]
    fn lone_survivor_that_names_a_leader_has_a_quorum_only_with_the_witness() {
        let mut probes = [1, 2].map(healthy_probe);
        kill_node(&mut probes, 1);
        report_mut(&mut probes[0]).leader = Some("grove-node-1".to_owned());
        for has_witness in [true, false] {
            report_mut(&mut probes[0]).witness = has_witness;
            assert_eq!(find_lost_quorum("grove", &probes).is_none(), has_witness);
        }
    }

    #[test]
    fn refusal_says_whether_the_leader_or_the_votes_are_missing() {
        let mut probes = [1, 2].map(healthy_probe);
        kill_node(&mut probes, 1);
        report_mut(&mut probes[0]).witness = false;

        for (leader, cause) in [(Some("grove-node-1"), "too few voters"), (None, "no node reports")] {
            report_mut(&mut probes[0]).leader = leader.map(str::to_owned);
            let refusal = find_lost_quorum("grove", &probes).unwrap();
            assert!(refusal.message.contains(cause), "{refusal}");
        }
    }

    #[test]
    fn two_survivors_that_name_a_leader_have_a_quorum_of_three_voters_but_not_of_five() {
        let mut probes = [1, 2, 3].map(healthy_probe);
        kill_node(&mut probes, 1);
        kill_node(&mut probes, 2);
        let report = report_mut(&mut probes[0]);
        report.leader = Some("grove-node-1".to_owned());
        report.checks[HealthCheckName::PeersReachable].peers.as_mut().unwrap()[0].route = true;
        for (voters, has_quorum) in [(3, true), (4, false), (5, false)] {
            report_mut(&mut probes[0]).checks[HealthCheckName::NatsJetstream].observed_value = voters.into();
            assert_eq!(find_lost_quorum("grove", &probes).is_none(), has_quorum, "{voters} voters");
        }
    }

    #[test]
    fn replace_forces_a_removal_only_on_authenticated_evidence() {
        let decide = |probes: &[NodeProbeResult], membership| {
            removal_mode("grove", &probes[1].target.node, membership, probes).ok()
        };
        let mut probes = [1, 2].map(healthy_probe);
        report_mut(&mut probes[0]).leader = Some("grove-node-1".to_owned());
        assert_eq!(decide(&probes, NodeMembership::Registered), Some(RemovalMode::Graceful));

        report_mut(&mut probes[1]).checks[HealthCheckName::NatsServer].status = HealthStatus::Fail;
        assert_eq!(decide(&probes, NodeMembership::Registered), Some(RemovalMode::Forced));
        assert_eq!(decide(&probes, NodeMembership::Removed), Some(RemovalMode::Graceful));

        probes[1].health = Err(NodeProbeError::refused());
        probes[1].varz = Err(NodeProbeError::refused());
        assert_eq!(decide(&probes, NodeMembership::Registered), None, "no peer confirms the death");
        assert_eq!(decide(&probes, NodeMembership::Unregistered), Some(RemovalMode::Forced));

        kill_node(&mut probes, 1);
        assert_eq!(decide(&probes, NodeMembership::Registered), Some(RemovalMode::Forced));

        probes[1].health = Err(NodeProbeError::TlsRejected { url: String::new(), cause: String::new() });
        assert_eq!(decide(&probes, NodeMembership::Registered), None, "only TLS fails");

        probes[1].health = Err(NodeProbeError::refused());
        report_mut(&mut probes[0]).checks[HealthCheckName::PeersReachable].peers.as_mut().unwrap()[0].tcp =
            true;
        assert_eq!(decide(&probes, NodeMembership::Registered), None, "a peer reaches the server");
    }
}

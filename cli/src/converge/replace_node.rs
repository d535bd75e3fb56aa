//! The step that adds a node, and then removes another one, whether it is running or dead.
//!
//! It is a `grow` by one node followed by a `shrink`. The forest never has fewer nodes than before, so no
//! stream is scaled down. The registry records which node replaces which, so that the same command resumes after an
//! interruption and never adds a second node.

use std::time::Duration;

use forest_core::binary::EngineKind;
use forest_core::health::{HealthCheckName, HealthStatus};
use forest_core::id::NodeId;
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use forest_core::streams::ServerOperation;
use forest_core::wait::Poller;
use jiff::Timestamp;

use super::StepContext;
use crate::error::CliError;
use crate::forest::data_guard::{self, CommandDataGuard};
use crate::forest::discovery::ForestWithNodeAddresses;
use crate::forest::ingress::refresh_client_contexts;
use crate::forest::liveness::{self, NodeLiveness};
use crate::forest::probe::{NodeProbeAddress, NodeProbeResult};
use crate::forest::provider::{
    ForestAccess, MachineProvisioning, MachineRemoval, NodeAccess, ProviderExtras,
};
use crate::forest::provision::update_record;
use crate::forest::record;
use crate::forest::report::{MultiNodeCommandReport, PerNodeCommandResult, node_actions};
use crate::forest::shrink::ShrinkOptions;
use crate::ui::CliCommandResult;
use crate::ui::progress::ProgressReporter;

/// Maximum wait for a meta leader, and for the peers to notice the death of a node. An election takes up to nine seconds.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Default wait for the rebuilt replicas to catch up.
pub(super) const CATCH_UP_TIMEOUT: Duration = Duration::from_mins(15);

/// A checked replacement of one node.
pub(crate) struct ReplaceNodeStep<'a, P: ForestAccess> {
    forest: ForestWithNodeAddresses<'a, P>,
    old: NodeId,
    /// The node that an interrupted replacement has already added.
    pub(crate) recorded_successor: Option<NodeId>,
    /// The effects on the streams, which the caller must approve.
    pub(crate) guard: CommandDataGuard,
}

impl<'a, P: NodeAccess + MachineProvisioning + MachineRemoval + ProviderExtras> ReplaceNodeStep<'a, P> {
    /// Plans the replacement of the node called `name`.
    ///
    /// # Errors
    /// Returns a [`CliError`] if a new node could not join, or if the old one could not be removed afterwards.
    pub(crate) async fn plan(context: &StepContext<'a, P>, name: &str) -> Result<Self, CliError> {
        let StepContext { provider, forest: id, cx, .. } = *context;
        let (registry, record) = context.read_record()?;
        let mut replacements = registry.replacements(id);
        let old = resolve_node(name, &record.members, replacements.keys())?;
        let recorded_successor = replacements.remove(&old);
        let forest = ForestWithNodeAddresses::locate(provider, &registry, record).await;
        check_replaceable(&forest, &old).await?;
        let server_operation = match &recorded_successor {
            Some(new) if !forest.record.is_pending(new) => ServerOperation::Remove {
                nodes: forest.nodes_with_data(&registry, std::slice::from_ref(&old), false),
            },
            _ => ServerOperation::Replace { node: old.to_string() },
        };
        let guard = forest.guard_data(server_operation, context.safety, cx.ui).await;
        guard.require_movable()?;
        Ok(Self { forest, old, recorded_successor, guard })
    }

    /// Adds the new node, removes the old one, and waits until the replicas have caught up.
    ///
    /// # Errors
    /// Returns a [`CliError`] if the removal was not started. Later failures are part of the result.
    pub(crate) async fn run(self, context: &StepContext<'_, P>) -> Result<CliCommandResult, CliError> {
        let Self { forest, old, guard, .. } = self;
        let StepContext { provider, forest: id, cx, .. } = *context;
        forest.refresh_signed_document().await?;
        let new = add_successor(context, &old).await?;

        let forest = ForestWithNodeAddresses::locate_live(provider, id).await?;
        let mut progress = context.progress();
        let force = is_dead(&forest, &old).await.map_err(|error| context.with_resume_advice(&error))?;
        let options = ShrinkOptions { force, safety: context.safety };
        let outcomes = forest.shrink(std::slice::from_ref(&old), options, &mut progress).await;
        let forest = ForestWithNodeAddresses::locate_live(provider, id).await?;
        let (data, failure) = match outcomes.iter().find_map(|(_, _, result)| result.clone().err()) {
            Some(error) => (guard.report_without_comparison(), Some(error)),
            None => {
                // The comparison comes first, because it waits for the leaders with which replicas can be compared.
                let data = guard.compare(&forest, cx.ui).await;
                (data, wait_for_rebuild(context, &forest, &mut progress).await.err())
            }
        };
        drop(progress);
        context.record_nodes();
        if failure.is_none() && data.regressions.is_empty() {
            forest.even_out_leaders(cx.ui).await;
        }
        refresh_client_contexts(provider, id, cx.env, cx.ui).await;
        let problem =
            data_guard::regression_error(&data).or_else(|| Some(context.with_resume_advice(&failure?)));

        let ip = forest.target(new.as_str()).map(|target| target.ip.to_string()).unwrap_or_default();
        let mut nodes = vec![PerNodeCommandResult { node_id: new.into(), ip, status: "pass".to_owned() }];
        nodes.extend(node_actions(&outcomes, "removed"));
        let mut report = MultiNodeCommandReport::new(id, "replace", nodes, problem.as_ref());
        let mut text = report.render_table();
        text.push_str(&data.render());
        report.data_safety = Some(data);
        let report = report.with_cost(provider.cost().await, &mut text);
        Ok(CliCommandResult::new(&report, text).with_error(problem))
    }
}

/// Adds the node that replaces `old`, or finishes adding it, and returns its id once it is healthy.
async fn add_successor<P: MachineProvisioning + ProviderExtras>(
    context: &StepContext<'_, P>,
    old: &NodeId,
) -> Result<NodeId, CliError> {
    let StepContext { provider, forest, .. } = *context;
    let change = |registry: &Registry| record::replace(registry, forest, old, Timestamp::now());
    let (registry, record) = context.read_record()?;
    let (_, updated, nodes) = change(&registry)?;
    if !nodes.is_empty() {
        let additional_nodes = updated.members.len() - record.members.len();
        let prepared = context.prepare(&registry, &record, additional_nodes).await?;
        provider.check_available(&updated, &nodes).await?;
        // Register the resume hint first, because the recorded node outlasts an interruption.
        let progress = context.progress();
        let recorded = update_record(provider.registry_client(), change)?;
        if let Some(error) =
            context.provision(recorded, &prepared, progress).await.to_error(&context.resume_command)
        {
            return Err(error);
        }
    }
    provider.registry_client().read()?.replacements(forest).remove(old).ok_or_else(|| {
        let message = format!("the node that was to replace {old} has been removed by another command");
        context.with_resume_advice(&CliError::new(Reason::NodeUnknown, message))
    })
}

/// Waits until the replicas on all running nodes have caught up. Other nodes than the replaced one may be dead too.
async fn wait_for_rebuild<P: NodeAccess>(
    context: &StepContext<'_, P>,
    forest: &ForestWithNodeAddresses<'_, P>,
    progress: &mut ProgressReporter,
) -> Result<(), CliError> {
    let probes = forest.provider.http().probe_all(&forest.nodes.targets).await.into_iter();
    let running = probes.filter(is_serving);
    let running: Vec<NodeId> = running.map(|probe| probe.target.node).collect();
    forest.wait_for_replicas(&running, context.timeout.unwrap_or(CATCH_UP_TIMEOUT), progress).await
}

/// Resolves the name of the node to replace: a member, or a node whose replacement has begun.
fn resolve_node<'a>(
    name: &str,
    members: &'a [NodeId],
    replaced: impl Iterator<Item = &'a NodeId>,
) -> Result<NodeId, CliError> {
    members.iter().chain(replaced).find(|node| node.as_str() == name).cloned().ok_or_else(|| {
        let known: Vec<String> = members.iter().map(ToString::to_string).collect();
        CliError::not_found(Reason::NodeUnknown, name, &known)
    })
}

/// Fails if a new node could not join, or if `old` could not be removed afterwards, so that no machine is created in
/// vain.
async fn check_replaceable<P: ForestAccess>(
    forest: &ForestWithNodeAddresses<'_, P>,
    old: &NodeId,
) -> Result<(), CliError> {
    forest.nodes.hosts.as_ref().map_err(Clone::clone)?;
    let id = forest.record.id.as_str();
    let membership = NodeMembership::read(forest, old)?;
    let poller = Poller::new(ELECTION_TIMEOUT, POLL_INTERVAL);
    loop {
        let probes = forest.provider.http().probe_all(&forest.nodes.targets).await;
        let unclear_state = needs_forced_removal(id, old, membership, &probes).err();
        let lost_quorum = find_lost_quorum(id, old, &probes);
        // The advice for a lost quorum gives the node up, so a sign of life takes precedence.
        let obstacle = match NodeLiveness::of(old.as_str(), &probes) {
            NodeLiveness::Unconfirmed => lost_quorum.or(unclear_state),
            _ => unclear_state.or(lost_quorum),
        };
        let Some(obstacle) = obstacle else { return Ok(()) };
        poller.pause_or(obstacle).await?;
    }
}

/// Returns an error if no node reports a meta leader, without which the successor of `old` cannot join.
fn find_lost_quorum(forest: &str, old: &NodeId, probes: &[NodeProbeResult]) -> Option<CliError> {
    if probes.iter().any(has_meta_leader) {
        return None;
    }
    let can_rescue = |probe: &&NodeProbeResult| {
        let engine = probe.health.as_ref().map(|health| health.report.engine.kind.as_str());
        probe.target.node != *old && engine.is_ok_and(|kind| kind != EngineKind::Nimsforest.as_str())
    };
    let rescue = probes.iter().find(can_rescue).map(|survivor| {
        format!(
            "; if {old} is permanently lost, run `morpheus ssh {forest} {} -- forest-agent forget {old} --rescue \
             --accept-data-loss`, and then `morpheus grow {forest} --nodes 1`",
            survivor.target.node
        )
    });
    let message = format!(
        "a new node cannot join {forest}, because no node reports a meta leader; nothing was changed; bring the \
         missing nodes back with `morpheus repair {forest}`{}",
        rescue.unwrap_or_default()
    );
    Some(CliError::new(Reason::QuorumLost, message))
}

/// Returns whether the node reports a meta leader that responds. A lost quorum is only a warning in its health checks.
fn has_meta_leader(probe: &NodeProbeResult) -> bool {
    probe.health.as_ref().is_ok_and(|health| {
        let jetstream = &health.report.checks[HealthCheckName::NatsJetstream];
        health.report.leader.is_some() && !jetstream.has_reason(Reason::JetstreamApiUnreachable)
    })
}

/// Returns whether the node's agent responds and reports a working server.
fn is_serving(probe: &NodeProbeResult) -> bool {
    let check = HealthCheckName::NatsServer;
    probe.health.as_ref().is_ok_and(|health| health.report.checks[check].status != HealthStatus::Fail)
}

/// Returns whether `node` cannot hand over its replicas, so that they must be rebuilt from the other nodes.
///
/// # Errors
/// Fails if the registry cannot be read, or if the node's state remains unclear.
async fn is_dead<P: ForestAccess>(
    forest: &ForestWithNodeAddresses<'_, P>,
    node: &NodeId,
) -> Result<bool, CliError> {
    let machine = forest.host(node).map(|host| NodeProbeAddress::with_default_ports(node.clone(), host.ip()));
    let mut targets: Vec<_> = forest.target(node.as_str()).or(machine).into_iter().collect();
    let http = forest.provider.http();
    // This gives an agent that is only slow or restarting the time to respond.
    http.filter_unreachable(targets.clone()).await;
    targets.extend(forest.nodes.targets.iter().filter(|target| target.node != *node).cloned());
    let membership = NodeMembership::read(forest, node)?;
    let poller = Poller::new(ELECTION_TIMEOUT, POLL_INTERVAL);
    loop {
        match needs_forced_removal(
            forest.record.id.as_str(),
            node,
            membership,
            &http.probe_all(&targets).await,
        ) {
            Ok(is_dead) => return Ok(is_dead),
            Err(error) => poller.pause_or(error).await?,
        }
    }
}

/// What the registry says about the node to replace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NodeMembership {
    /// The node has an entry, so its peers report whether they reach it.
    Registered,
    /// The node is a member without an entry, as after a failed first boot.
    Unregistered,
    /// The node is no longer a member, although its machine may still exist.
    Removed,
}

impl NodeMembership {
    fn read<P: ForestAccess>(
        forest: &ForestWithNodeAddresses<'_, P>,
        node: &NodeId,
    ) -> Result<Self, CliError> {
        if !forest.record.members.contains(node) {
            return Ok(Self::Removed);
        }
        let entries = forest.provider.registry_client().read()?.entries(&forest.record.id);
        Ok(if entries.iter().any(|entry| entry.id == node.as_str()) {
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
fn needs_forced_removal(
    forest: &str,
    node: &NodeId,
    membership: NodeMembership,
    probes: &[NodeProbeResult],
) -> Result<bool, CliError> {
    let own_probe = probes.iter().find(|probe| probe.target.node == *node);
    let state = match NodeLiveness::of(node.as_str(), probes) {
        NodeLiveness::Down => return Ok(true),
        // Peers do not report on a node without an entry.
        NodeLiveness::Unconfirmed
            if membership != NodeMembership::Registered && probes.iter().any(has_meta_leader) =>
        {
            return Ok(true);
        }
        // Any node can forge the tombstone that stops a server, so the agent of a removed node must confirm its leave.
        _ if membership == NodeMembership::Removed => return Ok(false),
        _ if own_probe.is_some_and(|probe| probe.health.is_ok()) => {
            return Ok(!own_probe.is_some_and(is_serving));
        }
        NodeLiveness::Responding | NodeLiveness::ClockSkewed => {
            "its agent responds, but without a verified report"
        }
        NodeLiveness::ServerOnly | NodeLiveness::SeenByPeers => {
            "its NATS server seems to be running, but its agent, which moves the replicas, does not respond"
        }
        NodeLiveness::Unconfirmed => "it does not respond, but no peer confirms that it is down",
    };
    let cause = own_probe.and_then(|probe| probe.health.as_ref().err()).map(|error| format!(" ({error})"));
    let remedy = liveness::remedy(forest, node.as_str(), probes);
    let message = format!("{node} was kept: {state}{}; {remedy}", cause.unwrap_or_default());
    Err(CliError::new(Reason::AgentUnreachable, message))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::forest::doctor::tests::{healthy_probe, kill_node, report_mut};
    use crate::forest::probe::NodeProbeError;

    #[test]
    fn lost_quorum_suggests_a_complete_rescue_command_only_where_it_can_work() {
        let advice = |engine: EngineKind| {
            let mut probes = [1, 2].map(healthy_probe);
            kill_node(&mut probes, 1);
            report_mut(&mut probes[0]).leader = None;
            report_mut(&mut probes[0]).engine.kind = engine.as_str().to_owned();
            find_lost_quorum("grove", &probes[1].target.node, &probes).unwrap().to_string()
        };
        let command =
            "ssh grove grove-node-1 -- forest-agent forget grove-node-2 --rescue --accept-data-loss`";
        assert!(advice(EngineKind::NatsServer).contains(command));
        assert!(!advice(EngineKind::Nimsforest).contains("--rescue"));
    }

    #[test]
    fn replace_forces_a_removal_only_on_authenticated_evidence() {
        let decide = |probes: &[NodeProbeResult], membership| {
            needs_forced_removal("grove", &probes[1].target.node, membership, probes).ok()
        };
        let mut probes = [1, 2].map(healthy_probe);
        report_mut(&mut probes[0]).leader = Some("grove-node-1".to_owned());
        assert_eq!(decide(&probes, NodeMembership::Registered), Some(false));

        report_mut(&mut probes[1]).checks[HealthCheckName::NatsServer].status = HealthStatus::Fail;
        assert_eq!(decide(&probes, NodeMembership::Registered), Some(true));
        assert_eq!(decide(&probes, NodeMembership::Removed), Some(false));

        probes[1].health = Err(NodeProbeError::refused());
        probes[1].varz = Err(NodeProbeError::refused());
        assert_eq!(decide(&probes, NodeMembership::Registered), None, "no peer confirms the death");
        assert_eq!(decide(&probes, NodeMembership::Unregistered), Some(true));

        kill_node(&mut probes, 1);
        assert_eq!(decide(&probes, NodeMembership::Registered), Some(true));

        probes[1].health = Err(NodeProbeError::TlsRejected { url: String::new(), cause: String::new() });
        assert_eq!(decide(&probes, NodeMembership::Registered), None, "only TLS fails");

        probes[1].health = Err(NodeProbeError::refused());
        report_mut(&mut probes[0]).checks[HealthCheckName::PeersReachable].peers.as_mut().unwrap()[0].tcp =
            true;
        assert_eq!(decide(&probes, NodeMembership::Registered), None, "a peer reaches the server");
    }
}

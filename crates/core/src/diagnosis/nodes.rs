//! Finds the nodes that give no report, and chooses the way to bring each of them back.

use forest_basics::reason::Reason;
use forest_basics::sanitize;
use forest_basics::time::round_to_seconds;
use jiff::SignedDuration;

use super::operations::repair;
use super::outage::{describe_outage, reflects_outages, unavailable_data, with_failing_requests};
use super::{
    ForestState, MachineState, NodeLiveness, NodeObservation, NodeState, Problem, ProblemSubject, Remedy,
    RemedyAction, Symptom, quorum,
};
use crate::health::NimsforestRole;
use crate::signed_document::MemberState;
use crate::spec::MachineProviderKind;

pub(super) fn find(state: &ForestState<'_>) -> Vec<Problem> {
    let of_forest = |reason, message, effect| state.problem(ProblemSubject::Forest, reason, message, effect);
    if state.nodes.is_empty() {
        return vec![
            of_forest(Reason::ForestEmpty, "the forest has no nodes", "clients cannot connect").failing(),
        ];
    }

    // A standby node is healthy on its own, so only the reports of all nodes show that the application is not running.
    if state.reports().filter(|report| report.role == NimsforestRole::Standby).count() == state.nodes.len() {
        return vec![of_forest(
            Reason::NimsforestNotReady,
            "no node runs NimsForest",
            "its input is not processed",
        )];
    }

    let nodes = state
        .nodes
        .iter()
        .filter(|node| node.observation.report().is_none() || node.machine == MachineState::KeyLost);
    quorum::combine(state, nodes.map(|node| node_problem(state, node)).collect())
}

fn node_problem(state: &ForestState<'_>, node: &NodeState<'_>) -> Problem {
    let is_down = state.is_down(node);
    let (reason, message) = if node.machine == MachineState::KeyLost {
        (Reason::NotAdmitted, "the machine has lost the key that the signed document lists")
    } else if matches!(node.observation, NodeObservation::Unverified) {
        (Reason::AgentUnreachable, node.error.as_deref().unwrap_or("the agent gives no verified report"))
    } else if is_down {
        (Reason::AgentUnreachable, "the node is unreachable")
    } else {
        (Reason::AgentUnreachable, "the agent is unreachable, but the NATS server is still running")
    };

    let effect = if is_down {
        describe_outage(state)
    } else {
        let effect = "the node may not follow changes, or restart its server after a crash";
        with_failing_requests(state, effect.to_owned())
    };

    // An agent that has restarted knows only a part of the outage, so the longest time counts.
    let seconds = state.sightings(node.name).filter_map(|peer| peer.unreachable_seconds).max();
    let age = seconds.and_then(|seconds| seconds.try_into().ok()).map(SignedDuration::from_secs);

    let nodes = vec![node.name.to_owned()];
    let mut problem = Problem {
        nodes: nodes.clone(),
        since: age.and_then(|age| state.now.checked_sub(age).ok()).map(round_to_seconds),
        ..Problem::new(ProblemSubject::Node, reason, message, &effect, remedy(state, node)).failing()
    };
    if let Some(error) = &node.error {
        problem.add_symptom(Symptom {
            reason: Reason::AgentUnreachable.into(),
            nodes,
            message: sanitize::line(error),
        });
    }
    problem
}

fn remedy(state: &ForestState<'_>, node: &NodeState<'_>) -> Remedy {
    let is_in_cloud = state.provider == Some(MachineProviderKind::Hetzner);
    // Only a cloud's API can start a machine that does not respond.
    let may_be_startable = !state.is_reported_silent(node.name) || is_in_cloud;

    match &node.machine {
        MachineState::Startable | MachineState::KeyLost => repair(state),
        MachineState::Uninspected if may_be_startable => repair_or_replace(state, node),
        MachineState::WithoutStore => recreate(state, node),
        MachineState::Unrepairable(error) => state.instruct(&sanitize::line(error)),
        _ => remedy_from_liveness(state, node),
    }
}

/// Returns the remedy for a node whose machine may only be off. A repair waits for minutes if the machine is lost.
fn repair_or_replace(state: &ForestState<'_>, node: &NodeState<'_>) -> Remedy {
    let may_be_lost = state.provider != Some(MachineProviderKind::Local)
        && state.liveness(node) == NodeLiveness::Down
        && state.has_quorum();
    if !may_be_lost {
        return repair(state);
    }
    repair(state).followed_by(&format!(
        "; only if the machine is permanently lost, {}",
        give_up(state, node.name).next
    ))
}

/// Returns the remedy for a node whose machine's state does not suggest one.
fn remedy_from_liveness(state: &ForestState<'_>, node: &NodeState<'_>) -> Remedy {
    let liveness = state.liveness(node);
    if liveness == NodeLiveness::Responding {
        return state.read_logs(node.name);
    }
    if state.provider == Some(MachineProviderKind::Local) {
        let list = format!("pgrep -af forests/{}/{}/", state.forest, node.name);
        return repair(state).after(&format!("resume or kill the hanging processes that `{list}` lists"));
    }
    if !state.is_down(node) {
        return state.instruct(&format!(
            "check the network from {}; if the agent hangs, restart its machine",
            state.observer
        ));
    }

    if liveness == NodeLiveness::Down && state.has_quorum() {
        return give_up(state, node.name)
            .only("power the machine on or restart it; only if it is permanently lost");
    }
    if liveness == NodeLiveness::Unconfirmed && state.provider == Some(MachineProviderKind::Hetzner) {
        return state.instruct(
            "power the machines on; if they are running, test the network with `morpheus config check`",
        );
    }
    state.instruct("power the machine on or restart it, or restore its network")
}

/// Returns the command that carries on without the machine of `name`.
fn give_up(state: &ForestState<'_>, name: &str) -> Remedy {
    let has_successor =
        state.members().any(|member| member.replaces.as_ref().is_some_and(|old| old.as_str() == name));
    let accept_data_loss = unavailable_data(state).next().is_some();
    let node = name.to_owned();
    state.run(match state.members().find(|member| member.id.as_str() == name).map(|member| member.state) {
        Some(MemberState::Leaving) if !has_successor => RemedyAction::ForceRemoval { node, accept_data_loss },
        _ => RemedyAction::Replace { node, needs_machine: state.needs_machine(), accept_data_loss },
    })
}

/// Returns the remedy for a node whose store is gone. Data is given up only when no other node can still have it.
fn recreate(state: &ForestState<'_>, node: &NodeState<'_>) -> Remedy {
    let is_data_safe = unavailable_data(state).next().is_none()
        && (state.is_in_transition(node.name)
            || state.streams.is_some_and(|health| reflects_outages(state, health)));
    if is_data_safe {
        return repair(state);
    }
    match state.down_members().find(|other| other.machine != MachineState::WithoutStore) {
        Some(other) => {
            let other = state.hosts.label(other.name);
            state.instruct(&format!("bring {other} back first, because this node's store is gone"))
        }
        // The agents have yet to report on the streams. A repair reads them itself, and refuses to lose any.
        None if state.has_quorum() && unavailable_data(state).next().is_none() => repair(state),
        None => state
            .run(RemedyAction::Repair { accept_data_loss: true })
            .only("the store is gone; to give up the data that no other node has"),
    }
}

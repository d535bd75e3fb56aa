//! Decides the next action for the witness from the membership plan and the local state. Pure.

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::cluster_record::QuorumWitnessAssignment;
use forest_core::streams::format_name_list;

use crate::membership::plan::QuorumWitnessPlan;
use crate::node::ObservedChildProcess;
use crate::reconciler::steps::ReconcileDecision;

#[derive(Debug, Clone, Default)]
pub(super) struct ObservedQuorumWitnessState {
    /// The witness's process.
    pub(super) child: ObservedChildProcess,
    /// Whether the last request to the supervisor was to stop the witness.
    pub(super) is_stop_requested: bool,
    /// Whether any witness store exists on this node.
    pub(super) has_store: bool,
    /// Streams with a replica on the witness.
    pub(super) streams_on_witness: Vec<String>,
    /// Whether the witness runs, but has failed to list its replicas.
    pub(super) are_streams_unknown: bool,
    /// Further observed state that matters only if the witness should run.
    pub(super) run_state: QuorumWitnessLaunchFacts,
}

/// The actual state that matters when the witness should run.
#[derive(Debug, Clone, Default)]
pub(super) struct QuorumWitnessLaunchFacts {
    /// A problem with the witness's nats-server binary that a download would fix.
    pub(super) binary_problem: Option<Fault>,
    /// Whether the running process is a witness with a different name.
    pub(super) is_other_witness: bool,
    /// Whether the witness's configuration is written and the supervisor has been asked to run it.
    pub(super) is_prepared: bool,
    /// Pid of a witness process that must be restarted.
    pub(super) restart_pid: Option<u32>,
    /// Pid of a witness process that can reload its staged configuration.
    pub(super) reload_pid: Option<u32>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum QuorumWitnessAction {
    /// Stop the witness, for this reason.
    Stop(String),
    /// Delete all witness stores on this node.
    DeleteStores,
    /// Run the witness with the current configuration.
    Run(QuorumWitnessAssignment),
    /// Restart this witness process.
    Restart(u32),
    /// Make this witness process load its staged configuration.
    Reload(QuorumWitnessAssignment, u32),
    /// Move all stream replicas off the named witness.
    MoveReplicas(String),
    /// Assign the witness to this node.
    AssignToSelf,
    /// Bootstrap the meta group with a witness on this node instead of a bootstrap peer, which is named if one was
    /// chosen.
    BootstrapWithWitness(Option<String>),
    /// Mark the named witness as retiring in the cluster record.
    Retire(String),
    /// Send this request about the named witness to the meta leader.
    SendMetaRequest(WitnessStepDownOrRemoval, String),
    /// Delete the named witness's assignment from the cluster record.
    Unassign(String),
}

/// A request to the meta leader about a witness.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WitnessStepDownOrRemoval {
    /// Make the witness step down as meta leader.
    StepDown,
    /// Peer-remove the witness from the meta group.
    PeerRemove,
}

pub(super) fn decide(
    plan: &QuorumWitnessPlan,
    actual: &ObservedQuorumWitnessState,
) -> ReconcileDecision<QuorumWitnessAction> {
    let unneeded = |assignment: &QuorumWitnessAssignment, action| {
        pending(format!("witness {} is no longer needed", assignment.name), action)
    };
    let peer_remove = |name| QuorumWitnessAction::SendMetaRequest(WitnessStepDownOrRemoval::PeerRemove, name);

    match plan {
        QuorumWitnessPlan::NoChange => {
            ReconcileDecision::InSync("witness assignment not checked yet".to_owned())
        }
        QuorumWitnessPlan::Wait(wait) => ReconcileDecision::Waiting(wait.to_fault()),
        QuorumWitnessPlan::Absent => decide_absent(actual, "no witness is needed on this node"),
        QuorumWitnessPlan::Run(assignment) => decide_run(assignment, actual),
        QuorumWitnessPlan::PeerRemoveOrphan(name) => {
            let message = format!("previous witness {name} is still a member of the meta group");
            pending(message, peer_remove(name.clone()))
        }
        QuorumWitnessPlan::AssignHere => pending(
            "the forest has fewer than three nodes again and needs a witness",
            QuorumWitnessAction::AssignToSelf,
        ),
        QuorumWitnessPlan::BootstrapWithWitness(bootstrap_peer) => pending(
            "no peer is available to bootstrap the meta group with",
            QuorumWitnessAction::BootstrapWithWitness(bootstrap_peer.clone()),
        ),
        QuorumWitnessPlan::MarkRetiring(assignment) => {
            unneeded(assignment, QuorumWitnessAction::Retire(assignment.name.clone()))
        }
        QuorumWitnessPlan::StepDown(assignment) => unneeded(
            assignment,
            QuorumWitnessAction::SendMetaRequest(WitnessStepDownOrRemoval::StepDown, assignment.name.clone()),
        ),
        // Move streams first, because one whose only replica is on the witness would be lost.
        QuorumWitnessPlan::PeerRemove(assignment) if !actual.streams_on_witness.is_empty() => {
            unneeded(assignment, QuorumWitnessAction::MoveReplicas(assignment.name.clone()))
        }
        QuorumWitnessPlan::PeerRemove(assignment) if actual.are_streams_unknown => {
            let message =
                format!("witness {} is not removed until it has listed its replicas", assignment.name);
            ReconcileDecision::Waiting(Fault::new(Reason::WitnessDown, message))
        }
        QuorumWitnessPlan::PeerRemove(assignment) => {
            unneeded(assignment, peer_remove(assignment.name.clone()))
        }
        // Delete the assignment first, because a witness whose store is gone must never be started again under that
        // name. The store is then deleted like that of any unneeded witness.
        QuorumWitnessPlan::Unassign(assignment) if actual.child.stopped => {
            unneeded(assignment, QuorumWitnessAction::Unassign(assignment.name.clone()))
        }
        QuorumWitnessPlan::Stop(assignment) | QuorumWitnessPlan::Unassign(assignment) => unneeded(
            assignment,
            QuorumWitnessAction::Stop(format!("{} was removed from the meta group", assignment.name)),
        ),
    }
}

/// Returns the next action when no witness should run on this node, for the reason `cause`.
pub(super) fn decide_absent(
    actual: &ObservedQuorumWitnessState,
    cause: &str,
) -> ReconcileDecision<QuorumWitnessAction> {
    let action = match (actual.is_stop_requested && actual.child.stopped, actual.has_store) {
        (true, false) => return ReconcileDecision::InSync(cause.to_owned()),
        (true, true) => QuorumWitnessAction::DeleteStores,
        (false, _) => QuorumWitnessAction::Stop(cause.to_owned()),
    };
    let message = "an unneeded witness on this node has not been cleaned up yet";
    pending(message, action)
}

fn pending(
    message: impl Into<String>,
    action: QuorumWitnessAction,
) -> ReconcileDecision<QuorumWitnessAction> {
    ReconcileDecision::Pending(Fault::new(Reason::WitnessDown, message), action)
}

fn decide_run(
    assignment: &QuorumWitnessAssignment,
    actual: &ObservedQuorumWitnessState,
) -> ReconcileDecision<QuorumWitnessAction> {
    let name = &assignment.name;
    let run = &actual.run_state;

    if let Some(fault) = &run.binary_problem {
        return ReconcileDecision::Pending(fault.clone(), QuorumWitnessAction::Run(assignment.clone()));
    }
    if run.is_other_witness {
        let message = format!("a witness with a different name is running and must be replaced by {name}");
        return pending(message, QuorumWitnessAction::Stop(format!("replaced by witness {name}")));
    }
    if !run.is_prepared {
        return pending(
            format!("witness {name} is not running with the current configuration yet"),
            QuorumWitnessAction::Run(assignment.clone()),
        );
    }

    if let Some(pid) = run.restart_pid {
        return pending(format!("witness {name} needs a restart"), QuorumWitnessAction::Restart(pid));
    }
    if let Some(pid) = run.reload_pid {
        return pending(
            format!("witness {name} needs a reload"),
            QuorumWitnessAction::Reload(assignment.clone(), pid),
        );
    }

    if !actual.streams_on_witness.is_empty() {
        let streams = format_name_list(&actual.streams_on_witness);
        let message =
            format!("witness {name} must not hold data, but has replicas of these streams: {streams}");
        return ReconcileDecision::Pending(
            Fault::new(Reason::StreamOnWitness, message),
            QuorumWitnessAction::MoveReplicas(name.clone()),
        );
    }

    ReconcileDecision::InSync(format!("set to run witness {name}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const EXITED: ObservedChildProcess = ObservedChildProcess::EXITED;

    fn action_of(
        plan: &QuorumWitnessPlan,
        actual: &ObservedQuorumWitnessState,
    ) -> Option<QuorumWitnessAction> {
        match decide(plan, actual) {
            ReconcileDecision::Pending(_, action) => Some(action),
            ReconcileDecision::InSync(_) | ReconcileDecision::Waiting(_) => None,
        }
    }

    fn test_assignment() -> QuorumWitnessAssignment {
        QuorumWitnessAssignment {
            node: "n1".to_owned(),
            name: "w-n1-1".to_owned(),
            epoch: 1,
            retiring: false,
        }
    }

    #[test]
    fn unneeded_quorum_witness_is_stopped_before_its_store_is_deleted() {
        let mut actual =
            ObservedQuorumWitnessState { has_store: true, ..ObservedQuorumWitnessState::default() };
        assert!(matches!(action_of(&QuorumWitnessPlan::Absent, &actual), Some(QuorumWitnessAction::Stop(_))));
        actual.is_stop_requested = true;
        assert!(
            matches!(action_of(&QuorumWitnessPlan::Absent, &actual), Some(QuorumWitnessAction::Stop(_))),
            "the witness has not exited yet"
        );
        actual.child = EXITED;
        assert_eq!(action_of(&QuorumWitnessPlan::Absent, &actual), Some(QuorumWitnessAction::DeleteStores));
        actual.has_store = false;
        assert_eq!(action_of(&QuorumWitnessPlan::Absent, &actual), None);
    }

    #[test]
    fn quorum_witness_is_peer_removed_after_its_streams_move_and_unassigned_after_it_stops() {
        let mut actual = ObservedQuorumWitnessState {
            streams_on_witness: vec!["ORDERS".to_owned()],
            ..ObservedQuorumWitnessState::default()
        };
        let name = test_assignment().name;
        assert_eq!(
            action_of(&QuorumWitnessPlan::PeerRemove(test_assignment()), &actual),
            Some(QuorumWitnessAction::MoveReplicas(name.clone()))
        );
        actual.streams_on_witness.clear();
        let request =
            QuorumWitnessAction::SendMetaRequest(WitnessStepDownOrRemoval::PeerRemove, name.clone());
        assert_eq!(action_of(&QuorumWitnessPlan::PeerRemove(test_assignment()), &actual), Some(request));
        assert!(matches!(
            action_of(&QuorumWitnessPlan::Unassign(test_assignment()), &actual),
            Some(QuorumWitnessAction::Stop(_))
        ));
        actual.child = EXITED;
        assert_eq!(
            action_of(&QuorumWitnessPlan::Unassign(test_assignment()), &actual),
            Some(QuorumWitnessAction::Unassign(name))
        );
    }

    #[test]
    fn quorum_witness_is_not_peer_removed_while_its_replicas_are_unknown() {
        let actual =
            ObservedQuorumWitnessState { are_streams_unknown: true, ..ObservedQuorumWitnessState::default() };

        let decision = decide(&QuorumWitnessPlan::PeerRemove(test_assignment()), &actual);

        assert!(matches!(decision, ReconcileDecision::Waiting(_)));
    }

    #[test]
    fn quorum_witness_is_configured_before_it_is_restarted_or_its_streams_are_moved() {
        let fault = Fault::new(Reason::DownloadFailed, "not found");
        let run_state = QuorumWitnessLaunchFacts {
            reload_pid: None,
            binary_problem: Some(fault),
            is_other_witness: true,
            is_prepared: false,
            restart_pid: Some(7),
        };
        let mut actual = ObservedQuorumWitnessState {
            streams_on_witness: vec!["ORDERS".to_owned()],
            run_state,
            ..ObservedQuorumWitnessState::default()
        };
        let next_action = |actual: &ObservedQuorumWitnessState| {
            action_of(&QuorumWitnessPlan::Run(test_assignment()), actual)
        };
        assert_eq!(next_action(&actual), Some(QuorumWitnessAction::Run(test_assignment())));
        actual.run_state.binary_problem = None;
        assert!(matches!(next_action(&actual), Some(QuorumWitnessAction::Stop(_))));
        actual.run_state.is_other_witness = false;
        assert_eq!(next_action(&actual), Some(QuorumWitnessAction::Run(test_assignment())));
        actual.run_state.is_prepared = true;
        assert_eq!(next_action(&actual), Some(QuorumWitnessAction::Restart(7)));
        actual.run_state.restart_pid = None;
        assert_eq!(next_action(&actual), Some(QuorumWitnessAction::MoveReplicas(test_assignment().name)));
        actual.streams_on_witness.clear();
        assert_eq!(next_action(&actual), None);
    }
}

//! Decides the next action for the witness from the membership plan and the local state. Pure.

use forest_core::reason::Reason;
use forest_core::secrets::Duty;

use crate::cluster::machine::WitnessPlan;
use crate::fault::Fault;
use crate::node::ChildView;
use crate::steps::Verdict;

#[derive(Debug, Clone, Default)]
pub(super) struct Found {
    /// The witness's process.
    pub(super) child: ChildView,
    /// Whether the last request to the supervisor was to stop the witness.
    pub(super) is_unwanted: bool,
    /// Whether any witness store exists on this node.
    pub(super) is_stored: bool,
    /// Streams with a replica on the witness.
    pub(super) strays: Vec<String>,
    /// Further inputs that apply if the witness should run.
    pub(super) run: Run,
}

/// The actual state that matters when the witness should run.
#[derive(Debug, Clone, Default)]
pub(super) struct Run {
    /// A problem with the binary that a download would fix.
    pub(super) program: Option<Fault>,
    /// Whether the running process is a witness with a different name.
    pub(super) is_anothers: bool,
    /// Whether the configuration is written with the current credentials and the supervisor has been asked to run it.
    pub(super) is_prepared: bool,
    /// Pid of a process that must be restarted.
    pub(super) outdated: Option<u32>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Deed {
    /// Stop the witness, for this reason.
    Stop(String),
    /// Delete all witness stores on this node.
    DeleteStores,
    /// Run the witness with the current configuration.
    Run(Duty),
    /// Restart this witness process, or reload it if only the certificate changed.
    Replace(u32),
    /// Move all stream replicas off the named witness.
    ClearStrays(String),
    /// Assign the witness to this node.
    Take,
    /// Bootstrap with a witness on this node instead of a bootstrap peer, which is named if one was chosen.
    FallBack(Option<String>),
    /// Mark the named witness as retiring in the cluster record.
    Retire(String),
    /// Send this request about the named witness to the meta leader.
    Order(Order, String),
    /// Delete the named witness's assignment from the cluster record.
    Discharge(String),
}

/// A request to the meta leader about a witness.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Order {
    /// Make the witness step down as meta leader.
    StepDown,
    /// Peer-remove the witness from the meta group.
    Remove,
}

pub(super) fn decide(plan: &WitnessPlan, found: &Found) -> Verdict<Deed> {
    let due = |message: String, deed| Verdict::Due(Fault::new(Reason::WitnessDown, message), deed);
    let gone = |duty: &Duty, deed| due(format!("witness {} is no longer needed", duty.name), deed);
    match plan {
        WitnessPlan::Leave => Verdict::Stands("witness assignment not checked yet".to_owned()),
        WitnessPlan::Wait(wait) => Verdict::Waits(wait.fault()),
        WitnessPlan::Absent => absent(found, "no witness is needed on this node"),
        WitnessPlan::Run(duty) => run(duty, found),
        WitnessPlan::RemoveGhost(name) => {
            let message = format!("previous witness {name} is still a member of the meta group");
            due(message, Deed::Order(Order::Remove, name.clone()))
        }
        WitnessPlan::Take => due("the forest has fewer than three nodes again and needs a witness".to_owned(), Deed::Take),
        WitnessPlan::FallBack(partner) => {
            due("no peer is available to bootstrap the meta group with".to_owned(), Deed::FallBack(partner.clone()))
        }
        WitnessPlan::Retire(duty) => gone(duty, Deed::Retire(duty.name.clone())),
        WitnessPlan::StepDown(duty) => gone(duty, Deed::Order(Order::StepDown, duty.name.clone())),
        // Move streams first, because one whose only replica is on the witness would be lost.
        WitnessPlan::Remove(duty) if !found.strays.is_empty() => {
            gone(duty, Deed::ClearStrays(duty.name.clone()))
        }
        WitnessPlan::Remove(duty) => gone(duty, Deed::Order(Order::Remove, duty.name.clone())),
        // Delete the assignment first, because a witness whose store is gone must never be started again under that
        // name. The store is then deleted like that of any unneeded witness.
        WitnessPlan::Discharge(duty) if found.child.stopped => gone(duty, Deed::Discharge(duty.name.clone())),
        WitnessPlan::Stop(duty) | WitnessPlan::Discharge(duty) => {
            gone(duty, Deed::Stop(format!("{} was removed from the meta group", duty.name)))
        }
    }
}

/// Returns the next action when no witness should run on this node, for the reason `cause`.
pub(super) fn absent(found: &Found, why: &str) -> Verdict<Deed> {
    let deed = match (found.is_unwanted && found.child.stopped, found.is_stored) {
        (true, false) => return Verdict::Stands(why.to_owned()),
        (true, true) => Deed::DeleteStores,
        (false, _) => Deed::Stop(why.to_owned()),
    };
    let message = "an unneeded witness on this node has not been cleaned up yet";
    Verdict::Due(Fault::new(Reason::WitnessDown, message), deed)
}

fn run(duty: &Duty, found: &Found) -> Verdict<Deed> {
    let (name, run) = (&duty.name, &found.run);
    let due = |message: String, deed| Verdict::Due(Fault::new(Reason::WitnessDown, message), deed);
    if let Some(fault) = &run.program {
        return Verdict::Due(fault.clone(), Deed::Run(duty.clone()));
    }
    if run.is_anothers {
        let message = format!("a witness with a different name is running and must be replaced by {name}");
        return due(message, Deed::Stop(format!("replaced by witness {name}")));
    }
    if !run.is_prepared {
        return due(format!("witness {name} is not running with the current configuration yet"), Deed::Run(duty.clone()));
    }
    if let Some(pid) = run.outdated {
        return due(format!("witness {name} needs a restart"), Deed::Replace(pid));
    }
    if !found.strays.is_empty() {
        let streams = found.strays.join(", ");
        let message = format!("witness {name} must not hold data, but has replicas of these streams: {streams}");
        return Verdict::Due(Fault::new(Reason::StreamOnWitness, message), Deed::ClearStrays(name.clone()));
    }
    Verdict::Stands(format!("set to run witness {name}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const ENDED: ChildView = ChildView { pid: None, active: false, stopped: true };

    fn deed(plan: &WitnessPlan, found: &Found) -> Option<Deed> {
        match decide(plan, found) {
            Verdict::Due(_, deed) => Some(deed),
            Verdict::Stands(_) | Verdict::Waits(_) => None,
        }
    }

    fn duty() -> Duty {
        Duty { node: "n1".to_owned(), name: "w-n1-1".to_owned(), epoch: 1, retiring: false }
    }

    #[test]
    fn unneeded_witness_is_stopped_before_its_store_is_deleted() {
        let mut found = Found { is_stored: true, ..Found::default() };
        assert!(matches!(deed(&WitnessPlan::Absent, &found), Some(Deed::Stop(_))));
        found.is_unwanted = true;
        assert!(matches!(deed(&WitnessPlan::Absent, &found), Some(Deed::Stop(_))), "the witness has not exited yet");
        found.child = ENDED;
        assert_eq!(deed(&WitnessPlan::Absent, &found), Some(Deed::DeleteStores));
        found.is_stored = false;
        assert_eq!(deed(&WitnessPlan::Absent, &found), None);
    }

    #[test]
    fn witness_is_peer_removed_after_its_streams_move_and_unassigned_after_it_stops() {
        let mut found = Found { strays: vec!["ORDERS".to_owned()], ..Found::default() };
        let name = duty().name;
        assert_eq!(deed(&WitnessPlan::Remove(duty()), &found), Some(Deed::ClearStrays(name.clone())));
        found.strays.clear();
        let order = Deed::Order(Order::Remove, name.clone());
        assert_eq!(deed(&WitnessPlan::Remove(duty()), &found), Some(order));
        assert!(matches!(deed(&WitnessPlan::Discharge(duty()), &found), Some(Deed::Stop(_))));
        found.child = ENDED;
        assert_eq!(deed(&WitnessPlan::Discharge(duty()), &found), Some(Deed::Discharge(name)));
    }

    #[test]
    fn witness_is_configured_before_it_is_restarted_or_its_streams_are_moved() {
        let fault = Fault::new(Reason::DownloadFailed, "not found");
        let run = Run { program: Some(fault), is_anothers: true, is_prepared: false, outdated: Some(7) };
        let mut found = Found { strays: vec!["ORDERS".to_owned()], run, ..Found::default() };
        let next = |found: &Found| deed(&WitnessPlan::Run(duty()), found);
        assert_eq!(next(&found), Some(Deed::Run(duty())));
        found.run.program = None;
        assert!(matches!(next(&found), Some(Deed::Stop(_))));
        found.run.is_anothers = false;
        assert_eq!(next(&found), Some(Deed::Run(duty())));
        found.run.is_prepared = true;
        assert_eq!(next(&found), Some(Deed::Replace(7)));
        found.run.outdated = None;
        assert_eq!(next(&found), Some(Deed::ClearStrays(duty().name)));
        found.strays.clear();
        assert_eq!(next(&found), None);
    }
}

//! What is next for the witness, by the group's plan and by what is here. Pure.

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
    /// The supervisor was last asked to stop it.
    pub(super) is_unwanted: bool,
    /// Stores of witnesses lie here.
    pub(super) is_stored: bool,
    /// Streams with a replica on the witness.
    pub(super) strays: Vec<String>,
    /// Where it is to run, what bears on that.
    pub(super) run: Run,
}

/// What bears on a run.
#[derive(Debug, Clone, Default)]
pub(super) struct Run {
    /// What is wrong with its executable, where fetching it puts that right.
    pub(super) program: Option<Fault>,
    /// What runs is the witness of another name.
    pub(super) is_anothers: bool,
    /// It is asked for, by what is written, which has the present credentials.
    pub(super) is_prepared: bool,
    /// This process is to make way for the next.
    pub(super) outdated: Option<u32>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Deed {
    /// It does not run, for this reason.
    Stop(String),
    /// The stores of all that were here go.
    DeleteStores,
    /// It runs, by what is configured now.
    Run(Duty),
    /// This process of it makes way for the next.
    Replace(u32),
    /// The streams that lie on this one go elsewhere.
    ClearStrays(String),
    /// This node takes the duty.
    Take,
    /// The same in place of this partner, or of none.
    FallBack(Option<String>),
    /// It is recorded that this one may be taken out.
    Retire(String),
    /// The meta leader is told so of this one.
    Order(Order, String),
    /// It is recorded that this one is no more.
    Discharge(String),
}

/// What the meta leader is told.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Order {
    /// It gives up leading.
    StepDown,
    /// It goes out of the group.
    Remove,
}

pub(super) fn decide(plan: &WitnessPlan, found: &Found) -> Verdict<Deed> {
    let due = |message: String, deed| Verdict::Due(Fault::new(Reason::WitnessDown, message), deed);
    let gone = |duty: &Duty, deed| due(format!("the witness {} is needed no more", duty.name), deed);
    match plan {
        WitnessPlan::Leave => Verdict::Stands("whose the witness is was not read in this life".to_owned()),
        WitnessPlan::Wait(wait) => Verdict::Waits(wait.fault()),
        WitnessPlan::Absent => absent(found, "no witness is needed here"),
        WitnessPlan::Run(duty) => run(duty, found),
        WitnessPlan::RemoveGhost(name) => {
            let message = format!("the witness {name} of before is still counted");
            due(message, Deed::Order(Order::Remove, name.clone()))
        }
        WitnessPlan::Take => due("the forest is small again and has no witness".to_owned(), Deed::Take),
        WitnessPlan::FallBack(partner) => {
            due("no partner has come to found the group with".to_owned(), Deed::FallBack(partner.clone()))
        }
        WitnessPlan::Retire(duty) => gone(duty, Deed::Retire(duty.name.clone())),
        WitnessPlan::StepDown(duty) => gone(duty, Deed::Order(Order::StepDown, duty.name.clone())),
        // A stream that lies there alone would be lost with it.
        WitnessPlan::Remove(duty) if !found.strays.is_empty() => {
            gone(duty, Deed::ClearStrays(duty.name.clone()))
        }
        WitnessPlan::Remove(duty) => gone(duty, Deed::Order(Order::Remove, duty.name.clone())),
        // First the record: a name whose store is gone must never be started again. The store goes then, as that of any
        // witness that has no place here.
        WitnessPlan::Discharge(duty) if found.child.stopped => gone(duty, Deed::Discharge(duty.name.clone())),
        WitnessPlan::Stop(duty) | WitnessPlan::Discharge(duty) => {
            gone(duty, Deed::Stop(format!("{} is out of the group", duty.name)))
        }
    }
}

/// None has a place here, for the reason `why`.
pub(super) fn absent(found: &Found, why: &str) -> Verdict<Deed> {
    let deed = match (found.is_unwanted && found.child.stopped, found.is_stored) {
        (true, false) => return Verdict::Stands(why.to_owned()),
        (true, true) => Deed::DeleteStores,
        (false, _) => Deed::Stop(why.to_owned()),
    };
    let message = "a witness that is not needed here is not cleared away yet";
    Verdict::Due(Fault::new(Reason::WitnessDown, message), deed)
}

fn run(duty: &Duty, found: &Found) -> Verdict<Deed> {
    let (name, run) = (&duty.name, &found.run);
    let due = |message: String, deed| Verdict::Due(Fault::new(Reason::WitnessDown, message), deed);
    if let Some(fault) = &run.program {
        return Verdict::Due(fault.clone(), Deed::Run(duty.clone()));
    }
    if run.is_anothers {
        let message = format!("a witness of another name makes way for {name}");
        return due(message, Deed::Stop(format!("it makes way for {name}")));
    }
    if !run.is_prepared {
        return due(format!("the witness {name} is not as it should be yet"), Deed::Run(duty.clone()));
    }
    if let Some(pid) = run.outdated {
        return due(format!("the witness {name} is to be restarted"), Deed::Replace(pid));
    }
    if !found.strays.is_empty() {
        let streams = found.strays.join(", ");
        let message = format!("on the witness {name}, which is no place for data: {streams}");
        return Verdict::Due(Fault::new(Reason::StreamOnWitness, message), Deed::ClearStrays(name.clone()));
    }
    Verdict::Stands(format!("the witness {name} is wanted"))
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
    fn one_without_a_place_is_stopped_before_its_store_goes() {
        let mut found = Found { is_stored: true, ..Found::default() };
        assert!(matches!(deed(&WitnessPlan::Absent, &found), Some(Deed::Stop(_))));
        found.is_unwanted = true;
        assert!(matches!(deed(&WitnessPlan::Absent, &found), Some(Deed::Stop(_))), "it has not ended yet");
        found.child = ENDED;
        assert_eq!(deed(&WitnessPlan::Absent, &found), Some(Deed::DeleteStores));
        found.is_stored = false;
        assert_eq!(deed(&WitnessPlan::Absent, &found), None);
    }

    #[test]
    fn one_is_taken_out_only_once_no_stream_lies_there_and_forgotten_only_once_it_has_ended() {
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
    fn a_run_is_prepared_before_anything_is_replaced_or_moved() {
        let fault = Fault::new(Reason::DownloadFailed, "not there");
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

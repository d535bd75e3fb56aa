//! Decides whether the engine may run, in the cases that cannot wait for the engine step. That step may be queued behind
//! a pass that hangs on the share, or act on a state that has changed since. This module does no I/O.

use forest_core::health::ReconcileStepName;

use crate::node::ObservedNodeState;

/// The moment at which the reconciler asks whether the engine may run.
#[derive(Debug, Clone, Copy)]
pub(super) enum EngineGuardEvent {
    AgentStarted,
    StepChecked(ReconcileStepName),
    /// The store's disk has become full, or has space again.
    DiskChanged,
    /// A step has requested a run, possibly before the node was removed or its disk became full.
    StartRequested,
}

/// Returns why the engine must not run after `event`, or `None` if that is left to the engine step.
pub(super) fn stop_reason(observed: &ObservedNodeState, event: EngineGuardEvent) -> Option<String> {
    let removed_at = observed.share.removed_at.as_ref();
    let removal = removed_at.map(|time| format!("the node was removed from the forest at {time}"));
    // The next write may fail, so there is no time for the gate or a drain.
    let full_disk = observed.full_disk.as_ref().map(|fault| fault.message.clone());
    let must_stop_without_store = observed.vanished_store.is_some_and(|store| store.must_stop);

    match event {
        // Only the check itself has just seen that the other servers keep a quorum.
        EngineGuardEvent::StepChecked(ReconcileStepName::DataDir) if must_stop_without_store => {
            Some("its store has vanished".to_owned())
        }
        EngineGuardEvent::AgentStarted | EngineGuardEvent::StepChecked(_) => removal,
        EngineGuardEvent::DiskChanged => full_disk,
        EngineGuardEvent::StartRequested => removal.or(full_disk),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use forest_basics::fault::Fault;
    use forest_basics::reason::Reason;

    use super::*;
    use crate::node::VanishedStore;

    const REMOVED: Option<&str> = Some("the node was removed from the forest at noon");
    const FULL: Option<&str> = Some("the disk is full");
    const VANISHED: Option<&str> = Some("its store has vanished");

    fn observed_with(conditions: &[&str]) -> ObservedNodeState {
        let mut observed = ObservedNodeState::default();
        let store = |must_stop| Some(VanishedStore { since: Instant::now(), must_stop });
        for condition in conditions {
            match *condition {
                "removed" => observed.share.removed_at = Some("noon".into()),
                "full" => observed.full_disk = Some(Fault::new(Reason::DataDir, "the disk is full")),
                "vanished" => observed.vanished_store = store(true),
                "vanished but needed" => observed.vanished_store = store(false),
                other => panic!("unknown condition: {other}"),
            }
        }
        observed
    }

    #[test]
    fn each_condition_stops_the_engine_at_its_own_events() {
        let events = [
            EngineGuardEvent::AgentStarted,
            EngineGuardEvent::StepChecked(ReconcileStepName::Document),
            EngineGuardEvent::StepChecked(ReconcileStepName::DataDir),
            EngineGuardEvent::DiskChanged,
            EngineGuardEvent::StartRequested,
        ];
        let cases: [(&[&str], _); 9] = [
            (&[], [None; 5]),
            (&["vanished but needed"], [None; 5]),
            (&["vanished"], [None, None, VANISHED, None, None]),
            (&["full"], [None, None, None, FULL, FULL]),
            (&["removed"], [REMOVED, REMOVED, REMOVED, None, REMOVED]),
            (&["full", "vanished"], [None, None, VANISHED, FULL, FULL]),
            (&["removed", "vanished"], [REMOVED, REMOVED, VANISHED, None, REMOVED]),
            (&["removed", "full"], [REMOVED, REMOVED, REMOVED, FULL, REMOVED]),
            (&["removed", "full", "vanished"], [REMOVED, REMOVED, VANISHED, FULL, REMOVED]),
        ];

        for (conditions, expected) in cases {
            let observed = observed_with(conditions);
            for (event, expected) in events.into_iter().zip(expected) {
                assert_eq!(stop_reason(&observed, event).as_deref(), expected, "{conditions:?} at {event:?}");
            }
        }
    }
}

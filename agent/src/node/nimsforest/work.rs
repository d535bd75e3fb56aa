//! The work that NimsForest has in its memory, and the warning about work that it has lost.

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_host::supervisor::WorkByComponent;
use tokio::sync::watch;

use crate::servers::engine::nimsforest::logged_work::busy_components;

#[derive(Debug, Default)]
struct NimsforestWork {
    logged: WorkByComponent,
    /// The process that a planned stop was last about to end, and the components whose work it discarded.
    planned_stop: Option<(u32, Vec<String>)>,
}

/// Handle of what is known about NimsForest's work. Clones share the state.
#[derive(Debug, Clone, Default)]
pub struct NimsforestWorkHandle {
    work: watch::Sender<NimsforestWork>,
    /// The message of the current warning.
    loss: watch::Sender<Option<String>>,
}

impl NimsforestWorkHandle {
    /// Returns the work of the running process, according to its log.
    pub fn logged(&self) -> WorkByComponent {
        self.work.borrow().logged.clone()
    }

    /// Sets the result of [`Self::logged`].
    pub fn set_logged(&self, logged: WorkByComponent) {
        self.work.send_modify(|work| work.logged = logged);
    }

    /// Records that a planned stop is about to end the process `pid`, and discards the work of the `busy` components.
    pub fn record_planned_stop(&self, pid: u32, busy: Vec<String>) {
        self.record_loss("was stopped", &busy);
        self.work.send_modify(|work| work.planned_stop = Some((pid, busy)));
    }

    /// Returns the components whose work the last planned stop discarded.
    pub fn discarded(&self) -> Vec<String> {
        self.work.borrow().planned_stop.as_ref().map(|(_, busy)| busy.clone()).unwrap_or_default()
    }

    /// Records the `logged` work with which a process has exited. Its `pid` is `None` if no agent was running then.
    pub fn record_exit(&self, pid: Option<u32>, logged: &WorkByComponent) {
        // A drain knows better than the log alone whether there was any work.
        let was_planned =
            self.work.borrow().planned_stop.as_ref().is_some_and(|(stopped, _)| pid == Some(*stopped));
        if !was_planned {
            self.record_loss("exited", &busy_components(logged));
        }
    }

    /// Starts the warning that NimsForest ended while the `busy` components were working, unless there were none.
    /// `event` completes a sentence about NimsForest, as `was stopped` does.
    pub fn record_loss(&self, event: &str, busy: &[String]) {
        if busy.is_empty() {
            return;
        }

        let message = format!(
            "NimsForest {event} while it was working, so tasks or replies may be lost (busy: {})",
            busy.join(", ")
        );
        tracing::warn!("{message}");
        self.set_loss(Some(message));
    }

    /// Replaces or ends the warning.
    pub fn set_loss(&self, message: Option<String>) {
        self.loss.send_replace(message);
    }

    /// Returns a receiver of the warning's message.
    pub fn subscribe_to_loss(&self) -> watch::Receiver<Option<String>> {
        self.loss.subscribe()
    }

    /// Returns the warning about lost work, if there is one.
    pub fn loss_fault(&self) -> Option<Fault> {
        let fault = Fault::new(Reason::NimsforestWorkLost, self.loss.borrow().clone()?);
        Some(
            fault.with_public_message(
                "NimsForest stopped while it was working, so tasks or replies may be lost",
            ),
        )
    }
}

#[cfg(test)]
mod tests {
    use forest_host::supervisor::LoggedWork;

    use super::*;

    fn busy_chat() -> WorkByComponent {
        [("nim chat".to_owned(), LoggedWork { unfinished: 1, finished: 0 })].into()
    }

    #[test]
    fn unplanned_exit_of_a_busy_process_is_reported_with_the_component() {
        let handle = NimsforestWorkHandle::default();
        handle.record_exit(Some(6), &WorkByComponent::new());
        assert_eq!(handle.loss_fault(), None);

        handle.record_exit(Some(7), &busy_chat());

        assert!(handle.loss_fault().unwrap().message.ends_with("(busy: nim chat)"));
    }

    #[test]
    fn planned_stop_is_reported_only_if_it_discards_work() {
        let handle = NimsforestWorkHandle::default();
        handle.record_planned_stop(7, Vec::new());
        handle.record_exit(Some(7), &busy_chat());
        assert_eq!(handle.loss_fault(), None);

        handle.record_planned_stop(8, vec!["nim chat".to_owned()]);

        assert!(handle.loss_fault().is_some());
    }
}

//! Schedules reconcile passes: immediately after an event, otherwise on a timer that slows down while the node is idle.

use std::sync::Arc;
use std::time::{Duration, Instant};

use forest_core::reason::Reason;

use super::{Reconciler, ReconcilerJobResult};
use crate::node::ObservedStateUpdate;
use crate::reconciler::diagnosis::is_port_free;
use crate::reconciler::state_machine::{ReconcileEvent, ReconcileStepState};
use crate::steps::{ReconcileStepCheckOutcome, ReconcileStepName, ReconcileStepSyncStatus};

/// Maximum time between reads of the share, even if no change is detected.
const SHARE_REREAD_INTERVAL: Duration = Duration::from_secs(60);

impl Reconciler {
    /// Starts a full reconcile pass immediately and ends the idle period.
    pub(super) fn reconcile_now(&mut self) {
        self.idle_tracker.record_activity(Instant::now());
        self.publish_idle(false);
        self.skip_share_read = false;
        self.handle_event(ReconcileEvent::PassRequested);
    }

    /// Handles a `poll_interval` tick. Returns whether a reconcile pass was due.
    pub(super) fn handle_poll_tick(&mut self) -> bool {
        let now = Instant::now();
        if self.machine.first_out_of_sync().is_some() || self.observed.engine.pid().is_none() {
            self.idle_tracker.record_activity(now);
        }
        self.publish_idle(self.idle_tracker.is_idle(now));
        let should_poll = self.idle_tracker.try_start_poll(self.settings.poll_interval, now);
        if should_poll {
            self.skip_share_read = self.can_skip_share(now);
            if !self.skip_share_read {
                self.last_share_read = now;
            }
            self.recheck_port_in_use();
            self.handle_event(ReconcileEvent::PassRequested);
        }
        should_poll
    }

    /// Returns whether this reconcile pass may skip reading the share. Every read is a network request, made by every
    /// node for as long as it runs. Skipping is safe while the registry watcher works, because it detects changes and
    /// an unresponsive share.
    fn can_skip_share(&self, now: Instant) -> bool {
        let is_idle = self.observed.is_idle && self.observed.share.quarantined_files.is_empty();
        self.settings.share.is_some()
            && is_idle
            && now < self.last_share_read + SHARE_REREAD_INTERVAL
            && self.registry_changes.is_watcher_healthy(now)
    }

    /// Returns the cached check result of a reconcile step that reads the share, if this pass skips the share.
    pub(super) fn cached_check(&self, name: ReconcileStepName) -> Option<ReconcileStepCheckOutcome> {
        let record = self.machine.record(name).filter(|_| self.skip_share_read)?;
        let ReconcileStepState::InSync(detail) = &record.state else { return None };
        let updates = match name {
            ReconcileStepName::Share => Vec::new(),
            ReconcileStepName::Secrets => {
                let mut snapshot = self.observed.share.secrets.clone()?;
                Arc::make_mut(&mut snapshot).read_at = Some(Instant::now());
                vec![ObservedStateUpdate::Secrets(snapshot)]
            }
            ReconcileStepName::Registry => {
                let mut snapshot = self.observed.share.registry.clone()?;
                Arc::make_mut(&mut snapshot).read_at = Some(Instant::now());
                vec![ObservedStateUpdate::Registry(snapshot)]
            }
            _ => return None,
        };
        Some(ReconcileStepCheckOutcome::new(Ok(ReconcileStepSyncStatus::InSync(detail.clone())), updates))
    }

    /// Publishes the idle state, so that the prober slows down too.
    fn publish_idle(&mut self, is_idle: bool) {
        if std::mem::replace(&mut self.observed.is_idle, is_idle) != is_idle {
            self.observed_tx.send_replace(self.observed.clone());
        }
    }

    /// Starts a reconcile pass immediately if the store directory has disappeared or been replaced.
    pub(super) fn handle_store_inode(&mut self, inode: Option<(u64, u64)>) {
        if std::mem::replace(&mut self.store_inode, inode) != inode {
            self.reconcile_now();
        }
    }

    fn recheck_port_in_use(&mut self) {
        if self.diagnosis.as_ref().is_none_or(|fault| fault.reason != Reason::EnginePortTaken) {
            return;
        }
        let tail = self.engine.borrow().log_tail.clone();
        let port_check = tokio::task::spawn_blocking(move || is_port_free(&tail));
        self.jobs.push(Box::pin(async move {
            ReconcilerJobResult::PortChecked { free: port_check.await.unwrap_or_default() }
        }));
    }
}

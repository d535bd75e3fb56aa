//! Decides when the reconciler makes a pass, and lets it slow down while the node is idle.

use std::time::Instant;

use forest_core::health::ReconcileStepName;

use super::{Publish, Reconciler};
use crate::reconciler::kernel_events::HostChange;
use crate::reconciler::registry_watcher::RegistryChangeReceiver;
use crate::reconciler::schedule::PeriodicWork;
use crate::reconciler::step_runner::ShareAccess;
use crate::reconciler::timers::ReconcilerTimers;

impl Reconciler {
    /// Starts the checks that a change of this host calls for. The node stays idle unless they find drift.
    pub(super) fn handle_host_change(
        &mut self,
        change: HostChange,
        registry_changes: &RegistryChangeReceiver,
    ) {
        match change {
            HostChange::Files => {
                let now = Instant::now();
                self.update_idle(now);
                self.poll(registry_changes, now);
            }
            HostChange::MountsOrNetwork => self.steps.request_pass(ShareAccess::Read, &self.observed),
            // Ports without a password may be open, so this cannot wait for a pass, which may hang on the share. The
            // agent's own changes arrive here too, and end with one check that finds the table in sync.
            HostChange::AgentFirewallTable => {
                self.steps.request_check(ReconcileStepName::Firewall, &self.observed);
            }
            // Another table cannot open a port, so the next periodic pass is early enough. A check at this moment would
            // report the half-loaded rules of a firewall that is reloading as a conflict.
            HostChange::OtherFirewallTable => {}
        }
    }

    /// Starts a pass for a change that another node has caused, or postpones it if such changes are frequent.
    pub(super) fn handle_peer_change(&mut self) {
        let share = &self.observed.share;
        // The whole forest waits for the two nodes that bootstrap it.
        let local_node = self.settings.node.as_str();
        let is_awaited = share.cluster_record().is_some_and(|record| {
            record.is_pair_bootstrap
                && (record.founder == local_node || record.bootstrap_peer() == Some(local_node))
        });
        if is_awaited || self.peer_changes.record_change(share.peers().peers.len()) {
            self.reconcile_now();
        }
    }

    /// Starts a full reconcile pass immediately and ends the idle period.
    pub(super) fn reconcile_now(&mut self) {
        self.peer_changes.record_pass();
        self.schedule.activity.record_activity(Instant::now());
        self.set_idle(false);
        self.steps.request_pass(ShareAccess::Read, &self.observed);
    }

    /// Slows the timers down while the node is idle and nothing is wrong, and speeds them up again afterwards.
    pub(super) fn adjust_timers(&self, timers: &mut ReconcilerTimers) {
        let should_be_slow = self.observed.is_idle
            && self.is_forest_settled
            && self.steps.machine().first_out_of_sync().is_none()
            && !self.monitor.is_disk_at_risk(Instant::now());
        if should_be_slow && !timers.is_slow {
            tracing::debug!("the node is idle; waiting for events");
            *timers = ReconcilerTimers::slow(self.settings.poll_interval, self.systemd.watchdog_timeout);
        } else if !should_be_slow && timers.is_slow {
            *timers = ReconcilerTimers::normal(self.settings.poll_interval);
        }
    }

    pub(super) fn handle_poll_tick(
        &mut self,
        registry_changes: &RegistryChangeReceiver,
        timers: &ReconcilerTimers,
    ) -> Publish {
        let now = Instant::now();
        self.update_idle(now);

        // A slow timer already ticks at the idle rate, so none of its ticks is skipped.
        if !timers.is_slow {
            let is_due = self.schedule.activity.try_start_poll(self.settings.poll_interval, now);
            if !is_due {
                return Publish::Later;
            }
        }
        self.poll(registry_changes, now)
    }

    fn update_idle(&mut self, now: Instant) {
        if self.steps.machine().first_out_of_sync().is_some() || self.observed.engine.pid().is_none() {
            self.schedule.activity.record_activity(now);
        }
        self.set_idle(self.schedule.activity.is_idle(now));
    }

    /// Starts a pass, or only confirms the last one if nothing that the steps read has changed.
    fn poll(&mut self, registry_changes: &RegistryChangeReceiver, now: Instant) -> Publish {
        let is_host_unchanged = self.is_forest_settled && self.host_changes.is_unchanged(now);
        // The watcher does not notice when a quarantined file is deleted, and a pass in progress may hang on the share.
        let is_registry_unchanged = self.observed.share.quarantined_files.is_empty()
            && registry_changes.is_watcher_healthy(now)
            && !self.steps.machine().is_in_pass();
        let minimum = if is_registry_unchanged && is_host_unchanged {
            PeriodicWork::Confirm
        } else if is_registry_unchanged && (self.settings.share.is_some() || self.settings.has_built_in_share)
        {
            PeriodicWork::Pass(ShareAccess::Skip)
        } else {
            PeriodicWork::Pass(ShareAccess::Read)
        };

        let work = self.schedule.next_work(minimum, now);
        if work != PeriodicWork::Pass(ShareAccess::Read) {
            self.observed.share.confirmed_at = Some(now);
            self.publisher.publish_share_confirmation(now);
        }
        let PeriodicWork::Pass(share_access) = work else {
            self.steps.confirm_unchanged(&self.observed);
            return Publish::Later;
        };

        self.diagnoser.recheck_port_in_use(&self.status.engine.borrow());
        self.steps.request_pass(share_access, &self.observed);
        Publish::Now
    }

    /// Publishes the idle state, so that the prober slows down too.
    fn set_idle(&mut self, is_idle: bool) {
        if std::mem::replace(&mut self.observed.is_idle, is_idle) != is_idle {
            self.publisher.publish_observed(&self.observed);
        }
    }
}

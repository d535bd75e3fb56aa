//! Keeps the engine from running when it must not, as on a full disk.

use forest_core::health::ReconcileStepName;
use forest_core::output::EventSubject;
use forest_host::supervisor::ChildProcessControlRequest;

use super::Reconciler;
use crate::node::ChildProcessName;
use crate::reconciler::disk_guard::DiskGuardInputs;
use crate::reconciler::engine_guard::{EngineGuardEvent, stop_reason};

impl Reconciler {
    /// Stops the engine if it must not run, regardless of the state of the reconcile steps.
    pub(super) fn guard_engine(&self, event: EngineGuardEvent) {
        if let Some(reason) = stop_reason(&self.observed, event) {
            self.children.engine.set_desired(ChildProcessControlRequest::Stop { reason });
        }
    }

    pub(super) fn update_disk_guard(&mut self) {
        self.disk_guard.update(DiskGuardInputs {
            store_dir: &self.settings.engine.data_dir,
            disk: self.monitor.store_disk(),
            has_peers: self.observed.share.peer_ids().next().is_some(),
            is_engine_running: self.observed.engine.pid().is_some(),
        });
        self.enforce_disk_guard();
    }

    pub(super) fn override_disk_guard(&mut self) {
        let message = "an operator has allowed the engine to run on a full disk";
        self.publisher.record_event(EventSubject::Step(ReconcileStepName::Engine), None, message);
        self.disk_guard.allow_start();
        self.enforce_disk_guard();
    }

    /// Stops the engine if its disk has become full, or lets the engine step start it again.
    fn enforce_disk_guard(&mut self) {
        let fault = self.disk_guard.fault().map(|fault| self.monitor.name_largest_streams(fault));
        if fault == self.observed.full_disk {
            return;
        }

        if fault.is_none() {
            // Any step may have failed for lack of space.
            for &step in ReconcileStepName::ALL {
                self.steps.reset_backoff(step);
            }
        }

        self.observed.full_disk = fault;
        self.guard_engine(EngineGuardEvent::DiskChanged);
        self.publisher.publish_observed(&self.observed);
        self.reconcile_now();
    }

    pub(super) fn set_desired_run(&self, child: ChildProcessName, desired: ChildProcessControlRequest) {
        if let ChildProcessControlRequest::Release { reason, .. } = &desired {
            self.publisher.record_event(EventSubject::Step(ReconcileStepName::Engine), None, reason);
        }
        let is_engine_start =
            child == ChildProcessName::Engine && !matches!(desired, ChildProcessControlRequest::Stop { .. });
        if !is_engine_start || stop_reason(&self.observed, EngineGuardEvent::StartRequested).is_none() {
            self.children.get(child).set_desired(desired);
        }
    }
}

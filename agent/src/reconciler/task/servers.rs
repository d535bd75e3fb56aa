//! Merges what the supervisors and the prober report about the servers into the observed state.

use std::time::Instant;

use forest_core::health::ReconcileStepName;

use super::Reconciler;
use crate::nimsforest::process::run_tracking::track_runs;
use crate::node::{ChildProcessName, NodeHealthProbeResult, ObservedNodeState, ProberReport};
use crate::servers::engine::configured_engine;

impl Reconciler {
    pub(super) fn handle_child_status(&mut self, child: ChildProcessName) {
        match child {
            ChildProcessName::Engine => self.handle_engine_status(),
            ChildProcessName::Witness => self.handle_witness_status(),
            ChildProcessName::Ingress => self.handle_ingress_status(),
        }
    }

    pub(super) fn handle_prober_report(&mut self, report: ProberReport) {
        match report {
            ProberReport::Finished(probe) => self.handle_probe(*probe),
            ProberReport::LostPeers(peers) => {
                if let Some(probe) = &mut self.last_probe {
                    probe.update_peers(peers);
                }
            }
        }
    }

    fn handle_engine_status(&mut self) {
        let status = self.status.engine.borrow_and_update().clone();
        let ObservedNodeState { engine, nimsforest, .. } = &mut self.observed;
        let previous_pid = engine.pid();
        let has_changed = engine.merge_status(&self.settings, &status);
        let have_runs_changed =
            track_runs(&mut nimsforest.runs, configured_engine(&self.settings), engine, &status);
        let program = engine.last_program(&self.settings);
        let pid = status.pid();

        if has_changed || have_runs_changed {
            // The prober takes the process to probe from the observed state.
            self.publisher.publish_observed(&self.observed);
        }
        self.publisher.publish_engine_pid(pid);
        if has_changed || have_runs_changed {
            self.reconcile_now();
        }

        self.monitor.record_status(program, &self.status);
        self.update_hangs();

        // Probe results of an exited engine do not apply to the next one. The results for the peers remain valid.
        if let Some(probe) = &mut self.last_probe
            && (pid.is_none() || pid != previous_pid)
        {
            probe.engine = None;
            probe.jetstream = None;
        }

        self.publisher.record_server_status(ReconcileStepName::Engine, &status);
        let was_operational =
            status.last_released_pid.is_some() && self.observed.nimsforest.runs.was_last_run_operational;
        self.diagnoser.record_status(program, status, was_operational);
    }

    fn handle_witness_status(&mut self) {
        self.publisher.record_server_status(ReconcileStepName::Witness, &self.status.witness.borrow());
        let has_changed = self.observed.witness.merge_status(&self.status.witness.borrow_and_update());
        let program = self.observed.engine.last_program(&self.settings);
        self.monitor.record_status(program, &self.status);
        self.update_hangs();
        if has_changed {
            self.reconcile_now();
        }
    }

    fn handle_ingress_status(&mut self) {
        self.publisher.record_server_status(ReconcileStepName::Ingress, &self.status.ingress.borrow());
        if self.observed.ingress.merge_status(&self.status.ingress.borrow_and_update()) {
            self.reconcile_now();
        }
    }

    fn handle_probe(&mut self, probe: NodeHealthProbeResult) {
        if self.observed.engine.unidentified_pid().is_some() {
            // Determine the kind of process before any step learns that it responds.
            self.handle_engine_status();
        }

        let ObservedNodeState { share, nimsforest, .. } = &mut self.observed;
        let is_nimsforest_healthy =
            nimsforest.merge_probe(&self.settings, share, probe.pid, probe.nimsforest_health.clone());
        let is_healthy = is_nimsforest_healthy && probe.is_engine_healthy();

        // A leaving engine exits before its supervisor is asked to stop it, and must not be restarted in that window.
        let is_staying = share.departure_of(self.settings.node.as_str()).is_none();
        self.children.engine.report_health(is_healthy && is_staying);

        let client_address = self.observed.nimsforest.client_address(&self.settings, &self.observed.engine);
        self.monitor.record_probe(&probe, client_address);
        self.update_hangs();

        // Steps wait for changes such as a new leader or a member becoming current.
        let previous = &self.observed.cluster.view;
        let has_leader_changed = previous.reported_leader != probe.view.reported_leader
            || previous.peer_reported_leader != probe.view.peer_reported_leader;
        let has_view_changed = self.observed.merge_probe(&probe);
        if has_leader_changed {
            self.reconcile_now();
        } else if has_view_changed {
            self.handle_peer_change();
        } else if !is_healthy || probe.has_connectivity_problem() {
            self.schedule.activity.record_activity(Instant::now());
        }

        self.is_forest_settled = probe.is_settled(&self.settings, &self.observed.share);
        self.last_probe = Some(probe);
    }

    /// Starts a reconcile pass immediately if a server has begun or ceased to hang.
    pub(super) fn update_hangs(&mut self) {
        if self.monitor.update_hangs(&mut self.observed.engine.process, &mut self.observed.witness) {
            self.reconcile_now();
        }
    }
}

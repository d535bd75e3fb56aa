//! Collects the inputs from which [`crate::reconciler::watchdog`] detects child processes that are running but hung.

use std::sync::Arc;
use std::time::Instant;

use forest_core::reason::Reason;
use tokio::task::spawn_blocking;

use super::{Reconciler, ReconcilerJobResult};
use crate::atomic_file::device_and_inode;
use crate::engine::nats_server::NatsServerEngine;
use crate::fault::Fault;
use crate::node::NodeHealthProbeResult;
use crate::reconciler::diagnosis::{disk_space, has_no_free_blocks};
use crate::reconciler::log_errors::store_write_error_line;
use crate::reconciler::watchdog::FreeDiskSpaceLevel;

impl Reconciler {
    /// Starts a background check of the free disk space and the store's inode. Only one runs at a time, because a disk
    /// may hang. Returns `false` if the previous one is still running.
    pub(super) fn start_disk_check(&mut self) -> bool {
        if std::mem::replace(&mut self.disk_check_running, true) {
            return false;
        }
        let settings = Arc::clone(&self.settings);
        let previous = self.store_inode;
        let disk_check = spawn_blocking(move || {
            let store = &settings.engine.data_dir;
            let state = &settings.state_dir;
            let log_and_store_full = has_no_free_blocks(store) && has_no_free_blocks(state);
            ReconcilerJobResult::DisksChecked {
                engine: disk_space(store),
                witness: disk_space(state),
                log_and_store_full,
                store_inode: device_and_inode(store),
            }
        });
        let fallback = ReconcilerJobResult::DisksChecked {
            engine: FreeDiskSpaceLevel::Sufficient,
            witness: FreeDiskSpaceLevel::Sufficient,
            log_and_store_full: false,
            store_inode: previous,
        };
        self.jobs.push(Box::pin(async move { disk_check.await.unwrap_or(fallback) }));
        true
    }

    /// Handles the result of a disk check. If the store and the log are both on a full disk, failed
    /// writes are not logged.
    pub(super) fn handle_disk_check(
        &mut self,
        engine: FreeDiskSpaceLevel,
        witness: FreeDiskSpaceLevel,
        log_and_store_full: bool,
    ) {
        self.disk_check_running = false;
        let now = Instant::now();
        self.log_and_store_full = log_and_store_full;
        if log_and_store_full {
            self.engine_watchdog.record_unlogged_write_error(now);
        }
        self.log_errors.set_store_full(engine == FreeDiskSpaceLevel::Full);
        self.engine_watchdog.record_disk_space(engine, now);
        self.witness_watchdog.record_disk_space(witness, now);
        self.evaluate_watchdogs();
    }

    /// Passes the current pids and log tails of the engine and the witness to their watchdogs.
    pub(super) fn update_watchdog_processes(&mut self) {
        let engine = self.engine.borrow().clone();
        let witness = self.witness.borrow().clone();
        let program = self.last_program();
        let now = Instant::now();
        self.log_errors.update(program, &engine.log_tail, now);
        self.engine_watchdog.set_process(engine.pid(), engine.adopted);
        self.engine_watchdog.record_write_error(store_write_error_line(program, &engine.log_tail), now);
        self.witness_watchdog.set_process(witness.pid(), witness.adopted);
        self.witness_watchdog
            .record_write_error(store_write_error_line(&NatsServerEngine, &witness.log_tail), now);
        self.evaluate_watchdogs();
    }

    pub(super) fn update_watchdog_probes(&mut self, probe: &NodeHealthProbeResult) {
        if let Some((pid, engine)) = probe.pid.zip(probe.engine.as_ref()) {
            self.engine_watchdog.record_probe(pid, engine.liveness(), probe.finished_at);
            self.engine_watchdog.record_api_reachable(pid, !probe.is_api_unreachable(), probe.finished_at);
        }
        if let Some((pid, liveness)) = probe.witness {
            self.witness_watchdog.record_probe(pid, liveness, probe.finished_at);
        }
        self.evaluate_watchdogs();
    }

    /// Evaluates the hang watchdogs of the engine and the witness and starts a reconcile pass immediately if their
    /// result has changed.
    fn evaluate_watchdogs(&mut self) {
        let now = Instant::now();
        let hangs = (self.engine_watchdog.detect_hang(now), self.witness_watchdog.detect_hang(now));
        let previous = (self.observed.engine.process.hang, self.observed.witness.hang);
        if hangs == previous {
            return;
        }
        // Only the witness is logged here, because a health check reports a hung engine.
        if let Some(hang) = hangs.1 {
            let fault = hang.fault(self.settings.hung_after);
            tracing::warn!(reason = fault.reason.code(), pid = hang.pid, "witness needs a restart: {fault}");
        }
        (self.observed.engine.process.hang, self.observed.witness.hang) = hangs;
        self.reconcile_now();
    }

    /// Returns the running engine's current error. It also reports a full disk that may have kept the engine from
    /// logging.
    pub(super) fn engine_log_error(&self) -> Option<Fault> {
        let logged = self.log_errors.fault(Instant::now()).cloned();
        logged.or_else(|| {
            let message =
                "the disk is full, so JetStream cannot write to its store; it recovers once space is freed";
            let is_stuck = self.log_and_store_full || self.engine_watchdog.is_stuck_on_full_disk();
            is_stuck.then(|| Fault::new(Reason::EngineStore, message).mark_public())
        })
    }
}

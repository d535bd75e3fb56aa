//! Collects the inputs from which [`crate::driver::vigil`] detects child processes that are running but hung.

use std::sync::Arc;
use std::time::Instant;

use forest_core::reason::Reason;
use tokio::task::spawn_blocking;

use super::{Done, Driver};
use crate::driver::complaint::store_line;
use crate::driver::diagnosis::{is_used_up, room};
use crate::driver::vigil::Room;
use crate::fault::Fault;
use crate::node::Observation;
use crate::settings::EngineKind;
use crate::state::requests;

impl Driver {
    /// Starts a background check of the free disk space and the request files. Only one runs at a time, because a disk
    /// may hang. Returns `false` if the previous one is still running.
    pub(super) fn look_at_disks(&mut self) -> bool {
        if std::mem::replace(&mut self.disks_are_seen, true) {
            return false;
        }
        let (settings, known) = (Arc::clone(&self.settings), self.asked);
        let seen = spawn_blocking(move || {
            let (store, state) = (&settings.engine.data_dir, &settings.state_dir);
            let mute = is_used_up(store) && is_used_up(state);
            Done::DisksSeen { engine: room(store), witness: room(state), mute, asked: requests(&settings) }
        });
        let nothing =
            Done::DisksSeen { engine: Room::Enough, witness: Room::Enough, mute: false, asked: known };
        self.jobs.push(Box::pin(async move { seen.await.unwrap_or(nothing) }));
        true
    }

    /// Handles the result of a disk check. If the store and the log are both on a full disk, failed
    /// writes are not logged.
    pub(super) fn disks_seen(&mut self, engine: Room, witness: Room, mute: bool) {
        self.disks_are_seen = false;
        let now = Instant::now();
        self.engine_is_mute = mute;
        if mute {
            self.engine_vigil.fails_unheard(now);
        }
        self.complaints.store_is_full(engine == Room::Full);
        self.engine_vigil.room(engine, now);
        self.witness_vigil.room(witness, now);
        self.judge();
    }

    /// Passes the current pids and log tails of the engine and the witness to their watchdogs.
    pub(super) fn heed_children(&mut self) {
        let (engine, witness) = (self.engine.borrow().clone(), self.witness.borrow().clone());
        let (kind, now) = (self.running_kind(), Instant::now());
        self.complaints.heed(kind, &engine.log_tail, now);
        self.engine_vigil.of(engine.pid(), engine.adopted);
        self.engine_vigil.read(store_line(kind, &engine.log_tail), now);
        self.witness_vigil.of(witness.pid(), witness.adopted);
        self.witness_vigil.read(store_line(EngineKind::NatsServer, &witness.log_tail), now);
        self.judge();
    }

    pub(super) fn heed_signs(&mut self, observation: &Observation) {
        if let Some((pid, engine)) = observation.pid.zip(observation.engine.as_ref()) {
            self.engine_vigil.look(pid, engine.signs(), observation.at);
            self.engine_vigil.hears(pid, !observation.is_deaf(), observation.at);
        }
        if let Some((pid, signs)) = observation.witness {
            self.witness_vigil.look(pid, signs, observation.at);
        }
        self.judge();
    }

    /// Evaluates the watchdogs and starts a pass immediately if their result has changed.
    fn judge(&mut self) {
        let now = Instant::now();
        let found = (self.engine_vigil.ailment(now), self.witness_vigil.ailment(now));
        let known = (self.seen.ailing, self.seen.witness_ailing);
        if found == known {
            return;
        }
        // Only the witness is logged here, because a health check reports a hung engine.
        if let Some(ailing) = found.1 {
            let fault = ailing.fault(self.settings.hung_after);
            tracing::warn!(reason = fault.reason.code(), pid = ailing.pid, "witness needs a restart: {fault}");
        }
        (self.seen.ailing, self.seen.witness_ailing) = found;
        self.pass_at_once();
    }

    /// Returns the running engine's current error. It also reports a full disk that may have kept the engine from
    /// logging.
    pub(super) fn complaint(&self) -> Option<Fault> {
        let said = self.complaints.fault(Instant::now()).cloned();
        said.or_else(|| {
            let message =
                "the disk is full, so JetStream cannot write to its store; it recovers once space is freed";
            let stuck = self.engine_is_mute || self.engine_vigil.is_stuck_on_full_disk();
            stuck.then(|| Fault::new(Reason::EngineStore, message).open())
        })
    }
}

//! Selects the binaries that run on the store, and checks that each is allowed to use it.

use std::path::PathBuf;

use forest_basics::fault::Fault;
use forest_host::atomic_file::{FileIdentity, file_identity};

use super::EngineReconcileStep;
use super::desired::EngineRunSpec;
use crate::host::blocking::run_blocking;
use crate::node::ObservedClusterMember;
use crate::servers::engine::configured_engine;

impl EngineReconcileStep {
    /// Returns the nats-server that should run on the store. In NimsForest's place, one runs only to repair the store.
    pub(super) fn nats_server_binary(&self, observed: &ObservedClusterMember) -> Option<PathBuf> {
        let Some(binary) = &self.standby_binary else { return Some(self.settings.engine.binary.clone()) };

        let engine = configured_engine(&self.settings);
        let can_repair = observed.engine.store_load.needs_repair()
            && engine.check_server_compatible(&self.settings, &self.versions, &binary.path).is_ok();
        if can_repair { Some(binary.path.clone()) } else { None }
    }

    /// Returns the problem of the nats-server beside NimsForest that a download would fix, and the identity of its file.
    pub(super) async fn inspect_standby_binary(
        &self,
        observed: &ObservedClusterMember,
    ) -> Result<(Option<Fault>, Option<FileIdentity>), Fault> {
        let Some(binary) = self.standby_binary.clone() else { return Ok((None, None)) };
        let share = observed.share.clone();
        run_blocking(move || Ok((binary.pending_download(&share)?, file_identity(&binary.path)))).await
    }

    /// Checks that the binary in `run` is new enough to use the JetStream store.
    pub(super) fn check_downgrade(&self, run: &EngineRunSpec) -> Result<(), Fault> {
        let guard = if run.is_nats_server() {
            &self.downgrade_guard.for_nats_server()
        } else {
            &self.downgrade_guard
        };
        guard.check_binary(&run.spec.command.binary).map(drop)
    }
}

//! Step `share`: ensures that the registry's directory is available, on the mounted share, at a member or locally.

use std::sync::Arc;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;

use crate::host::blocking::{ensure_dir_creatable, run_blocking};
use crate::host::opened_share::OpenedShare;
use crate::node::{ObservedNodeState, ObservedStateUpdate};
use crate::reconciler::steps::{ReconcileStep, ReconcileStepCheckOutcome, ReconcileStepSyncStatus};
use crate::share::{DirectoryState, ShareDirectory};

impl ReconcileStep for ShareDirectory {
    type Inputs = Option<Arc<OpenedShare>>;

    fn select_inputs(observed: &ObservedNodeState) -> Self::Inputs {
        observed.share.dir.clone()
    }

    async fn preflight(self, dir: Self::Inputs, is_drifted: bool) -> Result<(), Fault> {
        match (self, is_drifted, dir) {
            (Self::Mounted { share, .. }, true, _) => share.preflight().await,
            (_, false, Some(dir)) => {
                run_blocking(move || match &*dir {
                    OpenedShare::Directory(dir) => ensure_dir_creatable(dir.path(), Reason::RegistryReadOnly),
                    OpenedShare::BuiltIn => Ok(()),
                })
                .await
            }
            _ => Ok(()),
        }
    }

    async fn check(self, _: Self::Inputs) -> ReconcileStepCheckOutcome {
        let (outcome, mountpoint) = match self.inspect().await {
            Ok(DirectoryState::Available(available)) => {
                let status = ReconcileStepSyncStatus::InSync(available.detail);
                let update = ObservedStateUpdate::ShareDir(available.dir, available.latency);
                (ReconcileStepCheckOutcome::new(Ok(status), vec![update]), available.mountpoint)
            }
            Ok(DirectoryState::Missing(fault)) => {
                (unavailable(Ok(ReconcileStepSyncStatus::Drifted(fault))), None)
            }
            Err(fault) => (unavailable(Err(fault)), None),
        };

        match (self, mountpoint) {
            (Self::BuiltIn { share, .. }, _) => outcome.with_persist(move || {
                share.delete_earlier_generations();
                Ok(Vec::new())
            }),
            (Self::Local { volume, .. }, Some(mountpoint)) => outcome.with_persist(move || {
                // A full state directory must not make the share unavailable.
                if let Err(fault) = volume.record(mountpoint) {
                    tracing::debug!("failed to record the share's mount point: {fault}");
                }
                Ok(Vec::new())
            }),
            _ => outcome,
        }
    }

    async fn apply(self, _: Self::Inputs) -> Result<String, Fault> {
        self.provide().await
    }
}

/// Returns the outcome of a check that could not open the directory.
fn unavailable(result: Result<ReconcileStepSyncStatus, Fault>) -> ReconcileStepCheckOutcome {
    ReconcileStepCheckOutcome::new(result, vec![ObservedStateUpdate::ShareDirUnavailable])
}

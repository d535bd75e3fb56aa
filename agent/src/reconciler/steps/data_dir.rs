//! Step `data_dir`: ensures that the JetStream directory exists, is writable, and holds no store other than this node's.

mod vanished_store;

use std::io;
use std::path::PathBuf;

use forest_basics::error::format_chain;
use forest_basics::fault::Fault;
use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_host::atomic_file::{create_parent_dirs, create_private_dir};

use crate::config::AgentSettings;
use crate::host::blocking::{ensure_dir_creatable, run_blocking};
use crate::membership::store_identity::{NodeStoreIdentityChecker, StoreIdentityFiles};
use crate::node::{ObservedClusterMember, ObservedNodeState, ObservedStateUpdate, VanishedStore};
use crate::reconciler::steps::{ReconcileStep, ReconcileStepCheckOutcome, ReconcileStepSyncStatus};

/// The reconcile step for the JetStream directory.
#[derive(Debug, Clone)]
pub struct DataDirReconcileStep {
    node: NodeId,
    path: PathBuf,
    store: NodeStoreIdentityChecker,
}

impl DataDirReconcileStep {
    pub fn new(settings: &AgentSettings) -> Self {
        Self {
            node: settings.node.clone(),
            path: settings.engine.data_dir.clone(),
            store: NodeStoreIdentityChecker::new(settings),
        }
    }

    /// Checks that the JetStream directory is usable and that its store belongs to this node.
    fn compare(&self, is_engine_running: bool) -> Result<ReconcileStepSyncStatus, Fault> {
        let dir_check = self.compare_directory()?;
        // Check even if the directory is missing, because one created under an empty mount point would be mistaken for
        // the store.
        let has_marker = self.store.check()? == StoreIdentityFiles::InSync;
        Ok(match dir_check {
            ReconcileStepSyncStatus::InSync(_) if is_engine_running && !has_marker => {
                let message = format!("the store in {} has no identity marker yet", self.path.display());
                ReconcileStepSyncStatus::Drifted(Fault::new(Reason::DataDir, message))
            }
            dir_check => dir_check,
        })
    }

    fn compare_directory(&self) -> Result<ReconcileStepSyncStatus, Fault> {
        let path = self.path.display();
        match std::fs::metadata(&self.path) {
            Ok(meta) if !meta.is_dir() => {
                Err(Fault::new(Reason::DataDir, format!("the JetStream data path {path} is not a directory")))
            }
            Ok(_) => match rustix::fs::access(&self.path, rustix::fs::Access::WRITE_OK) {
                Ok(()) => Ok(ReconcileStepSyncStatus::InSync(path.to_string())),
                Err(err) => {
                    let fault = Fault::new(Reason::DataDir, format!("{path} is not writable: {err}"));
                    // The systemd unit allows writes only to the paths that `agent.yaml` had at install time.
                    match err {
                        rustix::io::Errno::ROFS => Err(fault.with_remedy("run `forest-agent install` again")),
                        _ => Err(fault),
                    }
                }
            },
            Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(ReconcileStepSyncStatus::Drifted(
                Fault::new(Reason::DataDir, format!("{path} does not exist yet")),
            )),
            Err(err) => Err(Fault::new(Reason::DataDir, format!("failed to stat {path}: {err}"))),
        }
    }
}

impl ReconcileStep for DataDirReconcileStep {
    type Inputs = (ObservedClusterMember, Option<VanishedStore>);

    fn select_inputs(observed: &ObservedNodeState) -> Self::Inputs {
        (observed.cluster_member(), observed.vanished_store)
    }

    async fn check(self, (observed, previous): Self::Inputs) -> ReconcileStepCheckOutcome {
        let node = self.node.clone();
        let is_engine_running = observed.engine.pid().is_some();
        let result = run_blocking(move || self.compare(is_engine_running)).await;

        let vanished = match &result {
            Ok(_) => None,
            Err(fault) => vanished_store::assess(node.as_str(), fault, previous, &observed).await,
        };
        let result = match (result, vanished) {
            (Err(fault), Some(store)) => Err(vanished_store::explain_running_engine(fault, store)),
            (result, _) => result,
        };
        ReconcileStepCheckOutcome::new(result, vec![ObservedStateUpdate::VanishedStore(vanished)])
    }

    async fn apply(self, (observed, _): Self::Inputs) -> Result<String, Fault> {
        let Self { path, store, .. } = self;
        let is_engine_running = observed.engine.pid().is_some();
        let create = move || {
            // The store may have changed since the check.
            store.check()?;
            let result = create_parent_dirs(&path).and_then(|()| create_private_dir(&path));
            result.map_err(|err| Fault::new(Reason::DataDir, format_chain(&err)))?;
            if !is_engine_running {
                return Ok(format!("created {}", path.display()));
            }
            store.restore_identity_files()?;
            Ok(format!("wrote the identity marker of the store in {}", path.display()))
        };
        run_blocking(create).await
    }

    async fn preflight(self, _: Self::Inputs, is_drifted: bool) -> Result<(), Fault> {
        if !is_drifted {
            return Ok(());
        }
        run_blocking(move || ensure_dir_creatable(&self.path, Reason::DataDir)).await
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::reconciler::steps::ErasedReconcileStep;

    async fn check_step(step: &impl ReconcileStep) -> Result<ReconcileStepSyncStatus, Fault> {
        step.check_with(&ObservedNodeState::default()).await.result
    }

    #[tokio::test]
    async fn jetstream_data_dir_is_created_and_a_file_in_its_place_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("jetstream");
        let text = format!(
            "{{forest_id: f, node_id: n, engine: {{data_dir: {}}}, state_dir: {}}}",
            path.display(),
            dir.path().join("state").display()
        );
        let step = DataDirReconcileStep::new(&AgentSettings::parse(&text, Path::new("agent.yaml")).unwrap());
        assert!(matches!(check_step(&step).await, Ok(ReconcileStepSyncStatus::Drifted(_))));
        step.apply_with(&ObservedNodeState::default()).await.unwrap();
        assert!(matches!(check_step(&step).await, Ok(ReconcileStepSyncStatus::InSync(_))));
        std::fs::remove_dir(&path).unwrap();
        std::fs::write(&path, "").unwrap();
        let fault = check_step(&step).await.unwrap_err();
        assert_eq!(fault.reason, Reason::DataDir);
        assert!(fault.message.contains(&path.display().to_string()));
    }
}

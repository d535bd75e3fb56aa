//! Step `store_import`: reports a store import that is in progress or was interrupted. A separate command performs the
//! import.

use forest_core::reason::Reason;
use futures::FutureExt;
use futures::future::BoxFuture;

use super::blocking::run_blocking;
use crate::config::AgentSettings;
use crate::data::store_import::manifest::StoreImportManifestFile;
use crate::fault::Fault;
use crate::node::ObservedNodeState;
use crate::reconciler::steps::{ReconcileStep, ReconcileStepCheckOutcome, ReconcileStepSyncStatus};

#[derive(Debug, Clone)]
pub struct StoreImportReconcileStep {
    manifest_file: StoreImportManifestFile,
}

impl StoreImportReconcileStep {
    pub fn new(settings: &AgentSettings) -> Self {
        Self { manifest_file: StoreImportManifestFile::new(settings) }
    }
}

impl ReconcileStep for StoreImportReconcileStep {
    type Inputs = ();

    fn select_inputs(_: &ObservedNodeState) {}

    fn check(&self, (): ()) -> BoxFuture<'static, ReconcileStepCheckOutcome> {
        let file = self.manifest_file.clone();
        let step_check =
            run_blocking(move || match file.read()?.and_then(|manifest| manifest.describe_progress()) {
                Some(message) => Err(Fault::new(Reason::StoreImporting, message)),
                None => Ok(ReconcileStepSyncStatus::InSync("no store import is in progress".to_owned())),
            });
        step_check.map(ReconcileStepCheckOutcome::from).boxed()
    }

    fn apply(&self, (): ()) -> BoxFuture<'static, Result<String, Fault>> {
        std::future::ready(Ok("no store import needs any action".to_owned())).boxed()
    }
}

//! Step `store_import`: reports a store import that is in progress or was interrupted. A separate command performs the
//! import.

use forest_core::reason::Reason;
use futures::FutureExt;
use futures::future::BoxFuture;

use super::blocking::run_blocking;
use crate::config::AgentSettings;
use crate::fault::Fault;
use crate::node::ObservedState;
use crate::steps::{CheckOutcome, Step, StepCheck};
use crate::store_import::journal::ImportJournalFile;

#[derive(Debug, Clone)]
pub struct StoreImportStep {
    journal_file: ImportJournalFile,
}

impl StoreImportStep {
    pub fn new(settings: &AgentSettings) -> Self {
        Self { journal_file: ImportJournalFile::new(settings) }
    }
}

impl Step for StoreImportStep {
    fn check(&self, _observed: ObservedState) -> BoxFuture<'static, CheckOutcome> {
        let file = self.journal_file.clone();
        let step_check =
            run_blocking(move || match file.read()?.and_then(|journal| journal.describe_progress()) {
                Some(message) => Err(Fault::new(Reason::StoreImporting, message)),
                None => Ok(StepCheck::InSync("no store import is in progress".to_owned())),
            });
        step_check.map(CheckOutcome::from).boxed()
    }

    fn apply(&self, _observed: ObservedState) -> BoxFuture<'static, Result<String, Fault>> {
        std::future::ready(Ok("no store import needs any action".to_owned())).boxed()
    }
}

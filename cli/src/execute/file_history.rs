//! Keeps the files that a successful deployment has replaced.

use forest_core::signed_document::{EarlierDeployment, ForestDocument};
use forest_core::spec::engine_files::EngineFiles;
use jiff::Timestamp;

use crate::error::CliError;
use crate::execute::Executor;
use crate::plan::{NodeChange, Operation, RollingChange};
use crate::share::earlier_files;

/// The files that a deployment has replaced.
pub(super) struct ReplacedFiles<'a> {
    files: &'a EngineFiles,
    reference: EarlierDeployment,
}

impl<'a> ReplacedFiles<'a> {
    /// Stores the files that `operation` has replaced on the share, if there are any. The deployment has succeeded, so a
    /// failure is only a warning. It is recorded all the same, or else a rollback would silently go further back.
    pub(super) fn store(executor: &Executor<'_>, operation: &'a Operation) -> Option<Self> {
        let Operation::Roll(RollingChange { change: NodeChange::EngineFiles(deployment), .. }) = operation
        else {
            return None;
        };
        let ForestDocument { forest, engine_files, file_history, .. } = &executor.document;
        let files = &deployment.previous_files;
        if files.is_empty() || files == engine_files {
            return None;
        }

        let (reference, content) = EarlierDeployment::seal(files, Timestamp::now())?;
        let storage = &executor.share().storage;
        let write = || -> Result<(), CliError> {
            earlier_files::delete_except(storage, forest, &file_history.deployments)?;
            Ok(storage.backend().write_new(&reference.path(forest), &content)?)
        };
        if let Err(error) = write() {
            let warning = format!("the previous files could not be kept for a rollback: {}", error.message);
            executor.cx.ui.print_warning(&warning);
        }
        Some(Self { files, reference })
    }

    pub(super) fn record_in(&self, document: &mut ForestDocument) {
        document.file_history.record(self.reference.clone(), self.files, &document.engine_files);
    }
}

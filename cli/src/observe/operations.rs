//! The unfinished operations of a forest, as `status` and `doctor` report them.

use forest_core::id::ForestId;
use forest_core::signed_document::{ForestDocument, OperationRecord};
use forest_core::time::rfc3339;
use schemars::JsonSchema;
use serde::Serialize;

use crate::host::environment::EnvironmentVariables;
use crate::sanitize;
use crate::share::operation_lock::describe_lock_holder;
use crate::share::registry_client::RegistryClient;
use crate::ui::Ui;

/// A command that has begun to change the forest, and has not finished.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
pub struct UnfinishedOperation {
    /// The name of the command, such as `upgrade`.
    pub command: String,
    /// Whether a command holds the forest's lock. Otherwise the operation was interrupted, which is a problem.
    pub running: bool,
    /// Who started the command, when, and how far it got, for people.
    pub message: String,
    /// How to proceed if it was interrupted.
    pub next: String,
}

impl UnfinishedOperation {
    /// Reads the operations of `forest`, the oldest first. There are none unless its document can be verified, and a
    /// note is printed if they are sealed.
    pub(crate) fn read(
        share: &RegistryClient,
        forest: &ForestId,
        env: &EnvironmentVariables,
        ui: &Ui,
    ) -> Vec<Self> {
        let Ok(document) = share.read_signed(forest) else { return Vec::new() };
        if document.is_sealed() {
            ui.print_info(
                "note: unfinished operations are not shown, because only an operator's key unseals them",
            );
        }
        if document.unfinished_operations().next().is_none() {
            return Vec::new();
        }
        // The command may have finished and released its lock since the document was read.
        let running = describe_lock_holder(share, forest, env.state_dir().ok().as_deref()).is_some()
            || share.read_signed(forest).is_ok_and(|newest| newest.version() != document.version());
        Self::list(&document, running)
    }

    /// Returns the operations in `document`. `running` is whether the forest is locked.
    pub(crate) fn list(document: &ForestDocument, running: bool) -> Vec<Self> {
        let records = || document.unfinished_operations();
        // One repair resumes or cancels all records, so they share their remedy.
        let Some(riskiest) = records().max_by_key(|record| record.accepts_data_loss) else {
            return Vec::new();
        };
        let cancel = format!("morpheus node repair {} --cancel", document.forest);
        let next = if records().all(|record| document.vouches_for(record)) {
            format!("run `{}` to resume it", riskiest.resume_command(document.forest.as_str()))
        } else {
            format!(
                "run `{cancel}`, because an operation was signed before a recovery or by a former operator"
            )
        };
        let describe = |OperationRecord { command, user, started_at, stage, error, .. }: &OperationRecord| {
            let state = match error {
                Some(error) => format!("failed while {stage}: {error}"),
                None if running => format!("is {stage}"),
                None => format!("was interrupted while {stage}"),
            };
            let message = format!("`{command}`, which {user} started at {}, {state}", rfc3339(*started_at));
            Self { command: command.clone(), running, message: sanitize::line(&message), next: next.clone() }
        };
        records().map(describe).collect()
    }
}

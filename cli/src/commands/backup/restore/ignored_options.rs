//! Refuses the options for recreating a forest where they would be ignored. Whoever passes one expects a new forest, and
//! must not be led to overwrite a running one.

use forest_core::signed_document::{ClosedPorts, ForestDocument};

use super::RestoreOperation;
use super::recreate::read_unsealed_document;
use crate::args::{EngineEnvAndFileArgs, names_of_given};
use crate::commands::change::Change;
use crate::error::CliError;
use crate::observe::backup::describe_choices;
use crate::record::launch_options::EngineEnvAndFiles;

impl RestoreOperation<'_> {
    /// Checks the options of a restore into a forest that is already planted.
    ///
    /// # Errors
    /// Fails with `usage` for any option of a recreation, unless the command resumes one.
    pub(super) fn require_options_apply(&self, change: &Change<'_>) -> Result<(), CliError> {
        let recreate = &self.args.recreate;
        let mut given = recreate.binaries.given_options();
        given.extend(names_of_given(&[
            ("--file", !recreate.files.is_empty()),
            ("--new-ca", recreate.new_ca),
            ("--new-user-keys", recreate.new_user_keys),
            ("--accept-exposure", recreate.accept_exposure),
        ]));
        if given.is_empty() {
            return Ok(());
        }

        // Only an unfinished recreation closes all ports.
        if change.observed.document.closed_ports() == ClosedPorts::All {
            recreate.binaries.require_machines_apply(change.executor.forest.provider.kind())?;
            let lost = read_unsealed_document(&self.backup, change.executor.cx)?;
            return self.require_same_choices(change, &lost);
        }

        let forest = &self.args.forest.id;
        let options = given.join(", ");
        let message = format!(
            "forest {forest} exists, so {options} would be ignored, and the streams would be restored into its current \
             nodes; nothing was changed"
        );
        let choices = [
            "to rehearse a recovery, plant a forest under another name, and restore into that".to_owned(),
            format!(
                "if all nodes of {forest} are permanently lost, see docs/guides/runbook.md#everything-is-lost"
            ),
            format!("to change the streams of {forest} itself, omit {options}"),
        ];
        Err(CliError::usage(message).with_next(describe_choices(&choices)))
    }

    /// Checks that `change`, which resumes the recreation of the `lost` forest, has the identity and the files that the
    /// command line asks for.
    ///
    /// # Errors
    /// Fails with `usage` if the interrupted command has decided otherwise.
    pub(super) fn require_same_choices(
        &self,
        change: &Change<'_>,
        lost: &ForestDocument,
    ) -> Result<(), CliError> {
        let recreate = &self.args.recreate;
        let target = &change.target.document;
        let keeps_user_key = target.user_credentials.iter().any(|(name, credentials)| {
            credentials.generated_key.is_some() && lost.user_credentials.get(name) == Some(credentials)
        });
        let file_args =
            EngineEnvAndFileArgs { files: recreate.files.clone(), ..EngineEnvAndFileArgs::default() };
        let files = EngineEnvAndFiles::read(&file_args, change.executor.cx.upload_guard())?.files;

        let ignored = names_of_given(&[
            ("--file", !files.is_empty() && files != target.engine_files),
            ("--new-ca", recreate.new_ca && target.root.certificate == lost.root.certificate),
            ("--new-user-keys", recreate.new_user_keys && keeps_user_key),
        ]);
        if ignored.is_empty() {
            return Ok(());
        }
        let forest = &target.forest;
        let message = format!(
            "{} would be ignored, because the recreation of {forest} began with other options; nothing was changed",
            ignored.join(", ")
        );
        let next = format!(
            "finish it with `morpheus node repair {forest}`, or tear the forest down and recreate it again"
        );
        Err(CliError::usage(message).with_next(next))
    }
}

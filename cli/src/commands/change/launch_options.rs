//! Reads the engine's variables and files on this machine, and makes them the target.

use std::collections::BTreeSet;

use forest_basics::binary::EngineKind;
use forest_basics::reason::Reason;
use forest_core::signed_document::ForestDocument;
use forest_core::spec::EngineSpec;

use crate::args::EngineEnvAndFileArgs;
use crate::commands::change::{Change, NewForestInputs};
use crate::config::UploadGuard;
use crate::error::CliError;
use crate::plan::engine_files;
use crate::record::deployment;
use crate::record::launch_options::{EngineEnvAndFiles, StoredEngineLaunchOptions, with_nims};

impl Change<'_> {
    pub(super) fn set_launch_options(&mut self, inputs: &NewForestInputs<'_>) -> Result<(), CliError> {
        let guard = self.executor.cx.upload_guard();
        let mut launch = EngineEnvAndFiles::read(&inputs.launch_options, guard)?;
        if let Some(lost) = inputs.lost {
            check_restored_variables(lost, guard)?;
            launch.values.extend(lost.engine_variables().map(|(name, value)| (name.clone(), value.clone())));
            if launch.files.is_empty() {
                launch.files = engine_files::last_good(lost).previous_files;
                for (path, text) in launch.files.iter() {
                    guard.check_file(path, text.as_bytes())?;
                }
            }
        }

        if launch.files.is_empty() {
            with_nims(self.target.document.engine_files.clone(), &inputs.launch_options.nims)?;
        }

        // A plant that is resumed without these options keeps the signed ones.
        let document = &mut self.target.document;
        if !launch.values.is_empty() {
            let secrets = launch.values.iter().map(|(name, _)| name.clone()).collect();
            deployment::set(document, &StoredEngineLaunchOptions { secrets });
            document.env.extend(launch.values.into_iter().map(|(name, value)| (name, value.into())));
        }
        if !launch.files.is_empty() {
            document.engine_files = launch.files;
        }
        Ok(())
    }

    /// Reads the files that `engine` names and the variables that the forest lacks, and makes them the target.
    ///
    /// # Errors
    /// Fails if one is missing or must not be uploaded, and with `not_supported` if the engine is not NimsForest.
    pub(crate) fn set_engine_files(&mut self, engine: &EngineSpec) -> Result<(), CliError> {
        self.warn_of_kept_variables(&engine.env);

        let document = &self.observed.document;
        let id = &document.forest;
        let mut env = engine.env.clone();
        env.retain(|name| !document.has_engine_variable(name));

        if engine.files.is_empty() && !document.engine_files.is_empty() {
            self.executor
                .cx
                .ui
                .print_info("the spec has no engine.files, so NimsForest keeps its current files");
        }
        if env.is_empty() && engine.files.is_empty() && engine.nims.is_empty() {
            return Ok(());
        }

        if self.observed.engine_kind() != Some(EngineKind::Nimsforest) {
            let (problem, next) = match env.first() {
                Some(name) => (
                    format!("engine.env: forest {id} has no variable {name}"),
                    format!("add it with `morpheus env {id} {name}`"),
                ),
                None => (
                    format!("engine.files: forest {id} does not run NimsForest"),
                    "remove the key".to_owned(),
                ),
            };
            let message = format!("{problem}; nothing was changed");
            return Err(CliError::new(Reason::NotSupported, message).with_next(next));
        }

        let args = EngineEnvAndFileArgs {
            env,
            env_file: None,
            files: engine.files.clone(),
            nims: engine.nims.clone(),
        };
        let mut inputs = EngineEnvAndFiles::read(&args, self.executor.cx.upload_guard())?;
        if inputs.files.is_empty() && !engine.nims.is_empty() {
            inputs.files = with_nims(document.engine_files.clone(), &engine.nims)?;
        }
        // A spec can name any file on this machine.
        let dir = self.executor.options.spec_source.as_ref().and_then(|source| source.directory());
        let shown = dir.map(|dir| inputs.files_below(&dir)).unwrap_or_default();
        self.target.set_engine_files(inputs);
        self.show_diffs(&shown);
        Ok(())
    }

    /// Adds the changed lines of the `shown` files to the plan, unless others may read the output.
    pub(crate) fn show_diffs(&mut self, shown: &BTreeSet<String>) {
        let cx = self.executor.cx;
        // Some CI services run their jobs in a terminal, and keep its output.
        if cx.ui.is_on_terminal() && cx.env.get("CI").is_none() {
            self.target.summary.diffs =
                engine_files::diff_files(&self.observed.document, &self.target.document, shown);
        }
    }

    /// Warns about each of the variables `names` that has another value on this machine. The operator may have corrected
    /// it, or may have an outdated one, so `apply` must neither take it nor ignore it silently.
    fn warn_of_kept_variables(&mut self, names: &[String]) {
        let document = &self.observed.document;
        for (name, stored) in document.engine_variables().filter(|(name, _)| names.contains(name)) {
            let Ok(Some(local)) = self.executor.cx.upload_guard().read_variable(name) else { continue };
            if local != *stored {
                self.target.summary.warnings.push(format!(
                    "{name} has another value in your environment, and the forest keeps its own; to replace it, run \
                     `morpheus env {} {name}`",
                    document.forest
                ));
            }
        }
    }
}

/// Checks the variables in the backup of a `lost` forest. Another operator, with other credentials, may have set them.
fn check_restored_variables(lost: &ForestDocument, guard: UploadGuard<'_>) -> Result<(), CliError> {
    for (name, value) in lost.variables() {
        if let Err(error) = guard.check_variable(name, value.expose()) {
            let next = format!(
                "the variable comes from the backup, so first create forest {} with `morpheus apply -f FILE`",
                lost.forest
            );
            return Err(error.with_next(next));
        }
    }
    Ok(())
}

//! `morpheus env`: lists the names of the environment variables of a forest's engines, and sets or deletes their values.

use std::path::PathBuf;

use clap::Args;
use forest_basics::binary::EngineKind;
use forest_basics::reason::Reason;
use forest_core::signed_document::{EngineVariable, ForestDocument};
use forest_core::spec::server_config::ServerConfig;
use schemars::JsonSchema;
use serde::Serialize;

use crate::commands::change::Change;
use crate::error::CliError;
use crate::execute::ExecutionOptions;
use crate::machines::context::{CliCommandContext, OpenedForest};
use crate::plan::Target;
use crate::plan::summary::{ChangeAction, PlannedChange};
use crate::plan::task::Task;
use crate::record::launch_options::read_variables;
use crate::ui::{CliCommandResult, CommandResult, Text};

/// Arguments of `morpheus env`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus env grove
  morpheus env grove API_KEY
  morpheus env grove --unset API_KEY")]
pub struct EngineEnvArgs {
    /// Name of the forest
    pub forest: String,
    /// Engine environment variables to set, with their values taken from your environment
    #[arg(value_name = "NAME")]
    pub names: Vec<String>,
    /// Also set the variables in this file of NAME=value lines; the file must not be accessible to other users
    #[arg(long, value_name = "FILE")]
    pub env_file: Option<PathBuf>,
    /// Delete this variable, unless the server options use it; repeatable
    #[arg(long, value_name = "NAME")]
    pub unset: Vec<String>,
    /// Show the plan, and change nothing
    #[arg(long)]
    pub dry_run: bool,
}

/// The environment variables of a forest's engines. Their values are never printed.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct EnvOutput<'a> {
    forest_id: &'a str,
    /// The names of all variables, including the secrets of the server options.
    variables: Vec<&'a str>,
}

impl EngineEnvArgs {
    pub(super) async fn run(&self, opened: OpenedForest, cx: &CliCommandContext<'_>) -> CommandResult {
        let provider = &opened.provider;
        let values = read_variables(&self.names, self.env_file.as_deref(), cx.upload_guard())?;
        if let Some((name, _)) = values.iter().find(|(name, _)| self.unset.contains(name)) {
            let message = format!("cannot both set and unset {name}");
            let next = "run the command again with only one of the two";
            return Err(CliError::usage(message).with_next(next));
        }

        let mut changes: Vec<_> =
            values.into_iter().map(|(name, value)| (name, EngineVariable::from(value))).collect();
        changes.extend(self.unset.iter().map(|name| (name.clone(), EngineVariable::Unset)));

        let id = &opened.record.id;
        if self.only_lists() {
            let document = opened.locate().await.read_document_for_display(cx.ui).await?;
            provider.registry_client().keyring.require_unsealed(&document)?;
            return Ok(list_variables(&document));
        }

        let mut change = Change::open(provider, id, cx, ExecutionOptions::with_dry_run(self.dry_run)).await?;
        change.target.edits_webhooks = true;
        let Target { document, summary, tasks, .. } = &mut change.target;
        require_options_keep_secrets(document, &changes)?;
        require_known_names(document, &self.unset)?;
        require_same_store_key(document, &changes)?;

        let mut passed = Vec::new();
        let mut advice = Vec::new();
        for (name, variable) in &changes {
            if matches!(variable, EngineVariable::Unset) {
                summary.changes.push(PlannedChange::of_variable(
                    ChangeAction::Change,
                    name,
                    "its value is deleted",
                ));
                advice.push(Text::from(format!(
                    "running engines keep an unset variable; run `morpheus node restart {id}`"
                )));
                continue;
            }

            summary.changes.push(PlannedChange::upload(name));
            // A secret of the server options reaches the servers in a rollout, and not through their environment.
            if document.server_rollout.uses(name) {
                let step = "run `morpheus apply -f FILE` to roll the new value out to the server options";
                advice.push(Text::labelled("next: ", step));
            } else if change.observed.engine_kind() == Some(EngineKind::Nimsforest) {
                advice.push(Text::from(format!(
                    "NimsForest gets the new values at its next start; run `morpheus node restart {id}`"
                )));
            } else {
                passed.push(name.clone());
            }
        }

        document.env.extend(changes);
        if !passed.is_empty() {
            tasks.push(Task::PassVariables(passed));
        }

        change.target.replace_secret_copies(&change.observed.document)?;

        let mut report = change.run().await?;
        let listing = list_variables(&change.executor.document);
        if report.has_succeeded() {
            advice.sort_by_key(Text::to_string);
            advice.dedup();
            report.add_line(listing.text);
            report.text.extend(advice);
        }
        Ok(report.with_details(&listing.json))
    }

    /// Returns whether the command names no variable to set or unset.
    pub(super) fn only_lists(&self) -> bool {
        self.names.is_empty() && self.env_file.is_none() && self.unset.is_empty()
    }
}

fn list_variables(document: &ForestDocument) -> CliCommandResult {
    let forest_id = document.forest.as_str();
    let variables: Vec<&str> = document.variables().into_keys().collect();
    let listing = if variables.is_empty() { "none".to_owned() } else { variables.join(", ") };
    CliCommandResult::new(&EnvOutput { forest_id, variables }, format!("variables of {forest_id}: {listing}"))
}

/// Refuses `changes` if they would unset a secret of any node's server options, or of those that a rollback restores.
fn require_options_keep_secrets(
    document: &ForestDocument,
    changes: &[(String, EngineVariable)],
) -> Result<(), CliError> {
    let used = changes
        .iter()
        .find(|(name, change)| matches!(change, EngineVariable::Unset) && document.server_rollout.uses(name));
    let Some((name, _)) = used else { return Ok(()) };
    let message = format!(
        "cannot unset {name}, because the server options of forest {} still use it; nothing was changed",
        document.forest
    );
    let next = format!("remove ${{{name}}} from the spec, and run `morpheus apply -f FILE` first");
    Err(CliError::usage(message).with_next(next))
}

/// Refuses to unset a variable that was never set, so that a typing error does not look like a deleted secret.
fn require_known_names(document: &ForestDocument, names: &[String]) -> Result<(), CliError> {
    if names.iter().all(|name| document.env.contains_key(name)) {
        return Ok(());
    }
    // The argument is not repeated, because it may be a misplaced value.
    let message = format!(
        "--unset names a variable that forest {} does not have; nothing was changed",
        document.forest
    );
    let next = format!("list the names with `morpheus env {}`", document.forest);
    Err(CliError::usage(message).with_next(next))
}

/// Refuses `changes` if they would replace the key with which the forest's stores are encrypted.
fn require_same_store_key(
    document: &ForestDocument,
    changes: &[(String, EngineVariable)],
) -> Result<(), CliError> {
    let keeps_key = |current: ServerConfig| {
        let mut changed = current.clone();
        for (name, variable) in changes {
            changed.secrets.insert(name.clone(), variable.expose().into());
        }
        let [before, after] = [current, changed].map(|config| config.resolve().ok()?.encryption_digest());
        before == after
    };
    if document.server_configs().all(keeps_key) {
        return Ok(());
    }
    let message = format!(
        "the stores of forest {} would be unreadable with a new value of server.jetstream.key; nothing was changed",
        document.forest
    );
    let next = "to use another key, restore a backup into a new forest";
    Err(CliError::new(Reason::StoreEncryption, message).with_next(next))
}

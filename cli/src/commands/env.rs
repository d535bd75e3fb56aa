//! `morpheus env`: lists the names of the environment variables of a forest's engines, and sets or deletes their values.

use std::path::PathBuf;

use clap::Args;
use forest_core::id::ForestId;
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use forest_core::secret::Secret;
use forest_core::server_config::ServerConfig;
use forest_core::signed_document::ForestDocument;
use schemars::JsonSchema;
use serde::Serialize;

use crate::error::CliError;
use crate::forest::discovery::ForestWithNodeAddresses;
use crate::forest::launch_options::read_variables;
use crate::forest::provider::{NodeAccess, ProviderExtras};
use crate::forest::record::ForestRegistryRecord;
use crate::provider::{CliCommandContext, ExistingForestCommand, unmanaged};
use crate::ui::CliCommandResult;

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
}

/// The environment variables of a forest's engines. Their values are never printed.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct EnvOutput<'a> {
    forest_id: &'a str,
    /// The names of all variables, including the secrets of the server options.
    variables: Vec<&'a str>,
    /// The names of the variables that this command set or unset.
    changed: Vec<&'a str>,
}

impl ExistingForestCommand for EngineEnvArgs {
    async fn run_on_unmanaged(
        &self,
        registry: &Registry,
        forest: &ForestId,
        cx: &CliCommandContext<'_>,
    ) -> Result<CliCommandResult, CliError> {
        unmanaged::run(self, registry, forest, cx).await
    }

    async fn run<P: NodeAccess + ProviderExtras>(
        &self,
        provider: &P,
        _: Registry,
        mut record: ForestRegistryRecord<P::Binaries>,
        cx: &CliCommandContext<'_>,
    ) -> Result<CliCommandResult, CliError> {
        let mut values = read_variables(&self.names, self.env_file.as_deref(), cx.upload_guard())?;
        if let Some((name, _)) = values.iter().find(|(name, _)| self.unset.contains(name)) {
            let message =
                format!("cannot both set and unset {name}; run the command again with only one of the two");
            return Err(CliError::usage(message));
        }
        // The signed document marks an unset variable with an empty value.
        values.extend(self.unset.iter().map(|name| (name.clone(), Secret::from(""))));
        let mut advice = String::new();
        if !values.is_empty() {
            let forest = ForestWithNodeAddresses::locate_live(provider, &record.id).await?;
            forest.refresh_signed_document().await?;
            record = forest.record;
            let document = provider.registry_client().update_signed(&record.id, |document| {
                require_options_keep_secrets(document, &values)?;
                require_known_names(document, &self.unset)?;
                require_same_store_key(document, &values)?;
                document.env.extend(values.iter().cloned());
                Ok(())
            })?;
            // A secret of the server options reaches the servers in a rollout, and not through their environment.
            let mut variables = values.clone();
            variables
                .retain(|(name, value)| !document.server_rollout.uses(name) && !value.expose().is_empty());
            if !variables.is_empty() {
                advice = format!("\n{}", provider.set_env(&record, &variables, &mut cx.ui.progress()).await?);
            } else if values.iter().any(|(_, value)| value.expose().is_empty()) {
                advice =
                    format!("\nrunning engines keep an unset variable; run `morpheus restart {}`", record.id);
            }
            if values.iter().any(|(name, _)| document.server_rollout.uses(name)) {
                advice.push_str(
                    "\nnext: run `morpheus apply -f FILE` to roll the new value out to the server options",
                );
            }
        }
        let forest = &record.id;
        let document = provider.registry_client().read_signed(&record.id)?;
        let names: Vec<&str> = document.variables().into_keys().collect();
        let changed: Vec<&str> = values.iter().map(|(name, _)| name.as_str()).collect();
        let listing = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
        let text = format!("variables of {forest}: {listing}{advice}");
        Ok(CliCommandResult::new(&EnvOutput { forest_id: forest.as_str(), variables: names, changed }, text))
    }
}

/// Refuses `values` if they would unset a secret of any node's server options, or of those that a rollback restores.
fn require_options_keep_secrets(
    document: &ForestDocument,
    values: &[(String, Secret)],
) -> Result<(), CliError> {
    let used =
        values.iter().find(|(name, value)| value.expose().is_empty() && document.server_rollout.uses(name));
    let Some((name, _)) = used else { return Ok(()) };
    Err(CliError::usage(format!(
        "cannot unset {name}, because the server options of forest {} still use it; nothing was changed; remove \
         ${{{name}}} from the spec, and run `morpheus apply -f FILE` first",
        document.forest
    )))
}

/// Refuses to unset a variable that was never set, so that a typing error does not look like a deleted secret.
fn require_known_names(document: &ForestDocument, names: &[String]) -> Result<(), CliError> {
    if names.iter().all(|name| document.env.contains_key(name)) {
        return Ok(());
    }
    // The argument is not repeated, because it may be a misplaced value.
    Err(CliError::usage(format!(
        "--unset names a variable that forest {0} does not have; nothing was changed; list the names with \
         `morpheus env {0}`",
        document.forest
    )))
}

/// Refuses `values` if they would replace the key with which the forest's stores are encrypted.
fn require_same_store_key(document: &ForestDocument, values: &[(String, Secret)]) -> Result<(), CliError> {
    let keeps_key = |current: ServerConfig| {
        let mut changed = current.clone();
        changed.secrets.extend(values.iter().cloned());
        let [before, after] = [current, changed].map(|config| config.resolve().ok()?.encryption_digest());
        before == after
    };
    if document.server_configs().all(keeps_key) {
        return Ok(());
    }
    let message = format!(
        "the stores of forest {} would be unreadable with a new value of server.jetstream.key; nothing was changed; \
         to use another key, restore a backup into a new forest",
        document.forest
    );
    Err(CliError::new(Reason::StoreEncryption, message))
}

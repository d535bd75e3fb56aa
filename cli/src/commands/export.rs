//! `morpheus export`: prints the spec of a forest, in the form that `morpheus apply` reads.

use clap::Args;
use forest_core::id::ForestId;
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use forest_core::yaml::to_yaml;

use crate::converge::stored_spec::current_spec;
use crate::error::CliError;
use crate::forest::discovery::ForestWithNodeAddresses;
use crate::forest::provider::{NodeAccess, ProviderExtras};
use crate::forest::record::ForestRegistryRecord;
use crate::provider::{CliCommandContext, ExistingForestCommand, unmanaged};
use crate::ui::CliCommandResult;

/// Arguments of `morpheus export`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus export grove > grove.yaml
  morpheus export grove --json")]
pub struct ExportSpecArgs {
    /// Name of the forest; optional if there is a default (see `morpheus use`)
    pub forest: String,
}

impl ExistingForestCommand for ExportSpecArgs {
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
        registry: Registry,
        record: ForestRegistryRecord<P::Binaries>,
        _: &CliCommandContext<'_>,
    ) -> Result<CliCommandResult, CliError> {
        let forest = ForestWithNodeAddresses::locate(provider, &registry, record).await;
        let spec = current_spec(&forest, &registry).await?;
        let text = to_yaml(&spec).map_err(|err| {
            CliError::new(
                Reason::ConfigInvalid,
                format!("failed to write the spec as YAML: {err}; use --json"),
            )
        })?;
        Ok(CliCommandResult::new(&spec, text.trim_end()))
    }
}

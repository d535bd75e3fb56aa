//! `morpheus export`: prints the spec of a forest, in the form that `morpheus apply` reads.

use clap::Args;
use forest_core::binary::EngineKind;
use forest_core::reason::Reason;

use crate::error::CliError;
use crate::machines::dispatch::OpenedForest;
use crate::observe::state::ObservedForest;
use crate::plan::members;
use crate::ui::CliCommandResult;
use forest_core::yaml::to_yaml;

/// Arguments of `morpheus export`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus export grove > grove.yaml
  morpheus export grove --json")]
pub struct ExportSpecArgs {
    /// Name of the forest; optional if there is a default (see `morpheus use`)
    pub forest: String,
}

impl ExportSpecArgs {
    pub(super) async fn run(&self, opened: OpenedForest) -> Result<CliCommandResult, CliError> {
        let registry = &opened.registry;
        let forest = opened.locate().await;
        let mut observed = ObservedForest::read(&forest, registry).await?;
        members::write_spec(&mut observed.document, &forest.nodes.machines);
        let mut spec = observed.document.spec.clone();
        // A node can also be upgraded through its own agent, which cannot sign the spec.
        if spec.engine.kind == Some(EngineKind::NatsServer) {
            let running = observed.server_versions().pop_last();
            spec.engine.version =
                running.or(spec.engine.version).or_else(|| registry.engine_version(&spec.name));
        }
        let text = to_yaml(&spec).map_err(|err| {
            CliError::new(
                Reason::ConfigInvalid,
                format!("failed to write the spec as YAML: {err}; use --json"),
            )
        })?;
        Ok(CliCommandResult::new(&spec, text.trim_end()))
    }
}

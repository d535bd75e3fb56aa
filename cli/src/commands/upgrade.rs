//! `morpheus upgrade`: performs a rolling upgrade of a forest's agent or engine binaries.

use std::path::PathBuf;

use clap::Args;
use forest_core::registry::Registry;

use crate::args::{DataSafetyArgs, TimeoutArg};
use crate::converge::StepContext;
use crate::converge::upgrade::UpgradeStep;
use crate::error::CliError;
use crate::forest::provider::{ArtifactDelivery, NodeAccess, ProviderExtras, UpgradeBinaryPaths};
use crate::forest::record::ForestRegistryRecord;
use crate::provider::{CliCommandContext, ExistingForestCommand};
use crate::ui::CliCommandResult;

/// Arguments of `morpheus upgrade`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus upgrade grove --engine-binary ./nats-server
  morpheus upgrade grove --agent-binary ./forest-agent")]
pub struct UpgradeArgs {
    /// Name of the forest; optional if there is a default (see `morpheus use`)
    pub forest: String,
    /// Path of the new forest-agent binary
    #[arg(long, value_name = "FILE")]
    pub agent_binary: Option<PathBuf>,
    /// Path of the new engine binary: nats-server or NimsForest, whichever the forest runs
    #[arg(long, visible_alias = "forest-binary", value_name = "FILE")]
    pub engine_binary: Option<PathBuf>,
    /// Allow an older nats-server, provided that it can read all streams
    #[arg(long, requires = "engine_binary")]
    pub downgrade: bool,
    /// How long to wait after each node until the forest is healthy again
    #[command(flatten)]
    pub timeout: TimeoutArg,
    /// Options of the safety check
    #[command(flatten)]
    pub safety: DataSafetyArgs,
}

impl ExistingForestCommand for UpgradeArgs {
    async fn run<P: NodeAccess + ArtifactDelivery + ProviderExtras>(
        &self,
        provider: &P,
        _: Registry,
        record: ForestRegistryRecord<P::Binaries>,
        cx: &CliCommandContext<'_>,
    ) -> Result<CliCommandResult, CliError> {
        let context = StepContext {
            timeout: self.timeout,
            safety: self.safety,
            ..StepContext::new(provider, &record.id, cx)
        };
        let paths =
            UpgradeBinaryPaths { agent: self.agent_binary.as_deref(), engine: self.engine_binary.as_deref() };
        let step = UpgradeStep::plan(&context, paths, self.downgrade).await?;
        if let Some(dry_run) = step.guard.approve(cx.ui)? {
            return Ok(dry_run);
        }
        step.run(&context).await
    }
}

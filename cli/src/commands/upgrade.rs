//! `morpheus upgrade`: performs a rolling upgrade of a forest's agent or engine binaries.

use std::path::PathBuf;

use clap::Args;
use forest_core::binary::EngineKind;
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use forest_core::streams::ServerOperation;
use forest_core::version::NatsVersion;

use crate::args::{DataSafetyArgs, TimeoutArg};
use crate::converge::StepContext;
use crate::converge::upgrade::UpgradeStep;
use crate::elf::CpuArchitecture;
use crate::environment::EnvironmentVariables;
use crate::error::CliError;
use crate::forest::binary_search::search_binary;
use crate::forest::data_guard::node_names;
use crate::forest::discovery::ForestWithNodeAddresses;
use crate::forest::engine_binary::find_or_download_release;
use crate::forest::provider::{ArtifactDelivery, NodeAccess, ProviderExtras, UpgradeBinaryPaths};
use crate::forest::record::{ForestBinariesSpec, ForestRegistryRecord};
use crate::forest::server_download::NatsServerDownloader;
use crate::provider::{CliCommandContext, ExistingForestCommand};
use crate::ui::CliCommandResult;

/// Arguments of `morpheus upgrade`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus upgrade grove --bundled-agent --engine-version 2.15.1
  morpheus upgrade grove --engine-binary ./nats-server
  morpheus upgrade grove --agent-binary ./forest-agent")]
pub struct UpgradeArgs {
    /// Name of the forest; optional if there is a default (see `morpheus use`)
    pub forest: String,
    /// Upgrade to the forest-agent that was installed with this morpheus, for the nodes' architecture
    #[arg(long, conflicts_with = "agent_binary")]
    pub bundled_agent: bool,
    /// Path of the new forest-agent binary
    #[arg(long, value_name = "FILE")]
    pub agent_binary: Option<PathBuf>,
    /// Upgrade to this release of nats-server; morpheus offers to download it for the nodes' architecture
    #[arg(long, value_name = "VERSION", group = "engine")]
    pub engine_version: Option<NatsVersion>,
    /// Path of the new engine binary: nats-server or NimsForest, whichever the forest runs
    #[arg(long, visible_alias = "forest-binary", value_name = "FILE", group = "engine")]
    pub engine_binary: Option<PathBuf>,
    /// Allow an older nats-server, provided that it can read all streams
    #[arg(long, requires = "engine")]
    pub downgrade: bool,
    /// How long to wait after each node until the forest is healthy again
    #[command(flatten)]
    pub timeout: TimeoutArg,
    /// Options of the safety check
    #[command(flatten)]
    pub safety: DataSafetyArgs,
}

impl UpgradeArgs {
    /// Returns whether the command line says what to upgrade.
    pub(super) fn selects_a_binary(&self) -> bool {
        self.bundled_agent
            || self.agent_binary.is_some()
            || self.engine_version.is_some()
            || self.engine_binary.is_some()
    }

    /// Returns the path of the new agent, or `None` if the agent stays.
    fn find_agent(
        &self,
        current: &impl ForestBinariesSpec,
        cx: &CliCommandContext<'_>,
    ) -> Result<Option<PathBuf>, CliError> {
        if !self.bundled_agent {
            return Ok(self.agent_binary.clone());
        }
        // An agent that is found through PATH may belong to an older installation.
        let without_path = EnvironmentVariables::default();
        let path = search_binary("forest-agent", self.node_architecture(current)?.name(), &without_path)?;
        cx.ui.print_info(&format!("the new agent is {}", path.display()));
        Ok(Some(path))
    }

    /// Returns the path of the new engine, or `None` if the engine stays or a dry run has not downloaded it.
    async fn find_engine(
        &self,
        current: &impl ForestBinariesSpec,
        downloader: NatsServerDownloader<'_>,
    ) -> Result<Option<PathBuf>, CliError> {
        let Some(version) = self.engine_version else { return Ok(self.engine_binary.clone()) };
        if current.engine_kind() == Some(EngineKind::Nimsforest) {
            let message = format!(
                "forest {} runs NimsForest, so pass --forest-binary FILE instead of --engine-version",
                self.forest
            );
            return Err(CliError::new(Reason::BinaryKind, message));
        }
        version.require_supported("the requested release")?;
        let architecture = self.node_architecture(current)?;
        Ok(find_or_download_release(version, architecture.name(), downloader).await?.into_path())
    }

    /// Parses the recorded architecture, because it becomes part of a file name and nodes can write the registry.
    fn node_architecture(&self, current: &impl ForestBinariesSpec) -> Result<CpuArchitecture, CliError> {
        current.architecture().and_then(CpuArchitecture::from_target_name).ok_or_else(|| {
            let message = format!(
                "the registry records no supported architecture for the nodes of {}; name the files with \
                 --agent-binary and --engine-binary",
                self.forest
            );
            CliError::new(Reason::NotSupported, message)
        })
    }
}

impl ExistingForestCommand for UpgradeArgs {
    async fn run<P: NodeAccess + ArtifactDelivery + ProviderExtras>(
        &self,
        provider: &P,
        registry: Registry,
        record: ForestRegistryRecord<P::Binaries>,
        cx: &CliCommandContext<'_>,
    ) -> Result<CliCommandResult, CliError> {
        let context = StepContext {
            timeout: self.timeout,
            safety: self.safety,
            ..StepContext::new(provider, &record.id, cx)
        };
        let agent = self.find_agent(&record.binaries, cx)?;
        let engine = self.find_engine(&record.binaries, context.downloader()).await?;
        let paths = UpgradeBinaryPaths { agent: agent.as_deref(), engine: engine.as_deref() };
        let mut step = UpgradeStep::plan(&context, paths, self.downgrade).await?;
        if self.engine_version.is_some() && engine.is_none() {
            // A dry run has no binary to check, but must still show what the restarts do to the streams.
            let forest = ForestWithNodeAddresses::locate(provider, &registry, record.clone()).await;
            let restart = ServerOperation::Restart { nodes: node_names(&record.members) };
            step.guard = forest.guard_data(restart, self.safety, cx.ui).await;
        }
        if let Some(dry_run) = step.guard.approve(cx.ui)? {
            return Ok(dry_run);
        }
        step.run(&context).await
    }
}

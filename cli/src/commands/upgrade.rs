//! `morpheus upgrade`: performs a rolling upgrade of a forest's agent or engine binaries.

use std::path::PathBuf;

use clap::Args;
use forest_basics::binary_location::BinaryLocation;
use forest_basics::version::NatsVersion;

use crate::args::{BinaryLocationParser, DataSafetyArgs, TimeoutArg};
use crate::binaries::binary_search::search_binary;
use crate::commands::change::{Change, UpgradeInputs};
use crate::execute::ExecutionOptions;
use crate::host::environment::EnvironmentVariables;
use crate::machines::context::{CliCommandContext, OpenedForest};
use crate::ui::CommandResult;

/// Arguments of `morpheus upgrade`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus upgrade grove --bundled-agent --engine-version 2.15.4
  morpheus upgrade grove --engine-binary ./nats-server
  morpheus upgrade grove --forest-binary https://example.org/latest/forest-linux-amd64
  morpheus upgrade grove --agent-binary ./forest-agent")]
pub struct UpgradeArgs {
    /// Name of the forest; optional if `MORPHEUS_FOREST` is set
    pub forest: String,
    /// Upgrade to the forest-agent that was installed with this morpheus, for the nodes' architecture
    #[arg(long, conflicts_with = "agent_binary")]
    pub bundled_agent: bool,
    /// Path of the new forest-agent binary
    #[arg(long, value_name = "FILE")]
    pub agent_binary: Option<PathBuf>,
    /// Upgrade to this release of nats-server; morpheus offers to download it for the nodes' architecture. With NimsForest,
    /// it serves as the witness and the ingress servers, and must have the minor version that NimsForest embeds
    #[arg(long, value_name = "VERSION", group = "engine")]
    pub engine_version: Option<NatsVersion>,
    /// Path of the new engine binary: nats-server or NimsForest, whichever the forest runs. NimsForest also takes an
    /// HTTPS URL, which may end in #sha256=DIGEST
    #[arg(long, visible_alias = "forest-binary", value_name = "FILE|URL", group = "engine")]
    #[arg(value_parser = BinaryLocationParser)]
    pub engine_binary: Option<BinaryLocation>,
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

    pub(super) async fn run(&self, opened: OpenedForest, cx: &CliCommandContext<'_>) -> CommandResult {
        let options =
            ExecutionOptions { safety: self.safety, timeout: self.timeout, ..ExecutionOptions::default() };
        let mut change = Change::open(&opened.provider, &opened.record.id, cx, options).await?;

        let mut agent = self.agent_binary.clone();
        if self.bundled_agent {
            // An agent that is found through PATH may belong to an older installation.
            let path =
                search_binary("forest-agent", change.node_architecture()?, &EnvironmentVariables::default())?;
            cx.ui.print_info(format!("the new agent is {}", path.display()));
            agent = Some(path);
        }

        let engine = self.engine_binary.clone();
        change
            .set_binaries(UpgradeInputs {
                agent,
                engine,
                standby: None,
                version: self.engine_version,
                refreshes_url: true,
                allow_downgrade: self.downgrade,
            })
            .await?;
        Ok(change.run().await?.into_result())
    }
}

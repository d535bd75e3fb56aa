//! `morpheus open`: opens the status page, which every node of a forest serves, in a browser.

use std::net::SocketAddr;
use std::process::{Command, Stdio};

use clap::Args;
use forest_core::id::ForestId;
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use schemars::JsonSchema;
use serde::Serialize;

use super::status::targets_from_entries;
use crate::error::CliError;
use crate::forest::discovery::ForestWithNodeAddresses;
use crate::forest::probe::{NodeProbeAddress, NodeProbeHttpClient};
use crate::forest::provider::ForestAccess;
use crate::forest::record::ForestRegistryRecord;
use crate::provider::{CliCommandContext, ExistingForestCommand};
use crate::ui::CliCommandResult;

/// Programs that open a URL in the default browser.
const BROWSER_LAUNCHERS: [&str; 2] = ["xdg-open", "open"];

/// Arguments of `morpheus open`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus open grove")]
pub struct OpenStatusPageArgs {
    /// Name of the forest; optional if there is a default (see `morpheus use`)
    pub forest: String,
}

/// The status page of a forest.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct OpenOutput<'a> {
    forest_id: &'a str,
    /// The node that serves the page.
    node_id: &'a str,
    #[schemars(pattern("^http://"))]
    url: &'a str,
}

impl ExistingForestCommand for OpenStatusPageArgs {
    async fn run<P: ForestAccess>(
        &self,
        provider: &P,
        registry: Registry,
        record: ForestRegistryRecord<P::Binaries>,
        cx: &CliCommandContext<'_>,
    ) -> Result<CliCommandResult, CliError> {
        let forest = ForestWithNodeAddresses::locate(provider, &registry, record).await;
        self.show_status_page(provider.http(), &forest.nodes.targets, cx.ui.can_prompt()).await
    }

    async fn run_on_unmanaged(
        &self,
        registry: &Registry,
        forest: &ForestId,
        cx: &CliCommandContext<'_>,
    ) -> Result<CliCommandResult, CliError> {
        self.show_status_page(
            &cx.unmanaged_probe_client(forest)?,
            &targets_from_entries(registry, forest).0,
            false,
        )
        .await
    }
}

impl OpenStatusPageArgs {
    /// Returns the status page URL of the first node that responds, and opens it in a browser if requested.
    async fn show_status_page(
        &self,
        http: &NodeProbeHttpClient,
        targets: &[NodeProbeAddress],
        launch_browser: bool,
    ) -> Result<CliCommandResult, CliError> {
        let probes = http.probe_all(targets).await;
        let target =
            probes.iter().find(|probe| probe.health.is_ok()).map(|probe| &probe.target).ok_or_else(|| {
                let message = format!(
                    "all nodes of forest {0} are unreachable; run `morpheus status {0}`",
                    self.forest
                );
                CliError::new(Reason::AgentUnreachable, message)
            })?;
        if !http.has_direct_route(target).await {
            let message = format!(
                "{0} can be reached only through ssh, which a browser cannot use; run `morpheus watch {1}`, or run \
                 `ssh -N -L {2}:127.0.0.1:{2} USER@HOST` and open http://127.0.0.1:{2}/",
                target.node, self.forest, target.health_port
            );
            return Err(CliError::new(Reason::NotSupported, message));
        }
        let url = format!("http://{}/", SocketAddr::new(target.ip, target.health_port));
        if launch_browser {
            let try_launch = |launcher: &&str| {
                let mut command = Command::new(launcher);
                command
                    .arg(&url)
                    .stdin(Stdio::null())
                    .stdout(Stdio::null())
                    .stderr(Stdio::null())
                    .spawn()
                    .is_ok()
            };
            // The URL is printed anyway, so a missing browser is not an error.
            let _ = BROWSER_LAUNCHERS.iter().any(try_launch);
        }
        let output = OpenOutput { forest_id: &self.forest, node_id: target.node.as_str(), url: &url };
        Ok(CliCommandResult::new(&output, format!("the status page of {} is at {url}", self.forest)))
    }
}

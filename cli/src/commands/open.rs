//! `morpheus open`: opens the status page, which every node of a forest serves, in a browser.

use std::net::SocketAddr;
use std::process::{Command, Stdio};

use clap::Args;
use forest_core::id::ForestId;
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use serde_json::json;

use super::status::strangers;
use crate::failure::Failure;
use crate::forest::probe::{Http, Target};
use crate::forest::provider::{Forest, Provider};
use crate::forest::record::Plan;
use crate::provider::{Context, OnForest};
use crate::ui::Done;

/// Programs that open a URL in the default browser.
const OPENERS: [&str; 2] = ["xdg-open", "open"];

/// Arguments of `morpheus open`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus open grove")]
pub struct Open {
    /// Name of the forest
    pub forest: String,
}

impl OnForest for Open {
    async fn run<P: Provider>(
        &self,
        provider: &P,
        registry: Registry,
        plan: Plan<P::Programs>,
        cx: &Context<'_>,
    ) -> Result<Done, Failure> {
        let forest = Forest::locate(provider, &registry, plan).await;
        self.shown(provider.http(), &forest.nodes.targets, cx.ui.may_ask()).await
    }

    async fn run_on_strangers(
        &self,
        registry: &Registry,
        forest: &ForestId,
        _: &Context<'_>,
    ) -> Result<Done, Failure> {
        self.shown(&Http::new()?, &strangers(registry, forest).0, false).await
    }
}

impl Open {
    /// Returns the page URL of the first node that responds, and opens it in a browser if requested.
    async fn shown(&self, http: &Http, targets: &[Target], opens: bool) -> Result<Done, Failure> {
        let looks = http.look(targets).await;
        let target =
            looks.iter().find(|look| look.health.is_ok()).map(|look| &look.target).ok_or_else(|| {
                let message = format!("all nodes of forest {0} are unreachable; run `morpheus status {0}`", self.forest);
                Failure::new(Reason::AgentUnreachable, message)
            })?;
        let url = format!("http://{}/", SocketAddr::new(target.ip, target.health_port));
        if opens {
            let quiet = |program: &&str| {
                let mut command = Command::new(program);
                command
                    .arg(&url)
                    .stdin(Stdio::null())
                    .stdout(Stdio::null())
                    .stderr(Stdio::null())
                    .spawn()
                    .is_ok()
            };
            // The URL is printed anyway, so a missing browser is not an error.
            let _ = OPENERS.iter().any(quiet);
        }
        let json = json!({"forest_id": self.forest, "node_id": target.node.as_str(), "url": url});
        Ok(Done::new(json, format!("the status page of {} is at {url}", self.forest)))
    }
}

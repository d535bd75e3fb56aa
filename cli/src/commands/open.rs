//! `morpheus open`: serves the status page of a forest on this machine, and opens it in a browser.
//!
//! The agents' own page needs no login, so it cannot show streams, clients or backups. morpheus reads those with the
//! operator's credentials. Its page also depends on no single node, and works for nodes that only ssh can reach.
//!
//! ```text
//! browser ──► server ── page requested ──► collector ──► nodes, share
//!               ▲                              │
//!               └────── view ◄── page data ────┘
//! ```

mod collector;
mod server;
#[cfg(test)]
mod tests;
mod view;

use std::process::Stdio;

use clap::Args;
use schemars::JsonSchema;
use serde::Serialize;
use tokio::process::Command;

use crate::machines::context::{CliCommandContext, OpenedForest};
use crate::ui::{CliCommandResult, CommandResult};
use collector::PageDataCollector;
use server::LocalPageServer;

/// Programs that open a URL in the default browser, in order of preference.
const BROWSER_LAUNCHERS: &[&str] =
    if cfg!(target_os = "macos") { &["open"] } else { &["termux-open-url", "xdg-open"] };

/// Arguments of `morpheus open`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus open grove
  morpheus open grove --no-browser --port 8080")]
pub struct OpenStatusPageArgs {
    /// Name of the forest; optional if `MORPHEUS_FOREST` is set
    pub forest: String,
    /// Port on 127.0.0.1 at which to serve the page (default: any free port)
    #[arg(long, value_name = "PORT")]
    pub port: Option<u16>,
    /// Print the address of the page without opening a browser
    #[arg(long)]
    pub no_browser: bool,
}

/// The status page of a forest. The command prints this once, and serves the page until it is stopped.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct OpenOutput<'a> {
    forest_id: &'a str,
    /// The address of the page. Any user of this machine who knows it can read the page.
    #[schemars(pattern("^http://"))]
    url: &'a str,
}

impl OpenStatusPageArgs {
    /// Serves the page until the operator interrupts the command.
    pub(super) async fn run(&self, opened: OpenedForest, cx: &CliCommandContext<'_>) -> CommandResult {
        let ui = cx.ui;
        let collector = PageDataCollector::new(opened.locate().await).await;
        let server = LocalPageServer::start(self.port, collector.reader(), ui.clone()).await?;
        let interrupted = ui.interrupt_signal()?;
        let text = format!(
            "the status page of {} is at {}\npress Ctrl-C to stop serving it",
            self.forest, server.url
        );
        ui.print_stream_item(&OpenOutput { forest_id: &self.forest, url: &server.url }, &text)?;
        if !self.no_browser && ui.can_prompt() {
            launch_browser(&server.single_use_url);
        }
        tokio::select! {
            () = collector.run() => {}
            () = interrupted => {}
        }
        Ok(CliCommandResult::streamed())
    }
}

/// Opens `url` in the default browser. A missing browser is not an error, because the address has been printed.
fn launch_browser(url: &str) {
    for launcher in BROWSER_LAUNCHERS {
        let mut command = Command::new(launcher);
        command.arg(url).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        // In its own process group, the browser survives the Ctrl-C that stops this command.
        if command.process_group(0).spawn().is_ok() {
            return;
        }
    }
}

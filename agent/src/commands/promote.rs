//! `forest-agent promote`: asks the daemon to move NimsForest to this node, and waits until it runs here.

use std::process::ExitCode;
use std::time::Duration;

use forest_core::output::PromoteOutput;

use super::output::{print, print_json};
use super::{CommandResult, block_on, call_daemon};
use crate::cli::CommonArgs;
use crate::config::AgentSettings;
use crate::control::{ControlReply, ControlRequest, unexpected_reply_fault};

pub(super) fn run(settings: &AgentSettings, common: &CommonArgs, timeout: Duration) -> CommandResult {
    let reply = block_on(call_daemon(settings, ControlRequest::Promote { timeout }))??;
    let ControlReply::Promoted { elapsed } = reply else { return Err(unexpected_reply_fault().into()) };
    let elapsed = elapsed.map(|elapsed| elapsed.as_secs_f64());
    let node = &settings.node;
    match elapsed {
        _ if common.json => print_json(&PromoteOutput { node_id: node.clone(), seconds: elapsed, error: () }),
        Some(elapsed) => print(&format!("NimsForest is now running on {node} (took {elapsed:.1} s)")),
        None => print(&format!("NimsForest is already running on {node}")),
    }
    Ok(ExitCode::SUCCESS)
}

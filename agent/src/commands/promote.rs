//! `forest-agent promote`: asks the daemon to move NimsForest to this node, and waits until it runs here.

use std::process::ExitCode;

use forest_core::output::PromoteOutput;
use forest_core::rpc::Promote;

use super::output::{print, print_json};
use super::{AgentCliCommandError, CommandResult, block_on, call_daemon};
use crate::cli::CommonArgs;
use crate::config::AgentSettings;
use crate::control::{ControlReply, ControlRequest, unexpected_reply_fault};

pub(super) fn perform(
    settings: &AgentSettings,
    request: Promote,
) -> Result<PromoteOutput, AgentCliCommandError> {
    let reply = block_on(call_daemon(settings, ControlRequest::Promote { timeout: request.wait }))??;
    let ControlReply::Promoted { elapsed } = reply else { return Err(unexpected_reply_fault().into()) };
    let seconds = elapsed.map(|elapsed| elapsed.as_secs_f64());
    Ok(PromoteOutput { node_id: settings.node.clone(), seconds, error: () })
}

pub(super) fn run(settings: &AgentSettings, common: &CommonArgs, request: Promote) -> CommandResult {
    let output = perform(settings, request)?;
    let node = &settings.node;
    match output.seconds {
        _ if common.json => print_json(&output),
        Some(elapsed) => print(&format!("NimsForest is now running on {node} (took {elapsed:.1} s)")),
        None => print(&format!("NimsForest is already running on {node}")),
    }
    Ok(ExitCode::SUCCESS)
}

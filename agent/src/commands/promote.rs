//! `forest-agent promote`: asks the daemon to move NimsForest to this node, and waits until it runs here.

use std::process::ExitCode;

use forest_core::rpc::Promote;

use super::output::{print, print_json};
use super::{CommandResult, forward};
use crate::cli::CommonArgs;
use crate::config::AgentSettings;

pub(super) fn run(settings: &AgentSettings, common: &CommonArgs, request: Promote) -> CommandResult {
    let output = forward(settings, request)?;
    if common.json {
        print_json(&output);
        return Ok(ExitCode::SUCCESS);
    }

    let node = &settings.node;
    match output.seconds {
        Some(elapsed) => print(&format!("NimsForest is now running on {node} (took {elapsed:.1} s)")),
        None => print(&format!("NimsForest is already running on {node}")),
    }
    Ok(ExitCode::SUCCESS)
}

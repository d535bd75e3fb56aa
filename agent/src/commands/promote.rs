//! `forest-agent promote`: asks the daemon to move NimsForest to this node, and waits until it runs here.

use std::process::ExitCode;

use forest_core::rpc::Promote;

use super::output::print_output;
use super::{CommandResult, forward};
use crate::cli::CommonArgs;
use crate::config::AgentSettings;

pub(super) fn run(settings: &AgentSettings, common: &CommonArgs, request: Promote) -> CommandResult {
    let output = forward(settings, request)?;
    let node = &settings.node;
    print_output(common, &output, || match output.seconds {
        Some(elapsed) => format!("NimsForest is now running on {node} (took {elapsed:.1} s)"),
        None => format!("NimsForest is already running on {node}"),
    });
    Ok(ExitCode::SUCCESS)
}

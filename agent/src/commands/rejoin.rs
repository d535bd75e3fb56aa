//! `forest-agent rejoin`: asks the daemon to bring back a node that left its forest or was removed from it.

use std::process::ExitCode;

use forest_core::output::RejoinOutcome;
use forest_core::rpc::Rejoin;

use super::output::{print, print_json};
use super::{CommandResult, forward};
use crate::cli::CommonArgs;
use crate::config::AgentSettings;

pub(super) fn run(settings: &AgentSettings, common: &CommonArgs, keep_store: bool) -> CommandResult {
    let output = forward(settings, Rejoin { keep_store })?;
    let was_removed = output.status == RejoinOutcome::Joining;
    let AgentSettings { forest, node, .. } = settings;
    if common.json {
        print_json(&output);
    } else if was_removed && keep_store {
        print(&format!("{node} is a member of forest {forest} again, and starts its engine"));
    } else if was_removed {
        print(&format!(
            "{node} will rejoin forest {forest}, no sooner than five minutes after its removal; to wait for \
             it, run `forest-agent status --wait 6m`"
        ));
    } else {
        print(&format!("{node} is still a member of forest {forest}; nothing to do"));
    }
    Ok(ExitCode::SUCCESS)
}

//! `forest-agent rejoin`: asks the daemon to bring back a node that left its forest or was removed from it.

use std::process::ExitCode;

use forest_core::output::{RejoinOutcome, RejoinOutput};

use super::output::{print, print_json};
use super::{AgentCliCommandError, CommandResult, block_on, call_daemon};
use crate::cli::CommonArgs;
use crate::config::AgentSettings;
use crate::control::{ControlReply, ControlRequest, unexpected_reply_fault};

pub(super) fn perform(
    settings: &AgentSettings,
    keep_store: bool,
) -> Result<RejoinOutput, AgentCliCommandError> {
    let reply = block_on(call_daemon(settings, ControlRequest::Rejoin { is_resumed: false, keep_store }))??;
    let ControlReply::Rejoined { was_removed } = reply else { return Err(unexpected_reply_fault().into()) };
    let status = if was_removed { RejoinOutcome::Joining } else { RejoinOutcome::Member };
    Ok(RejoinOutput { forest_id: settings.forest.clone(), node_id: settings.node.clone(), status, error: () })
}

pub(super) fn run(settings: &AgentSettings, common: &CommonArgs, keep_store: bool) -> CommandResult {
    let output = perform(settings, keep_store)?;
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

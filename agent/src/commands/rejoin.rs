//! `forest-agent rejoin`: asks the daemon to bring back a node that left its forest or was removed from it.

use std::process::ExitCode;

use forest_core::output::{RejoinOutcome, RejoinOutput};

use super::output::{print, print_json};
use super::{CommandResult, block_on, call_daemon};
use crate::cli::CommonArgs;
use crate::config::AgentSettings;
use crate::control::{ControlReply, ControlRequest, unexpected_reply_fault};

pub(super) fn run(settings: &AgentSettings, common: &CommonArgs, keep_store: bool) -> CommandResult {
    let reply = block_on(call_daemon(settings, ControlRequest::Rejoin { is_resumed: false, keep_store }))??;
    let ControlReply::Rejoined { was_removed } = reply else { return Err(unexpected_reply_fault().into()) };
    let AgentSettings { forest, node, .. } = settings;
    if common.json {
        let status = if was_removed { RejoinOutcome::Joining } else { RejoinOutcome::Member };
        print_json(&RejoinOutput { forest_id: forest.clone(), node_id: node.clone(), status, error: () });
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

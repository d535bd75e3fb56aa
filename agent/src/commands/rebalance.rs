//! `forest-agent rebalance`: asks the daemon to even out the replicas and leaders of the whole forest.

use std::process::ExitCode;

use super::output::{print, print_json};
use super::{CommandResult, block_on, call_daemon};
use crate::cli::{CommonArgs, RebalanceArgs};
use crate::config::AgentSettings;
use crate::control::{ControlReply, ControlRequest, RebalanceRequest, unexpected_reply_fault};

pub(super) fn run(settings: &AgentSettings, common: &CommonArgs, args: &RebalanceArgs) -> CommandResult {
    let request = RebalanceRequest {
        dry_run: args.dry_run,
        leaders_only: args.leaders_only,
        slow_nodes: args.slow_node.clone(),
        timeout: args.wait,
    };
    let reply = block_on(call_daemon(settings, ControlRequest::Rebalance(request)))??;
    let ControlReply::Rebalanced(plan) = reply else { return Err(unexpected_reply_fault().into()) };
    if common.json {
        print_json(&plan);
    } else {
        print(&plan.render(if args.dry_run { "would move" } else { "moved" }));
    }
    Ok(ExitCode::SUCCESS)
}

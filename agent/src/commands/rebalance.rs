//! `forest-agent rebalance`: asks the daemon to even out the replicas and leaders of the whole forest.

use std::process::ExitCode;

use forest_core::reason::Reason;
use forest_core::rpc::Rebalance;
use forest_core::streams::BalancePlan;
use tokio_util::sync::CancellationToken;

use super::output::{print, print_json};
use super::{AgentCliCommandError, CommandResult, block_on, call_daemon};
use crate::cli::{CommonArgs, RebalanceArgs};
use crate::config::AgentSettings;
use crate::control::{ControlReply, ControlRequest, unexpected_reply_fault};
use crate::fault::Fault;

pub(super) fn run(settings: &AgentSettings, common: &CommonArgs, args: &RebalanceArgs) -> CommandResult {
    let request = Rebalance {
        dry_run: args.dry_run,
        leaders_only: args.leaders_only,
        slow_nodes: args.slow_node.clone(),
        timeout: args.wait,
    };
    let plan = perform(settings, &request, &CancellationToken::new())?;
    if common.json {
        print_json(&plan);
    } else {
        print(&plan.render(if args.dry_run { "would move" } else { "moved" }));
    }
    Ok(ExitCode::SUCCESS)
}

/// Stops at `cancel`. The moves must not go on after morpheus has gone, because the operation lock is free again.
pub(super) fn perform(
    settings: &AgentSettings,
    request: &Rebalance,
    cancel: &CancellationToken,
) -> Result<BalancePlan, AgentCliCommandError> {
    let rebalance = call_daemon(settings, ControlRequest::Rebalance(request.clone()));
    match block_on(cancel.run_until_cancelled(rebalance))?.transpose()? {
        Some(ControlReply::Rebalanced(plan)) => Ok(plan),
        Some(_) => Err(unexpected_reply_fault().into()),
        None => Err(Fault::new(Reason::Interrupted, "the caller has gone").into()),
    }
}

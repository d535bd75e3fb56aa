//! `forest-agent rebalance`: asks the daemon to even out the replicas and leaders of the whole forest.

use std::process::ExitCode;

use forest_core::rpc::Rebalance;

use super::output::print_output;
use super::{CommandResult, forward};
use crate::cli::{CommonArgs, RebalanceArgs};
use crate::config::AgentSettings;

pub(super) fn run(settings: &AgentSettings, common: &CommonArgs, args: &RebalanceArgs) -> CommandResult {
    let request = Rebalance {
        dry_run: args.dry_run,
        leaders_only: args.leaders_only,
        slow_nodes: args.slow_node.clone(),
        timeout: args.wait,
    };
    let plan = forward(settings, request)?;
    print_output(common, &plan, || plan.render(if args.dry_run { "would move" } else { "moved" }));
    Ok(ExitCode::SUCCESS)
}

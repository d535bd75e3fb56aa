//! `forest-agent rebalance`: asks the daemon to even out the replicas and leaders of the whole forest.

use std::process::ExitCode;

use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_core::rpc::Rebalance;

use super::output::print_output;
use super::{AgentCliCommandError, CommandResult, forward};
use crate::cli::{CommonArgs, RebalanceArgs};
use crate::config::AgentSettings;
use crate::share::RegistryCache;

pub(super) fn run(settings: &AgentSettings, common: &CommonArgs, args: &RebalanceArgs) -> CommandResult {
    require_registered(settings, &args.slow_node)?;

    let request = Rebalance {
        dry_run: args.dry_run,
        leaders_only: args.leaders_only,
        keep_consumer_leaders: false,
        slow_nodes: args.slow_node.iter().map(ToString::to_string).collect(),
        timeout: args.wait,
    };
    let plan = forward(settings, request)?;
    print_output(common, &plan, || plan.render(if args.dry_run { "would move" } else { "moved" }));
    Ok(ExitCode::SUCCESS)
}

/// Fails if one of `nodes` is not in this node's copy of the registry, because the plan would ignore it.
fn require_registered(settings: &AgentSettings, nodes: &[NodeId]) -> CommandResult<()> {
    let Some(registry) = RegistryCache::new(settings).registry() else { return Ok(()) };
    let forest = &settings.forest;
    for node in nodes {
        if registry.entry(forest, node).is_none() {
            let message = format!("--slow-node: forest {forest} has no node {node}; nothing was changed");
            return Err(AgentCliCommandError::new(Reason::Usage, message).with_next("check the name"));
        }
    }
    Ok(())
}

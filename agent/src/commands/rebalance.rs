//! `forest-agent rebalance`: asks the daemon to even out the replicas and leaders of the whole forest.

use std::io;
use std::os::fd::AsFd as _;
use std::process::ExitCode;

use forest_core::reason::Reason;
use tokio::io::Interest;
use tokio::net::unix::pipe;

use super::output::{print, print_json};
use super::{CommandResult, block_on, call_daemon};
use crate::cli::{CommonArgs, RebalanceArgs};
use crate::config::AgentSettings;
use crate::control::{ControlReply, ControlRequest, RebalanceRequest, unexpected_reply_fault};
use crate::fault::Fault;

pub(super) fn run(settings: &AgentSettings, common: &CommonArgs, args: &RebalanceArgs) -> CommandResult {
    let request = RebalanceRequest {
        dry_run: args.dry_run,
        leaders_only: args.leaders_only,
        slow_nodes: args.slow_node.clone(),
        timeout: args.wait,
    };
    let reply = block_on(async {
        tokio::select! {
            reply = call_daemon(settings, ControlRequest::Rebalance(request)) => reply,
            Ok(()) = wait_until_output_is_closed() => Err(Fault::new(Reason::Interrupted, "the caller has gone")),
        }
    })??;
    let ControlReply::Rebalanced(plan) = reply else { return Err(unexpected_reply_fault().into()) };
    if common.json {
        print_json(&plan);
    } else {
        print(&plan.render(if args.dry_run { "would move" } else { "moved" }));
    }
    Ok(ExitCode::SUCCESS)
}

/// No signal reaches this command when morpheus is killed or its ssh connection ends. The moves must not go on then,
/// because the operation lock is free again.
async fn wait_until_output_is_closed() -> io::Result<()> {
    // Nothing is written through this copy, so it may stay in blocking mode.
    let output = pipe::Sender::from_owned_fd_unchecked(io::stdout().as_fd().try_clone_to_owned()?)?;
    while !output.ready(Interest::WRITABLE).await?.is_write_closed() {
        // This clears the readiness, so that the next wait lasts until another event.
        let _ = output.try_io(|| Err::<(), _>(io::ErrorKind::WouldBlock.into()));
    }
    Ok(())
}

//! `forest-agent restart`: asks the daemon to restart the engine with the current configuration, or to start it with an
//! empty store or on a full disk, and waits for the result.

use std::process::ExitCode;
use std::time::Duration;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::size::format_bytes;
use forest_core::health::HealthReport;
use forest_core::output::RestartOutput;
use forest_core::rpc::{Restart, RestartOptions, VerifyStreams};
use forest_core::streams::ServerOperation;

use super::data_guard::NodeDataGuard;
use super::output::{print, print_diagnostic, print_json};
use super::{CommandResult, block_on, call_daemon, daemon_report, forward, try_block_on, verify};
use crate::agent_client::{fetch_streams, local_address};
use crate::cli::{CommonArgs, DataSafetyArgs};
use crate::config::AgentSettings;
use crate::control::{ControlRequest, EmptyStoreAccepted};
use crate::reconciler::DiskSpace;

pub(super) fn run(
    settings: &AgentSettings,
    common: &CommonArgs,
    options: RestartOptions,
    dry_run: bool,
) -> CommandResult {
    if dry_run {
        return Ok(plan(settings)?.print_dry_run(common.json));
    }
    approve(settings, options)?;
    print_result(common, &forward(settings, Restart(options))?, None);
    Ok(ExitCode::SUCCESS)
}

/// Checks that a restart loses no data without the operator's consent. A rollback is exempt, because the change that it
/// undoes may have made the streams unreadable.
pub(super) fn approve(settings: &AgentSettings, options: RestartOptions) -> CommandResult<()> {
    if options.is_rollback { Ok(()) } else { plan(settings)?.approve(options.accept_data_loss) }
}

pub(super) fn plan(settings: &AgentSettings) -> CommandResult<NodeDataGuard> {
    // Without a daemon the streams cannot be read either, and this error says what to do about it.
    try_block_on(daemon_report(settings))?;
    block_on(NodeDataGuard::check_restart(settings))
}

/// Starts the engine with an empty store. The option itself accepts that loss, and the daemon lists what was lost.
pub(super) fn accept_empty_store(
    settings: &AgentSettings,
    common: &CommonArgs,
    timeout: Duration,
    safety: DataSafetyArgs,
) -> CommandResult {
    if safety.dry_run {
        let operation = ServerOperation::Recreate { nodes: vec![settings.node.to_string()] };
        return Ok(block_on(NodeDataGuard::check(settings, &operation))?.print_dry_run(common.json));
    }
    let EmptyStoreAccepted { report, lost_streams } =
        try_block_on(call_daemon(settings, ControlRequest::AcceptEmptyStore { timeout }))?;
    // The daemon keeps the list until a command has received it, so an interrupt does not lose it.
    if let Err(fault) = block_on(call_daemon::<()>(settings, ControlRequest::MarkStoreLossReported))? {
        print_diagnostic(&format!("failed to record that the lost streams were reported: {fault}"));
    }
    print_result(common, &report, Some(lost_streams));

    if let Err(error) = repair_copied_replicas(settings) {
        print_diagnostic(&format!(
            "the copied replicas of interest streams may lack messages: {}",
            error.reported.message
        ));
        print_diagnostic("run `forest-agent verify --repair`");
        return Ok(ExitCode::FAILURE);
    }
    Ok(ExitCode::SUCCESS)
}

/// Compares this node's replicas of interest streams with the others, and rebuilds those that have skipped messages.
fn repair_copied_replicas(settings: &AgentSettings) -> CommandResult<()> {
    let inventory = block_on(fetch_streams(local_address(settings.listen.health)))?
        .map_err(|err| Fault::new(Reason::AgentUnreachable, err.to_string()))?;

    let streams =
        inventory.streams_that_may_have_skipped(|group| group.replica_on(settings.node.as_str()).is_some());
    if streams.is_empty() {
        return Ok(());
    }

    let request = VerifyStreams { streams, repair: true, accept_data_loss: false };
    match verify::perform(settings, &request, false)?.problem() {
        Some((reason, message)) => Err(Fault::new(reason, message).into()),
        None => Ok(()),
    }
}

/// Starts the engine although its disk is full. It stops nothing, so there is no effect on data to check.
pub(super) fn ignore_full_disk(
    settings: &AgentSettings,
    common: &CommonArgs,
    timeout: Duration,
) -> CommandResult {
    let report: HealthReport =
        try_block_on(call_daemon(settings, ControlRequest::IgnoreFullDisk { timeout }))?;
    print_result(common, &report, None);

    if !common.json {
        let forest = &report.forest_id;
        let disk = DiskSpace::measure(&settings.engine.data_dir).unwrap_or_default();
        print(&format!(
            "the server is not protected from failed writes until {} are free; purge or limit streams until at least \
             {} are free, and then run `morpheus stream verify {forest}`",
            format_bytes(disk.stop_threshold()),
            format_bytes(disk.start_threshold())
        ));
    }
    Ok(ExitCode::SUCCESS)
}

fn print_result(common: &CommonArgs, report: &HealthReport, lost: Option<Vec<String>>) {
    if common.json {
        return print_json(&RestartOutput { lost, ..RestartOutput::from(report) });
    }
    print(&format!("{} is running on {}", report.describe_engine(), report.node_id));
    if let Some(lost) = lost.filter(|lost| !lost.is_empty()) {
        print(&format!("these streams had no other replica and are now empty: {}", lost.join(", ")));
    }
}

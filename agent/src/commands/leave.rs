//! `forest-agent leave`: asks the local daemon to remove its node from the forest, and reports progress. The daemon
//! continues even if this command is interrupted.

use std::cell::Cell;
use std::process::ExitCode;
use std::time::Duration;

use forest_basics::error::ReportedError;
use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::wait::Poller;
use forest_core::output::{LeaveOutcome, LeaveOutput};
use forest_core::rpc::Leave;
use forest_core::streams::{DataSafetyReport, ServerOperation};

use super::data_guard::{NodeDataGuard, require_no_regression};
use super::output::{print_diagnostic, print_json, print_output};
use super::{AgentCliCommandError, CommandResult, block_on, call_daemon, daemon_report, try_block_on};
use crate::cli::{CommonArgs, DataSafetyArgs};
use crate::config::AgentSettings;
use crate::control::{ControlRequest, already_left};
use crate::membership::leave::request::{LeaveRequestFile, NodeLeaveRequest, NodeLeaveStatus};

/// Interval at which the leave request is read, to notice the end of the evacuation.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout for moving memory streams and consumers off the node that runs NimsForest.
const MEMORY_MOVE_TIMEOUT: Duration = Duration::from_secs(300);

pub(super) fn run(
    settings: &AgentSettings,
    common: &CommonArgs,
    force: bool,
    safety: DataSafetyArgs,
) -> CommandResult {
    if safety.dry_run && already_left(settings).is_none() {
        let (_, guard) = plan(settings, LeaveRequestFile::new(settings).in_progress().as_ref())?;
        return Ok(guard.print_dry_run(common.json));
    }
    let request = leave(settings, Leave { force, accept_data_loss: safety.accept_data_loss })?;
    if request.state == NodeLeaveStatus::Refused {
        return Ok(report_refusal(settings, common, &request));
    }
    print_output(common, &to_output(settings, &request, None), || render(&request));
    Ok(ExitCode::SUCCESS)
}

/// Leaves the forest. A refusal is an error without a remedy, because that would name options of this program.
pub(super) fn perform(settings: &AgentSettings, options: Leave) -> CommandResult<LeaveOutput> {
    let request = leave(settings, options)?;
    if request.state == NodeLeaveStatus::Refused {
        let reason = request.reason.and_then(|code| code.known()).unwrap_or(Reason::AgentIncompatible);
        return Err(AgentCliCommandError::new(reason, request.message));
    }
    Ok(to_output(settings, &request, None))
}

fn plan(
    settings: &AgentSettings,
    in_progress: Option<&NodeLeaveRequest>,
) -> CommandResult<(ServerOperation, NodeDataGuard)> {
    // Without a daemon the streams cannot be read either, and this error says what to do about it.
    try_block_on(daemon_report(settings))?;
    let is_evacuated = in_progress.is_some_and(is_departing);
    let nodes = if is_evacuated { Vec::new() } else { vec![settings.node.to_string()] };
    let operation = ServerOperation::Remove { nodes };
    let guard = block_on(NodeDataGuard::check(settings, &operation))?;
    Ok((operation, guard))
}

/// Returns the finished request: the node has left, or the daemon has refused.
fn leave(
    settings: &AgentSettings,
    Leave { force, accept_data_loss }: Leave,
) -> CommandResult<NodeLeaveRequest> {
    // The daemon of a node that has left may have been stopped since.
    if let Some(request) = already_left(settings) {
        return Ok(request);
    }

    let in_progress = LeaveRequestFile::new(settings).in_progress();
    let (operation, guard) = plan(settings, in_progress.as_ref())?;
    if !(force && accept_data_loss) {
        guard.require_movable()?;
    }
    // The daemon refuses to let the last node leave without force, and has the better remedy for that.
    if force || !guard.is_only_node() {
        guard.approve(accept_data_loss)?;
    }

    // Once the leave has begun, NimsForest stops even if a move fails. Until then, a failure can still prevent the loss.
    if let Some(node) = guard.nimsforest_node_to_prepare(&operation)
        && in_progress.is_none()
    {
        let request = ControlRequest::PrepareRestart { node, timeout: MEMORY_MOVE_TIMEOUT };
        if let Err(fault) = block_on(call_daemon::<()>(settings, request))? {
            if !accept_data_loss {
                return Err(fault.into());
            }
            print_diagnostic(&format!("leaving anyway: {}", fault.message));
        }
    }

    // A forced daemon abandons whatever it fails to move, which no plan can rule out.
    let force = force && (accept_data_loss || guard.affects_no_data());
    let (request, comparison) = try_block_on(leave_and_compare(settings, force, &guard))?;
    if request.state == NodeLeaveStatus::Refused {
        return Ok(request);
    }

    if let Some(mut comparison) = comparison {
        comparison.regressions.retain(|regression| !request.lost.contains(&regression.stream));
        require_no_regression(&comparison)?;
    }
    Ok(request)
}

/// Returns whether the node has been evacuated, and only waits for its removal.
fn is_departing(request: &NodeLeaveRequest) -> bool {
    request.state == NodeLeaveStatus::Requested && request.evacuated
}

/// Asks the daemon to leave, and compares the streams unless it refuses. The comparison starts as soon as the node is
/// evacuated and delays its removal, because the other agents reveal no stream names to a node that has left.
async fn leave_and_compare(
    settings: &AgentSettings,
    force: bool,
    guard: &NodeDataGuard,
) -> Result<(NodeLeaveRequest, Option<DataSafetyReport>), Fault> {
    let has_replied = Cell::new(false);
    let has_left = Cell::new(false);
    let leave = async {
        let reply = call_daemon::<NodeLeaveRequest>(settings, ControlRequest::Leave { force }).await;
        has_left.set(reply.as_ref().is_ok_and(|request| request.state == NodeLeaveStatus::Left));
        has_replied.set(true);
        reply
    };

    let compare = async {
        let file = LeaveRequestFile::new(settings);
        let poller = Poller::without_timeout(POLL_INTERVAL);
        while !has_left.get() && !file.read().is_some_and(|request| is_departing(&request)) {
            if has_replied.get() {
                return None;
            }
            poller.pause().await;
        }
        Some(guard.compare_through_peers().await)
    };
    let compare_before_removal = async {
        let mut compare = std::pin::pin!(compare);
        tokio::select! {
            comparison = &mut compare => comparison,
            // This request ends only if the daemon fails, which the leave request reports.
            _ = call_daemon::<()>(settings, ControlRequest::DelayRemoval) => compare.await,
        }
    };

    let (reply, comparison) = tokio::join!(leave, compare_before_removal);
    Ok((reply?, comparison))
}

/// Returns the result of a finished request, which was refused if there is an `error`.
fn to_output(
    settings: &AgentSettings,
    request: &NodeLeaveRequest,
    error: Option<ReportedError>,
) -> LeaveOutput {
    LeaveOutput {
        forest_id: settings.forest.clone(),
        node_id: settings.node.clone(),
        status: if error.is_some() { LeaveOutcome::Refused } else { LeaveOutcome::Left },
        moved: request.moved.clone(),
        scaled_down: request.scaled_down.clone(),
        lost: request.lost.clone(),
        evacuated: request.evacuated,
        error,
    }
}

fn report_refusal(settings: &AgentSettings, common: &CommonArgs, request: &NodeLeaveRequest) -> ExitCode {
    let code = request.reason.clone().unwrap_or_else(|| String::new().into());
    let next = code.known().map(|reason| reason.remedy().to_owned());
    let error = ReportedError { next, ..ReportedError::new(code, request.message.clone()) };

    print_diagnostic(&format!("{} cannot leave: {}", request.node_id, error.render()));
    if common.json {
        print_json(&to_output(settings, request, Some(error)));
    }
    ExitCode::FAILURE
}

fn render(request: &NodeLeaveRequest) -> String {
    let mut text = request.message.clone();
    for (label, streams) in [
        ("streams moved to the remaining nodes", &request.moved),
        ("streams scaled down to fit the remaining nodes", &request.scaled_down),
        ("streams lost because of --force", &request.lost),
    ] {
        if !streams.is_empty() {
            text.push_str(&format!("\n{label}: {}", streams.join(", ")));
        }
    }
    text
}

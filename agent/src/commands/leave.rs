//! `forest-agent leave`: asks the local daemon to remove its node from the forest, and reports progress. The daemon
//! continues even if this command is interrupted.

use std::process::ExitCode;

use forest_core::output::{LeaveOutcome, LeaveOutput, ReportedError};
use forest_core::reason::Reason;

use super::output::{print, print_diagnostic, print_json};
use super::{CommandResult, block_on, call_daemon};
use crate::cli::CommonArgs;
use crate::cluster::leave::request::{NodeLeaveRequest, NodeLeaveStatus};
use crate::config::AgentSettings;
use crate::control::{ControlReply, ControlRequest, already_left, unexpected_reply_fault};

pub(super) fn run(settings: &AgentSettings, common: &CommonArgs, force: bool) -> CommandResult {
    // The daemon of a node that has left may have been stopped since.
    if let Some(request) = already_left(settings) {
        return Ok(report_success(settings, common, &request));
    }
    match block_on(call_daemon(settings, ControlRequest::Leave { force }))?? {
        ControlReply::Leave(request) if request.state == NodeLeaveStatus::Refused => {
            Ok(report_refusal(settings, common, &request))
        }
        ControlReply::Leave(request) => Ok(report_success(settings, common, &request)),
        _ => Err(unexpected_reply_fault().into()),
    }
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
    let remedy = code.known().map_or("", Reason::remedy);
    if common.json {
        let error = ReportedError { reason: code, message: request.message.clone() };
        print_json(&to_output(settings, request, Some(error)));
    }
    print_diagnostic(&format!("{} cannot leave: {}; {remedy}", request.node_id, request.message));
    ExitCode::FAILURE
}

fn report_success(settings: &AgentSettings, common: &CommonArgs, request: &NodeLeaveRequest) -> ExitCode {
    if common.json {
        print_json(&to_output(settings, request, None));
        return ExitCode::SUCCESS;
    }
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
    print(&text);
    ExitCode::SUCCESS
}

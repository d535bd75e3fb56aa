//! `forest-agent leave`: asks the local daemon to remove its node from the forest, and reports progress. The daemon
//! continues even if this command is interrupted.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::anyhow;
use forest_core::health::HealthCheckName;
use forest_core::output::{LeaveOutcome, LeaveOutput, ReportedError};
use forest_core::reason::Reason;
use tokio::time::Instant;

use super::output::{print, print_diagnostic, print_json};
use super::{AgentCliCommandError, CommandResult, block_on, status};
use crate::cli::CommonArgs;
use crate::cluster::leave::request::{LeaveRequestFile, NodeLeaveRequest, NodeLeaveStatus};
use crate::config::AgentSettings;
use crate::engine::store::{self, JetStreamStoreContentKind};
use crate::removal_marker::RemovalMarker;

/// Interval between polls of this node's progress in leaving the forest.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Time after which an unresponsive agent is considered dead. An agent that is being replaced is briefly unresponsive.
const AGENT_UNRESPONSIVE_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) fn run(settings: &AgentSettings, common: &CommonArgs, force: bool) -> CommandResult {
    let file = LeaveRequestFile::new(settings);
    let Some(request_id) = submit_request(settings, &file, force)? else {
        return Ok(report_success(settings, common, &already_left_result(settings, &file)));
    };
    let request = block_on(wait_for_completion(settings, &file, &request_id))??;
    if request.state == NodeLeaveStatus::Refused {
        return Ok(report_refusal(settings, common, &request));
    }
    Ok(report_success(settings, common, &request))
}

/// Writes a request for this node to leave the forest, or joins the one in progress, and returns its id. Returns `None`
/// if the node has already left.
fn submit_request(
    settings: &AgentSettings,
    file: &LeaveRequestFile,
    force: bool,
) -> Result<Option<String>, AgentCliCommandError> {
    let existing = file.read();
    let in_progress = existing.filter(|request| request.state == NodeLeaveStatus::Requested);
    if RemovalMarker::new(settings).read().is_some() && in_progress.is_none() {
        return Ok(None);
    }
    block_on(status::fetch_report(settings))??;
    let request = match in_progress {
        Some(request) if request.force || !force => return Ok(Some(request.request)),
        Some(request) => NodeLeaveRequest { force, ..request },
        None => file.new_request(force),
    };
    file.write(&request)?;
    Ok(Some(request.request))
}

fn already_left_result(settings: &AgentSettings, file: &LeaveRequestFile) -> NodeLeaveRequest {
    let mut message = format!("{} has already left forest {}", settings.node, settings.forest);
    let request = file.read().unwrap_or_else(|| file.new_request(false));
    if store::classify(&settings.engine.data_dir) != Ok(JetStreamStoreContentKind::Empty) {
        let dir = settings.engine.data_dir.display();
        message.push_str(&format!(
            "; the node was removed by other nodes, so the data in {dir} was not evacuated"
        ));
    }
    NodeLeaveRequest { message, state: NodeLeaveStatus::Left, ..request }
}

/// Returns whether the node was evacuated and its store is still empty. If so, deleting the machine loses no data.
fn is_evacuated(settings: &AgentSettings, request: &NodeLeaveRequest) -> bool {
    request.evacuated && store::classify(&settings.engine.data_dir) == Ok(JetStreamStoreContentKind::Empty)
}

/// Waits until the request to leave the forest has completed or been refused, and prints progress to stderr.
async fn wait_for_completion(
    settings: &AgentSettings,
    file: &LeaveRequestFile,
    request_id: &str,
) -> Result<NodeLeaveRequest, AgentCliCommandError> {
    let mut last_response_at = Instant::now();
    let mut last_progress = String::new();
    loop {
        match file.read() {
            Some(request) if request.request != request_id => {
                let error =
                    anyhow!("the leave request in {} was replaced by another one", file.path().display());
                return Err(AgentCliCommandError::new(Reason::Busy, error));
            }
            Some(request) if request.state != NodeLeaveStatus::Requested => return Ok(request),
            _ => {}
        }
        match status::fetch_report_once(settings).await {
            Ok(report) => {
                last_response_at = Instant::now();
                let check = &report.checks[HealthCheckName::NatsJetstream];
                if check.has_reason(Reason::Leaving) && check.output != last_progress {
                    last_progress.clone_from(&check.output);
                    print_diagnostic(&last_progress);
                }
            }
            Err(failure) if last_response_at.elapsed() > AGENT_UNRESPONSIVE_TIMEOUT => return Err(failure),
            Err(_) => {}
        }
        tokio::time::sleep(POLL_INTERVAL).await;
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
        evacuated: error.is_none() && is_evacuated(settings, request),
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

//! `forest-agent restart`: asks the daemon to restart the engine with the current configuration, or to start it with an
//! empty store, and waits until it is healthy.

use std::process::ExitCode;

use forest_core::output::RestartOutput;

use super::output::{print, print_diagnostic, print_json};
use super::{CommandResult, block_on, call_daemon};
use crate::cli::CommonArgs;
use crate::config::AgentSettings;
use crate::control::{ControlReply, ControlRequest, unexpected_reply_fault};

pub(super) fn run(settings: &AgentSettings, common: &CommonArgs, request: ControlRequest) -> CommandResult {
    let (report, lost) = match block_on(call_daemon(settings, request))?? {
        ControlReply::Report(report) => (report, None),
        ControlReply::EmptyStoreAccepted { report, lost_streams } => (report, Some(lost_streams)),
        _ => return Err(unexpected_reply_fault().into()),
    };
    if lost.is_some() {
        // The daemon keeps the list until a command has received it, so an interrupt does not lose it.
        if let Err(fault) = block_on(call_daemon(settings, ControlRequest::MarkStoreLossReported))? {
            print_diagnostic(&format!("failed to record that the lost streams were reported: {fault}"));
        }
    }
    if common.json {
        print_json(&RestartOutput { lost, ..RestartOutput::from(&*report) });
        return Ok(ExitCode::SUCCESS);
    }
    let version = report.engine.version.as_deref().unwrap_or("(unknown version)");
    print(&format!("{} {version} is running on {}", report.engine.kind, report.node_id));
    if let Some(lost) = lost.filter(|lost| !lost.is_empty()) {
        print(&format!("these streams had no other replica and are now empty: {}", lost.join(", ")));
    }
    Ok(ExitCode::SUCCESS)
}

//! `forest-agent self-report`: prints what the daemon knows about its node, for `morpheus revoke`.

use std::process::ExitCode;

use super::output::print_json;
use super::{CommandResult, block_on, call_daemon};
use crate::config::AgentSettings;
use crate::control::{ControlReply, ControlRequest, unexpected_reply_fault};

pub(super) fn run(settings: &AgentSettings) -> CommandResult {
    let reply = block_on(call_daemon(settings, ControlRequest::SelfReport))??;
    let ControlReply::SelfReport(report) = reply else { return Err(unexpected_reply_fault().into()) };
    print_json(&report);
    Ok(ExitCode::SUCCESS)
}

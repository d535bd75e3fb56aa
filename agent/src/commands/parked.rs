//! `forest-agent parked`: lists, shows, replays or discards NimsForest's parked events. morpheus makes the same request.

use std::process::ExitCode;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::output::{ParkedEvent, ParkedEventsOutput};
use forest_core::rpc::ParkedEvents;

use super::output::{print_output, render_table};
use super::{CommandResult, connect, try_block_on};
use crate::cli::CommonArgs;
use crate::config::AgentSettings;
use crate::nimsforest::queue::parked;
use crate::servers::engine::EngineProperties;

pub(super) fn run(settings: &AgentSettings, common: &CommonArgs, request: &ParkedEvents) -> CommandResult {
    let output = perform(settings, request)?;
    let table = output.table_rows(request.action).map(|rows| render_table(ParkedEvent::TABLE_HEADERS, rows));
    let lines: Vec<_> = table.into_iter().chain(output.describe(request.action)).collect();
    print_output(common, &output, || lines.join("\n"));
    Ok(ExitCode::SUCCESS)
}

pub(super) fn perform(settings: &AgentSettings, request: &ParkedEvents) -> CommandResult<ParkedEventsOutput> {
    if !EngineProperties::of(settings).has_standby_server {
        let message = format!("only NimsForest parks events, and forest {} does not run it", settings.forest);
        return Err(Fault::new(Reason::NotSupported, message)
            .with_remedy("run `morpheus doctor FOREST` for failed jobs")
            .into());
    }
    try_block_on(async { parked::perform(&connect(settings, Reason::NatsUnreachable).await?, request).await })
}

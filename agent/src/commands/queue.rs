//! `forest-agent queue`: lists, shows, replays or discards NimsForest's events. morpheus makes the same request.

use std::process::ExitCode;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::output::{QueueEvent, QueueOutput};
use forest_core::rpc::QueueEvents;

use super::output::{print_output, render_table};
use super::{CommandResult, connect, try_block_on};
use crate::cli::CommonArgs;
use crate::config::AgentSettings;
use crate::nimsforest::queue::operator;
use crate::servers::engine::EngineProperties;

pub(super) fn run(settings: &AgentSettings, common: &CommonArgs, request: &QueueEvents) -> CommandResult {
    let output = perform(settings, request)?;
    let table = output.table_rows(request.action).map(|rows| render_table(QueueEvent::TABLE_HEADERS, rows));
    let lines: Vec<_> = table.into_iter().chain(output.describe(request.action)).collect();
    print_output(common, &output, || lines.join("\n"));
    Ok(if output.is_complete() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

pub(super) fn perform(settings: &AgentSettings, request: &QueueEvents) -> CommandResult<QueueOutput> {
    if !EngineProperties::of(settings).has_standby_server {
        let message =
            format!("only NimsForest has this queue, and forest {} does not run it", settings.forest);
        return Err(Fault::new(Reason::NotSupported, message)
            .with_remedy("run `morpheus doctor FOREST` for failed jobs")
            .into());
    }
    try_block_on(async {
        let nats = connect(settings, Reason::NatsUnreachable).await?;
        operator::perform(&nats, settings, request).await
    })
}

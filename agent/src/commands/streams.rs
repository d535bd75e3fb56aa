//! `forest-agent streams`: shows the streams of the whole forest. morpheus requests them before and after it stops a
//! server.

use std::process::ExitCode;

use comfy_table::Table;
use comfy_table::presets::NOTHING;
use forest_core::reason::Reason;
use forest_core::streams::{InventoryStream, StreamInventory};

use super::output::{print, print_json};
use super::{AgentCliCommandError, CommandResult, block_on};
use crate::agent_client;
use crate::cli::CommonArgs;
use crate::config::AgentSettings;
use crate::fault::Fault;

pub(super) fn perform(settings: &AgentSettings) -> Result<StreamInventory, AgentCliCommandError> {
    let inventory =
        block_on(agent_client::fetch_streams(agent_client::local_address(settings.listen.health)))?;
    inventory.map_err(|err| Fault::new(Reason::AgentUnreachable, err.to_string()).into())
}

pub(super) fn run(settings: &AgentSettings, common: &CommonArgs) -> CommandResult {
    let inventory = perform(settings)?;
    if common.json {
        print_json(&inventory);
    } else {
        print(&render(&inventory));
    }
    Ok(ExitCode::SUCCESS)
}

fn render(inventory: &StreamInventory) -> String {
    let mut table = Table::new();
    table.load_preset(NOTHING).set_header(InventoryStream::TABLE_HEADERS.map(str::to_uppercase));
    for stream in inventory.streams_by_urgency() {
        // Clients choose the names, so control characters must not reach the terminal.
        table.add_row(stream.table_row().map(|cell| cell.replace(char::is_control, "?")));
    }
    let gaps = inventory.describe_gaps().map(|gaps| format!("\n\nincomplete: {gaps}"));
    format!("{}{}", table.trim_fmt(), gaps.unwrap_or_default())
}

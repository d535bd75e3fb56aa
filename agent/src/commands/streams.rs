//! `forest-agent streams`: shows the streams of the whole forest. morpheus requests them before and after it stops a
//! server.

use std::process::ExitCode;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::streams::{
    AssignedStreams, InventoryCompleteness, InventoryStream, StreamHistory, StreamInventory,
    StreamServerResponses,
};

use super::output::{print_output, render_table};
use super::{CommandResult, block_on};
use crate::agent_client;
use crate::cli::CommonArgs;
use crate::config::AgentSettings;
use crate::host::state_file::AgentStateFile;
use crate::share::accepted_document;

pub(super) fn perform(settings: &AgentSettings) -> CommandResult<StreamInventory> {
    let inventory =
        block_on(agent_client::fetch_streams(agent_client::local_address(settings.listen.health)))?;
    let mut inventory = inventory.map_err(|err| Fault::new(Reason::AgentUnreachable, err.to_string()))?;
    if inventory.completeness == InventoryCompleteness::Unknown
        && inventory.unread_nodes.iter().any(|node| !node.may_be_running)
    {
        add_remembered_streams(settings, &mut inventory);
    }
    Ok(inventory)
}

/// Lists the streams as offline that this node has seen or that the spec declares, and that no server has reported.
/// Without a meta leader, nothing else tells the plan of a rescue what only the dead nodes had.
fn add_remembered_streams(settings: &AgentSettings, inventory: &mut StreamInventory) {
    let history = AgentStateFile::<StreamHistory>::new(settings).read().unwrap_or_default();
    let document = accepted_document(settings);
    let declared = document.iter().flat_map(|document| document.content().spec.declared_streams());
    let names = declared.map(|stream| stream.stream_name()).chain(history.stream_names().cloned());
    let missing = names.filter(|name| inventory.stream(name).is_none());
    let assigned = AssignedStreams::Listed(missing.map(|name| (name, Vec::new())).collect());
    inventory.streams.extend(StreamInventory::build(&StreamServerResponses::default(), &assigned).streams);
    inventory.streams.sort_by(|one, other| one.name.cmp(&other.name));
}

pub(super) fn run(settings: &AgentSettings, common: &CommonArgs) -> CommandResult {
    let inventory = perform(settings)?;
    print_output(common, &inventory, || render(&inventory));
    Ok(ExitCode::SUCCESS)
}

fn render(inventory: &StreamInventory) -> String {
    let rows = inventory.streams_by_urgency().into_iter().map(InventoryStream::table_row);
    let gaps = inventory.describe_gaps().map(|gaps| format!("\n\nincomplete: {gaps}"));
    format!("{}{}", render_table(InventoryStream::TABLE_HEADERS, rows), gaps.unwrap_or_default())
}

//! Finds the consumers that are ahead of their streams, and has a node advance those streams.

use forest_core::rpc::CloseSequenceGap;
use forest_core::streams::InventoryStream;
use forest_core::streams::sequence_gap::{SequenceGap, filler_subject};

use crate::error::CliError;
use crate::execute::Executor;
use crate::observe::streams::stream_inventory;
use crate::plan::task::gap_obstacle_error;
use crate::sanitize;
use crate::ui::progress::ProgressReporter;

/// Returns the gaps that the streams' leaders confirm. The inventory only selects the streams to ask about, because it
/// reads the servers at different moments.
///
/// # Errors
/// Fails if the streams cannot be read.
pub(crate) async fn find_sequence_gaps(executor: &Executor<'_>) -> Result<Vec<SequenceGap>, CliError> {
    let forest = &executor.forest;
    let http = forest.provider.http();
    let probes = http.probe_all(&forest.nodes.targets).await;
    // A healthy forest needs no login in this way, unless its agents hide the streams from this machine.
    let inventory = match stream_inventory(http, forest.record.id.as_str(), &probes).await {
        Ok(inventory) => inventory,
        Err(_) => forest.stream_inventory_from_node(&probes).await?,
    };
    let mut gaps = Vec::new();
    for request in inventory.streams.iter().filter_map(query_if_suspect) {
        let node = forest.select_working_node("check the consumers").await?;
        gaps.extend(forest.query(&node, request).await?);
    }
    Ok(gaps)
}

/// The node reads the positions again, so a plan that is out of date does no harm.
pub(super) async fn advance_stream(
    executor: &mut Executor<'_>,
    planned: &SequenceGap,
    progress: &mut ProgressReporter,
) -> Result<(), CliError> {
    let node = executor.forest.select_working_node("correct the consumers").await?;
    let SequenceGap { stream, consumers, .. } = planned.clone();
    let request = CloseSequenceGap { stream, consumers, dry_run: false };
    let Some(gap) = executor.forest.call(&node, request, progress).await? else { return Ok(()) };
    if let Some(error) = gap_obstacle_error(&gap) {
        return Err(error);
    }
    let line = format!("advanced {} to sequence {}", sanitize::line(&gap.stream), gap.delivered_seq);
    executor.results.tasks.lines.push(line);
    Ok(())
}

fn query_if_suspect(stream: &InventoryStream) -> Option<CloseSequenceGap> {
    let last_seq = stream.contents?.last_seq;
    let ahead = stream
        .consumers
        .iter()
        .filter(|consumer| consumer.progress.is_some_and(|progress| progress.is_beyond(last_seq)));
    let consumers: Vec<_> = ahead.map(|consumer| consumer.name.clone()).collect();
    let is_unfinished = stream.settings.as_ref()?.subjects.contains(&filler_subject(&stream.name));
    if !is_unfinished && consumers.is_empty() {
        return None;
    }

    Some(CloseSequenceGap { stream: stream.name.clone(), consumers, dry_run: true })
}

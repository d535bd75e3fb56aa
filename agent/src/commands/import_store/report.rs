//! Formats the result of a completed import.

use forest_core::output::{ImportStoreOutcome, ImportStoreOutput, ImportedStream};
use forest_core::time::rfc3339;

use crate::backup::data::restore::adjustments::RestoreAdjustment;
use crate::config::AgentSettings;
use crate::store_import::journal::{StoreImportJournal, StreamBeingImported};

/// Returns the `--json` output of `import-store`.
pub(super) fn to_output(
    settings: &AgentSettings,
    completed: Option<&StoreImportJournal>,
) -> ImportStoreOutput {
    let streams = completed.iter().flat_map(|journal| &journal.streams).map(|stream| ImportedStream {
        name: stream.name.clone(),
        messages: stream.range.messages,
        bytes: stream.range.bytes,
        consumers: stream.consumers.iter().map(|position| position.name.clone()).collect(),
        config_changes: stream
            .adjustments
            .iter()
            .filter_map(RestoreAdjustment::describe_config_change)
            .collect(),
        warnings: stream.adjustments.iter().filter_map(RestoreAdjustment::describe_warning).collect(),
    });
    ImportStoreOutput {
        forest_id: settings.forest.clone(),
        node_id: settings.node.clone(),
        status: completed.map_or(ImportStoreOutcome::NothingToDo, |_| ImportStoreOutcome::Imported),
        streams: streams.collect(),
        left_behind: completed.map(|journal| journal.left_behind.clone()).unwrap_or_default(),
        old_store_path: completed.map(|journal| journal.old_store_path.display().to_string()),
        outage_seconds: completed.and_then(StoreImportJournal::downtime_secs),
        error: (),
    }
}

/// Returns the human-readable output of `import-store`.
pub(super) fn format_text(settings: &AgentSettings, completed: Option<&StoreImportJournal>) -> String {
    let Some(journal) = completed else {
        return format!(
            "nothing to import: {} contains no streams from a standalone server",
            settings.engine.data_dir.display()
        );
    };
    let streams = &journal.streams;
    let sum = |value_of: fn(&StreamBeingImported) -> u64| streams.iter().map(value_of).sum::<u64>();
    let consumers: usize = streams.iter().map(|stream| stream.consumers.len()).sum();
    let mut text = format!(
        "{} imported {} with {} ({} MiB) and {}",
        settings.node,
        pluralize(streams.len() as u64, "stream"),
        pluralize(sum(|stream| stream.range.messages), "message"),
        sum(|stream| stream.range.bytes).div_ceil(1 << 20),
        pluralize(consumers as u64, "durable consumer"),
    );
    if let Some(outage) = journal.downtime_secs() {
        text.push_str(&format!(
            "\nthe streams were unavailable for {outage:.1} s, starting at {}",
            rfc3339(journal.started_at)
        ));
    }
    for stream in streams {
        for change in stream.adjustments.iter().filter_map(RestoreAdjustment::describe_config_change) {
            text.push_str(&format!("\nchanged stream {}: {change}", stream.name));
        }
        for warning in stream.adjustments.iter().filter_map(RestoreAdjustment::describe_warning) {
            text.push_str(&format!("\nwarning for stream {}: {warning}", stream.name));
        }
    }
    if !journal.left_behind.is_empty() {
        text.push_str(&format!("\nskipped streams: {}", journal.left_behind.join(", ")));
    }
    text.push_str(&format!(
        "\nthe old store is kept at {}; delete it after you have verified the import",
        journal.old_store_path.display()
    ));
    text
}

fn pluralize(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

//! Formats the result of a completed import.

use forest_core::output::{ImportStoreOutcome, ImportStoreOutput, ImportedStream};
use forest_core::streams::format_count;
use forest_core::streams::restore::PlannedStreamRestore;
use forest_core::time::rfc3339;

use crate::config::AgentSettings;
use crate::data::store_import::manifest::StoreImportManifest;

/// Returns the `--json` output of `import-store`.
pub(super) fn to_output(
    settings: &AgentSettings,
    completed: Option<&StoreImportManifest>,
) -> ImportStoreOutput {
    let streams = completed.into_iter().flat_map(restored_streams).map(|stream| ImportedStream {
        name: stream.name.clone(),
        messages: stream.messages,
        bytes: stream.bytes,
        consumers: stream.consumers.iter().map(|consumer| consumer.name.clone()).collect(),
        config_changes: stream.config_changes.clone(),
        warnings: stream.warnings.clone(),
    });
    ImportStoreOutput {
        forest_id: settings.forest.clone(),
        node_id: settings.node.clone(),
        status: completed.map_or(ImportStoreOutcome::NothingToDo, |_| ImportStoreOutcome::Imported),
        streams: streams.collect(),
        left_behind: completed
            .map(|manifest| manifest.left_behind.iter().cloned().collect())
            .unwrap_or_default(),
        old_store_path: completed.map(|manifest| manifest.old_store_path.display().to_string()),
        outage_seconds: completed.and_then(StoreImportManifest::downtime_secs),
        error: (),
    }
}

/// Returns the human-readable output of `import-store`.
pub(super) fn format_text(settings: &AgentSettings, completed: Option<&StoreImportManifest>) -> String {
    let Some(manifest) = completed else {
        return format!(
            "nothing to import: {} contains no streams from a standalone server",
            settings.engine.data_dir.display()
        );
    };
    let streams = restored_streams(manifest);
    let sum = |value_of: fn(&PlannedStreamRestore) -> u64| streams.iter().map(value_of).sum::<u64>();
    let consumers: usize = streams.iter().map(|stream| stream.consumers.len()).sum();
    let mut text = format!(
        "{} imported {} with {} ({} MiB) and {}",
        settings.node,
        format_count(streams.len() as u64, "stream"),
        format_count(sum(|stream| stream.messages), "message"),
        sum(|stream| stream.bytes).div_ceil(1 << 20),
        format_count(consumers as u64, "durable consumer"),
    );
    if let Some(outage) = manifest.downtime_secs() {
        text.push_str(&format!(
            "\nthe streams were unavailable for {outage:.1} s, starting at {}",
            rfc3339(manifest.started_at)
        ));
    }
    for stream in streams {
        for change in &stream.config_changes {
            text.push_str(&format!("\nchanged stream {}: {change}", stream.name));
        }
        for warning in &stream.warnings {
            text.push_str(&format!("\nwarning for stream {}: {warning}", stream.name));
        }
    }
    if !manifest.left_behind.is_empty() {
        text.push_str(&format!(
            "\nskipped streams: {}",
            Vec::from_iter(manifest.left_behind.clone()).join(", ")
        ));
    }
    text.push_str(&format!(
        "\nthe old store is kept at {}; delete it after you have verified the import",
        manifest.old_store_path.display()
    ));
    text
}

fn restored_streams(manifest: &StoreImportManifest) -> &[PlannedStreamRestore] {
    manifest.report.as_ref().map_or(&[], |report| &report.streams)
}

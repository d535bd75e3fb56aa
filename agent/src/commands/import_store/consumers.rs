//! Verifies the consumer positions of a restored stream, and restores the stream again if a consumer was reset.

use std::collections::{BTreeMap, BTreeSet};

use forest_core::reason::Reason;
use forest_core::wait::Poller;
use serde_json::json;

use super::{ImportStoreCommand, POLL_INTERVAL, RESTORE_SETTLE_TIMEOUT, request_error};
use crate::backup::data::restore::adjustments::reinstate_lifted_settings;
use crate::backup::data::restore::stream::delete_stream;
use crate::commands::AgentCliCommandError;
use crate::commands::output::print_diagnostic;
use crate::fault::Fault;
use crate::nats::client::NatsClient;
use crate::store_import::journal::{
    ImportedConsumerPosition, StoreImportJournal, StreamBeingImported, StreamRestoreStage,
};
use crate::store_import::plan::ObservedStream;
use crate::store_import::snapshot;

/// Maximum number of retried stream restores in one store import, across all streams.
const MAX_RESTORE_RETRIES: u32 = 5;

impl ImportStoreCommand<'_> {
    /// Marks a stream as restored if its consumers are at their positions from before the import. Otherwise marks it to
    /// be deleted and restored again.
    pub(super) async fn verify_consumers(
        &self,
        nats: &NatsClient,
        journal: &mut StoreImportJournal,
        name: &str,
    ) -> Result<(), AgentCliCommandError> {
        let Some(stream) = journal.streams.iter().find(|stream| stream.name == name) else { return Ok(()) };
        let reset_consumers = find_reset_consumers(nats, stream).await;
        if reset_consumers.is_empty() {
            return self.complete_restore(nats, journal, name).await;
        }
        let reset_consumers = reset_consumers.join(", ");
        if self.retry_count.get() >= MAX_RESTORE_RETRIES {
            let message = format!(
                "stream {name} was restored, but these consumers lost their positions: {reset_consumers}"
            );
            return Err(Fault::new(Reason::StoreImportFailed, message).into());
        }
        print_diagnostic(&format!(
            "consumers of stream {name} lost their positions ({reset_consumers}); restoring it again"
        ));
        self.retry_count.set(self.retry_count.get() + 1);
        self.record_progress(journal, name, StreamRestoreStage::RollingBack)
    }

    /// Deletes a restored stream if it holds exactly the messages of its snapshot. Its subjects are replaced first to
    /// block writes, because a message acknowledged in the meantime would be lost. A stream that has been written to is
    /// kept.
    pub(super) async fn undo_restore(
        &self,
        nats: &NatsClient,
        journal: &mut StoreImportJournal,
        name: &str,
    ) -> Result<(), AgentCliCommandError> {
        let Some(stream) = journal.streams.iter().find(|stream| stream.name == name) else { return Ok(()) };
        let has_subjects = stream.config.get("subjects").and_then(serde_json::Value::as_array);
        // A mirror, or a stream with only sources, fetches its messages again and needs no write block.
        let has_subjects = has_subjects.is_some_and(|subjects| !subjects.is_empty());
        let update_subject = format!("STREAM.UPDATE.{name}");
        // Start from the live configuration, which the user may have changed before resuming the import.
        let info = nats.jetstream_request(&format!("STREAM.INFO.{name}"), &serde_json::Value::Null).await;
        let mut config = info.map_err(|err| request_error(&err))?["config"].take();
        let blocked_subjects = json!([format!("store-import.{name}")]);
        if config["subjects"] == blocked_subjects {
            // An earlier run was interrupted while it blocked writes.
            config["subjects"] = stream.config["subjects"].clone();
        }
        if has_subjects {
            let mut write_blocked_config = config.clone();
            write_blocked_config["subjects"] = blocked_subjects;
            nats.jetstream_request(&update_subject, &write_blocked_config)
                .await
                .map_err(|err| request_error(&err))?;
        }
        let observed = snapshot::observe_streams(nats, &BTreeSet::from([name.to_owned()])).await;
        let observed = observed.map_err(|err| request_error(&err))?;
        if !matches_snapshot(stream, &observed) {
            print_diagnostic(&format!("stream {name} received new messages after the restore; keeping it"));
            if has_subjects {
                let requested = stream.request_config(self.settings.node.as_str());
                let config =
                    reinstate_lifted_settings(&config, &requested, &stream.final_config()).unwrap_or(config);
                nats.jetstream_request(&update_subject, &config).await.map_err(|err| request_error(&err))?;
            }
            return self.record_progress(journal, name, StreamRestoreStage::Started);
        }
        delete_stream(nats, name).await.map_err(|err| request_error(&err))
    }
}

fn matches_snapshot(stream: &StreamBeingImported, observed: &BTreeMap<String, ObservedStream>) -> bool {
    let recorded = &stream.range;
    match observed.get(&stream.name) {
        Some(ObservedStream::Present { range, .. }) => {
            (range.messages, range.last_seq, &range.last_ts)
                == (recorded.messages, recorded.last_seq, &recorded.last_ts)
        }
        _ => false,
    }
}

/// Returns the consumers that have not reached their positions from before the import by the timeout. Consumers appear
/// shortly after their stream.
async fn find_reset_consumers(nats: &NatsClient, stream: &StreamBeingImported) -> Vec<String> {
    let poller = Poller::new(RESTORE_SETTLE_TIMEOUT, POLL_INTERVAL);
    loop {
        let observed = snapshot::consumer_positions(nats, &stream.name).await;
        let missing: Vec<String> = match &observed {
            Ok(observed) => {
                let has_position = |recorded: &&ImportedConsumerPosition| {
                    observed.iter().any(|current| {
                        current.name == recorded.name && current.ack_floor >= recorded.ack_floor
                    })
                };
                let missing = stream.consumers.iter().filter(|recorded| !has_position(recorded));
                missing.map(|recorded| recorded.name.clone()).collect()
            }
            Err(_) => vec!["possibly all consumers, because listing them failed".to_owned()],
        };
        if missing.is_empty() || !poller.pause().await {
            return missing;
        }
    }
}

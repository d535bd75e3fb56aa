//! Keeps the [`StreamHistory`] on disk, and collects the evidence that it needs from the servers and the registry.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use forest_core::signed_document::AcknowledgedLoss;
use forest_core::streams::{StreamHistory, StreamHistoryEvidence, StreamInventory};
use jiff::Timestamp;
use serde_json::json;
use tokio::time::timeout;

use super::StreamInventoryGatherer;
use crate::host::state_file::{AgentStateFileContents, StateFileKind};

/// Time that one inventory may spend on reading messages. The others are read after the next one.
const MESSAGE_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

impl AgentStateFileContents for StreamHistory {
    const KIND: StateFileKind = StateFileKind::StreamHistory;
}

impl StreamInventoryGatherer {
    /// Adds `inventory` to the history, and returns a message for each rollback that it confirms.
    pub(super) async fn update_history(
        &self,
        history: &mut StreamHistory,
        inventory: &StreamInventory,
    ) -> Vec<String> {
        let evidence = StreamHistoryEvidence {
            message_times: self.read_message_times(history.messages_to_check(inventory)).await,
            store_generations: self.store_generations(),
            acknowledgement: self.context.acknowledgement(AcknowledgedLoss::Messages),
        };
        if let Some(document) = &self.context.observed.borrow().share.document {
            let document = document.content();
            let latest = document.acknowledgement(AcknowledgedLoss::Planned);
            history.forget_accepted_losses(latest, |stream| document.accepted_loss_of(stream));
        }
        let known = history.rollbacks.clone();
        history.observe(inventory, &evidence, Instant::now());
        let new = history.rollbacks.iter().filter(|(stream, rollback)| known.get(*stream) != Some(rollback));
        new.map(|(stream, rollback)| format!("stream {stream:?} has lost messages: {}", rollback.describe()))
            .collect()
    }

    /// A node has a new store after its machine was recreated, and after `restart --accept-empty-store`.
    fn store_generations(&self) -> BTreeMap<String, String> {
        let Some(last_read) = self.context.observed.borrow().share.registry.clone() else {
            return BTreeMap::new();
        };
        let forest = &self.context.settings.forest;
        let generations = last_read.registry.entries(forest).into_iter().map(|entry| {
            let emptied = entry.store_reset_at().unwrap_or_default();
            (entry.id.clone(), format!("{}/{emptied}", entry.instance().unwrap_or_default()))
        });
        generations.collect()
    }

    async fn read_message_times(&self, messages: Vec<(&str, u64)>) -> BTreeMap<String, Option<Timestamp>> {
        let mut times = BTreeMap::new();
        if messages.is_empty() {
            return times;
        }

        let read = async {
            let Ok(nats) = self.context.connect().await else { return };
            for (stream, seq) in messages {
                let Ok(message) = nats.find_message(stream, &json!({"seq": seq})).await else { continue };
                let time = message.and_then(|message| message["time"].as_str()?.parse().ok());
                times.insert(stream.to_owned(), time);
            }
        };

        // The times that were read before the timeout are kept.
        let _ = timeout(MESSAGE_CHECK_TIMEOUT, read).await;
        times
    }
}

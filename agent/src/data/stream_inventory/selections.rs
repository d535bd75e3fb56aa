//! Reads the messages of a work queue that each of its consumers selects, from which its failed jobs are counted.

use std::time::Duration;

use forest_core::nats::monitor::StreamState;
use forest_core::streams::ConsumerSelection;
use forest_jetstream::client::NatsClient;
use forest_jetstream::error::NatsApiErrorKind;
use futures::future::join_all;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::StreamInventoryGatherer;

/// Time for reading all selections of one inventory.
const TIMEOUT: Duration = Duration::from_millis(700);
const MAX_CONCURRENT_READS: usize = 16;

impl StreamInventoryGatherer {
    /// Fills in the state of each of the `selections` that can be read in time.
    pub(super) async fn read_selections(&self, selections: &mut [ConsumerSelection]) {
        if selections.is_empty() {
            return;
        }

        let reads = async {
            let Ok(nats) = &self.connect().await else { return };
            for batch in selections.chunks_mut(MAX_CONCURRENT_READS) {
                let mut reads = Vec::new();
                for selection in batch {
                    reads.push(async move { selection.state = read_state(nats, selection).await });
                }
                join_all(reads).await;
            }
        };
        let _ = timeout(TIMEOUT, reads).await;
    }
}

async fn read_state(nats: &NatsClient, selection: &ConsumerSelection) -> Option<StreamState> {
    let stream = &selection.stream;
    let mut state = StreamState { first_seq: u64::MAX, ..StreamState::default() };
    for filter in &selection.filters {
        // Only the first page of subjects is counted, which keeps the result a lower bound.
        let request = json!({"subjects_filter": filter});
        let info = nats.stream_request("STREAM.INFO", stream, None, &request).await.ok()?;
        state.last_seq = info["state"]["last_seq"].as_u64()?;
        let Some(subjects) = info["state"]["subjects"].as_object() else { continue };
        state.messages += subjects.values().filter_map(Value::as_u64).sum::<u64>();

        // The last of these messages may have been finished since.
        let request = json!({"seq": 1, "next_by_subj": filter});
        match nats.stream_request("STREAM.MSG.GET", stream, None, &request).await {
            Ok(first) => state.first_seq = state.first_seq.min(first["message"]["seq"].as_u64()?),
            Err(err) if err.is(NatsApiErrorKind::MessageNotFound) => {}
            Err(_) => return None,
        }
    }
    Some(state)
}

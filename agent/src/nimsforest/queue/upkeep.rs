//! Counts the events in `RIVER`, and deletes the old ones that no tree is meant to get. Timed sources produce those without
//! end.

use forest_core::nats::monitor::StreamInfo;
use forest_core::nats::subjects::subject_covers;
use forest_jetstream::client::NatsClient;
use forest_jetstream::error::NatsResult;
use jiff::{SignedDuration, Timestamp};
use serde_json::json;

use super::store::EventStore;
use super::{EVENT_SUBJECTS, PARKED_PREFIX, QUEUED_PREFIX};
use crate::nimsforest::forest_yaml::{ForestYaml, watched_subjects};
use crate::nimsforest::streams::{RIVER, request};
use crate::node::nimsforest::queue::{EventQueueHandle, QueueContents};

/// The age at which NimsForest's own configuration of `RIVER` deletes any event.
const UNWATCHED_EVENT_TTL: SignedDuration = SignedDuration::from_hours(24);
/// Maximum number of events that one round examines. Most rounds need only one.
const MAX_EXAMINED_EVENTS: usize = 1000;

pub(super) struct QueueUpkeep<'a> {
    nats: &'a NatsClient,
    queue: &'a EventQueueHandle,
    /// The filters of the stored subjects that never expire.
    kept: Vec<String>,
    /// The sequence number of the first event that may still expire.
    next_seq: u64,
}

impl<'a> QueueUpkeep<'a> {
    /// The events of the trees in `config` are kept even if such a tree has not started. Without one, all are kept.
    pub(super) fn new(
        nats: &'a NatsClient,
        queue: &'a EventQueueHandle,
        config: Option<&ForestYaml>,
    ) -> Self {
        let mut upkeep = Self { nats, queue, kept: Vec::new(), next_seq: 1 };
        for filter in watched_subjects(config) {
            upkeep.keep(&filter);
        }
        upkeep
    }

    /// Keeps the events that match `filter` from expiring.
    pub(super) fn keep(&mut self, filter: &str) {
        self.kept.push(format!("{QUEUED_PREFIX}{filter}"));
    }

    pub(super) async fn run(&mut self) {
        if let Err(err) = self.run_at(Timestamp::now()).await {
            tracing::debug!(%err, "failed to count or expire the events in {RIVER}");
        }
    }

    async fn run_at(&mut self, now: Timestamp) -> NatsResult<()> {
        let subject = format!("STREAM.INFO.{RIVER}");
        let response =
            request(self.nats, &subject, &json!({"subjects_filter": format!("{PARKED_PREFIX}>")})).await?;
        let by_subject = response["state"]["subjects"].as_object().into_iter().flatten();
        let parked = by_subject.filter_map(|(_, count)| count.as_u64()).sum();

        let StreamInfo { config, state, .. } = self.nats.parse_response(&subject, response)?;
        let is_full = u64::try_from(config.max_msgs).is_ok_and(|limit| limit > 0 && state.messages >= limit);
        self.queue.set_contents(QueueContents {
            waiting: state.messages.saturating_sub(parked),
            parked,
            is_full,
        });

        let cutoff = now - UNWATCHED_EVENT_TTL;
        if state.messages > 0 && state.first_ts.is_some_and(|time| time < cutoff) {
            self.expire(cutoff).await?;
        }
        Ok(())
    }

    async fn expire(&mut self, cutoff: Timestamp) -> NatsResult<()> {
        let store = EventStore::river(self.nats);
        let filter = format!("{QUEUED_PREFIX}{EVENT_SUBJECTS}");
        for _ in 0..MAX_EXAMINED_EVENTS {
            let events = store.read(&filter, self.next_seq, 1).await?;
            let Some(event) = events.first().filter(|event| event.time < cutoff) else { break };
            if !self.kept.iter().any(|kept| subject_covers(kept, &event.subject)) {
                store.delete(&events).await?;
            }
            self.next_seq = event.seq + 1;
        }
        Ok(())
    }
}

/// Runs one round of upkeep as if the time were `now`, for a NimsForest with the forest.yaml `config`.
///
/// # Errors
/// Fails if a request fails.
pub async fn expire_at(nats: &NatsClient, config: &str, now: Timestamp) -> NatsResult<()> {
    QueueUpkeep::new(nats, &EventQueueHandle::default(), ForestYaml::parse(config).as_ref()).run_at(now).await
}

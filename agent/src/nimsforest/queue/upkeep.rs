//! Counts the events in `RIVER`, and deletes the old ones that no tree is meant to get. Timed sources produce those without
//! end. It also clears the history before that takes the last room in the store.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use forest_core::nats::monitor::StreamInfo;
use forest_core::nats::subjects::subject_covers;
use forest_core::nimsforest::forest_yaml::ConfiguredSource;
use forest_core::streams::{StoreUsage, is_observer_name};
use forest_jetstream::client::NatsClient;
use forest_jetstream::error::NatsResult;
use forest_jetstream::monitor::MonitoringClient;
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;

use super::store::EventStore;
use super::{EVENT_SUBJECTS, PARKED_PREFIX, QUEUED_PREFIX, history};
use crate::nimsforest::process::forest_yaml::{ForestYaml, watched_subjects};
use crate::nimsforest::streams::{RIVER, request};
use crate::node::nimsforest::queue::{EventQueueHandle, QueueContents};
use crate::timeouts::QUICK_REQUEST_TIMEOUT;

/// The age at which NimsForest's own configuration of `RIVER` deletes any event.
const UNWATCHED_EVENT_TTL: SignedDuration = SignedDuration::from_hours(24);
/// Maximum number of events that one round examines. Most rounds need only one.
const MAX_EXAMINED_EVENTS: usize = 1000;

pub(super) struct QueueUpkeep<'a> {
    nats: &'a NatsClient,
    queue: &'a EventQueueHandle,
    /// The filters of the subjects that trees watch. Their events never expire.
    kept: Vec<String>,
    /// The subjects of the sources that are no webhooks. Their events are often meant for no tree.
    timed: Vec<String>,
    monitor: Option<MonitoringClient>,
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
        let sources = config.into_iter().flat_map(ForestYaml::sources).map(|(_, source)| source);
        let timed =
            sources.filter(|source| source.webhook_path().is_none()).map(ConfiguredSource::subject).collect();
        let monitor = MonitoringClient::new(QUICK_REQUEST_TIMEOUT).ok();
        Self { nats, queue, kept: watched_subjects(config), timed, monitor, next_seq: 1 }
    }

    /// Records that a tree consumes `filter`, which keeps its events from expiring.
    pub(super) fn keep(&mut self, filter: &str) {
        self.kept.push(filter.to_owned());
    }

    fn is_watched(&self, subject: &str) -> bool {
        self.kept.iter().any(|kept| subject_covers(kept, subject))
    }

    /// Clears the history if the store of the server at `monitor` is nearly full. Returns whether it has room, if that is known.
    pub(super) async fn make_room(&self, monitor: SocketAddr) -> Option<bool> {
        let jsz = self.monitor.as_ref()?.jsz(monitor).await.ok()?;
        if !(StoreUsage { used_bytes: jsz.storage, limit_bytes: jsz.config.max_storage }).is_nearly_full() {
            return Some(true);
        }
        if let Err(err) = history::clear(self.nats).await {
            tracing::debug!(%err, "failed to clear the history of the events");
        }
        Some(false)
    }

    pub(super) async fn run(&mut self) {
        if let Err(err) = self.run_at(Timestamp::now()).await {
            tracing::debug!(%err, "failed to count or expire the events in {RIVER}");
        }
    }

    async fn run_at(&mut self, now: Timestamp) -> NatsResult<()> {
        let (StreamInfo { config, state, .. }, counts) = EventStore::river(self.nats).count(">").await?;
        let mut parked = 0;
        let mut waiting = BTreeMap::new();
        for (subject, count) in counts {
            if subject.starts_with(PARKED_PREFIX) {
                parked += count;
            } else {
                *waiting.entry(subject.trim_start_matches(QUEUED_PREFIX).to_owned()).or_default() += count;
            }
        }

        let lacks_tree = |subject: &&String| !self.is_watched(subject) && !self.timed.contains(subject);
        let mut unwatched: Vec<_> = waiting.keys().filter(lacks_tree).cloned().collect();
        if !unwatched.is_empty() && self.has_other_consumers().await? {
            unwatched.clear();
        }
        let is_full = super::is_full(&config, state.messages);
        self.queue.set_contents(QueueContents { waiting, unwatched, parked, is_full });

        self.queue.prune(now, &self.kept);

        let cutoff = now - UNWATCHED_EVENT_TTL;
        if state.messages > 0 && state.first_ts.is_some_and(|time| time < cutoff) {
            self.expire(cutoff).await?;
        }
        Ok(())
    }

    /// Returns whether an application consumes `RIVER` too. It may be meant to get the events that no tree watches.
    async fn has_other_consumers(&self) -> NatsResult<bool> {
        let response = request(self.nats, &format!("CONSUMER.NAMES.{RIVER}"), &Value::Null).await?;
        let mut names = response["consumers"].as_array().into_iter().flatten().filter_map(Value::as_str);
        Ok(names.any(|name| !is_observer_name(name)))
    }

    async fn expire(&mut self, cutoff: Timestamp) -> NatsResult<()> {
        let store = EventStore::river(self.nats);
        let filter = format!("{QUEUED_PREFIX}{EVENT_SUBJECTS}");
        for _ in 0..MAX_EXAMINED_EVENTS {
            let events = store.read(&filter, self.next_seq, 1).await?;
            let Some(event) = events.first().filter(|event| event.time < cutoff) else { break };
            if !self.is_watched(event.subject.trim_start_matches(QUEUED_PREFIX)) {
                store.delete(&[event]).await?;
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

//! Performs `queue list`, `show`, `replay` and `discard`, on any node. The daemon takes no part in it.
//!
//! To the operator, the events in `RIVER`, those in the history and the stored webhooks are one collection.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::time::round_to_seconds;
use forest_core::keys::NodeKey;
use forest_core::output::{EventPlace, EventState, QueueAction, QueueEvent, QueueOutput, StoredEventId};
use forest_core::rpc::QueueEvents;
use forest_core::streams::format_count;
use forest_jetstream::client::NatsClient;
use forest_jetstream::error::{NatsResult, NatsServerRequestError};
use serde_json::Value;

use super::store::{EventStore, StoredEvent};
use super::{PARKED_PREFIX, QUEUED_PREFIX, history, parked};
use crate::config::AgentSettings;
use crate::host::node_key;
use crate::nimsforest::internals::decode_payload;
use crate::nimsforest::webhooks::replay::{ReplayOutcome, WebhookReplayer};
use crate::nimsforest::webhooks::store::{self as webhook_store, StoredWebhookSubject};
use crate::node::nimsforest::ledger::EventLedger;
use crate::node::nimsforest::outage::Outage;

/// Number of events that are read at a time.
const BATCH_SIZE: usize = 32;
/// Maximum size in bytes of the bodies that one result shows, after which it ends.
const MAX_SHOWN_BYTES: u64 = 4 << 20;
/// Number of sequence numbers at the end of the history that are searched first. Each further search takes four times as many.
const FIRST_WINDOW: u64 = 64;

/// Performs the operator's `request`.
///
/// # Errors
/// Fails with `event_unknown` if it names an event to which it cannot apply, and with `nats_unreachable` if a request to the
/// server fails.
pub async fn perform(
    nats: &NatsClient,
    settings: &AgentSettings,
    request: &QueueEvents,
) -> Result<QueueOutput, Fault> {
    let needs_key = matches!(request.action, QueueAction::Show | QueueAction::Replay);
    let mut command = QueueCommand {
        nats,
        request,
        key: if needs_key { Some(node_key::load(settings)?) } else { None },
        replayer: WebhookReplayer::new(settings.listen.client),
        // It only explains why events wait.
        ledger: history::read_ledger(nats).await.ok().flatten().unwrap_or_default(),
        output: QueueOutput::default(),
    };

    if request.ids.is_empty() {
        command.apply_to_selection().await?;
    } else {
        command.apply_to_ids().await?;
    }
    command.output.events.sort_by_key(|event| event.time);
    for event in &mut command.output.events {
        event.time = round_to_seconds(event.time);
    }
    Ok(command.output)
}

#[expect(clippy::needless_pass_by_value, reason = "it is passed to `map_err`")]
fn to_fault(err: NatsServerRequestError) -> Fault {
    Fault::new(Reason::NatsUnreachable, format!("failed to reach NimsForest's events: {err}"))
}

/// A stored message, and its description.
type Found = (StoredEvent, QueueEvent);

struct QueueCommand<'a> {
    nats: &'a NatsClient,
    request: &'a QueueEvents,
    /// The key that unseals webhooks, if the action reads their contents.
    key: Option<NodeKey>,
    replayer: WebhookReplayer,
    ledger: EventLedger,
    output: QueueOutput,
}

impl<'a> QueueCommand<'a> {
    fn store(&self, place: EventPlace) -> EventStore<'a> {
        match place {
            EventPlace::Queue => EventStore::river(self.nats),
            EventPlace::History => history::store(self.nats),
            EventPlace::Webhooks => webhook_store::store(self.nats),
        }
    }

    /// Changes nothing unless every id is valid.
    async fn apply_to_ids(&mut self) -> Result<(), Fault> {
        let mut events = Vec::new();
        for id in BTreeSet::from_iter(&self.request.ids) {
            let message = self.store(id.place).read_one(id.seq).await.map_err(to_fault)?;
            let Some(found) = message.and_then(|message| self.describe(id.place, message)) else {
                return Err(Fault::new(Reason::EventUnknown, format!("no event has the id {id}")));
            };
            self.check_action(found.1.state)?;
            events.push(found);
        }

        for found in events {
            self.apply(found.1.id.place, vec![found]).await?;
        }
        Ok(())
    }

    fn check_action(&self, state: EventState) -> Result<(), Fault> {
        if self.request.action != QueueAction::Replay || state != EventState::Waiting {
            return Ok(());
        }
        Err(Fault::new(
            Reason::EventUnknown,
            "a waiting event needs no replay, because the agent keeps trying it",
        )
        .with_remedy("run `morpheus queue list FOREST --state waiting` to see why it waits"))
    }

    async fn apply_to_selection(&mut self) -> Result<(), Fault> {
        use EventState::{Finished, Ignored, Parked, Waiting};

        let states = match (self.request.state, self.request.action) {
            (Some(state), _) => vec![state],
            (None, QueueAction::List) => vec![Waiting, Parked, Finished, Ignored],
            (None, _) => vec![Parked],
        };
        for state in states {
            self.check_action(state)?;
            let of_events = match state {
                Waiting => (EventPlace::Queue, format!("{QUEUED_PREFIX}>")),
                Parked => (EventPlace::Queue, format!("{PARKED_PREFIX}>")),
                Finished | Ignored => (EventPlace::History, history::filter(state)),
            };
            let of_webhooks = webhook_store::filter(state).map(|filter| (EventPlace::Webhooks, filter));

            for (place, filter) in std::iter::once(of_events).chain(of_webhooks) {
                match self.request.action {
                    QueueAction::List | QueueAction::Show => self.view(place, &filter).await?,
                    QueueAction::Replay | QueueAction::Discard => self.change_all(place, &filter).await?,
                }
            }
        }
        Ok(())
    }

    /// Returns the next selected events that match `filter` among the sequence numbers `range`, and moves its start past them.
    async fn read_next(
        &self,
        place: EventPlace,
        filter: &str,
        range: &mut Range<u64>,
    ) -> NatsResult<Vec<Found>> {
        let mut messages = self.store(place).read(filter, range.start, BATCH_SIZE).await?;
        messages.retain(|message| range.contains(&message.seq));
        range.start = messages.last().map_or(range.end, |last| last.seq + 1);

        let is_selected = |(_, event): &Found| {
            let source = self.request.source.as_ref();
            source.is_none_or(|source| *source == event.source || Some(source) == event.subject.as_ref())
        };
        Ok(messages
            .into_iter()
            .filter_map(|message| self.describe(place, message))
            .filter(is_selected)
            .collect())
    }

    async fn change_all(&mut self, place: EventPlace, filter: &str) -> Result<(), Fault> {
        // An event that fails again after its replay must not be replayed without end.
        let mut range = 1..self.store(place).last_seq().await.map_err(to_fault)? + 1;
        while !range.is_empty() {
            let events = self.read_next(place, filter, &mut range).await.map_err(to_fault)?;
            self.apply(place, events).await?;
        }
        Ok(())
    }

    /// Lists or shows the newest events of the history, or the oldest of another stream, which are next in line.
    async fn view(&mut self, place: EventPlace, filter: &str) -> Result<(), Fault> {
        let limit = usize::from(self.request.limit);
        let events = match place {
            EventPlace::History => self.find_newest(filter, limit + 1).await,
            EventPlace::Queue | EventPlace::Webhooks => self.find_oldest(place, filter, limit + 1).await,
        };
        let events = events.map_err(to_fault)?;

        self.output.has_more |= events.len() > limit;
        for event in events.into_iter().take(limit) {
            self.print(event).await?;
        }
        Ok(())
    }

    /// Returns at least the `count` oldest selected events, if there are that many.
    async fn find_oldest(
        &self,
        place: EventPlace,
        filter: &str,
        count: usize,
    ) -> NatsResult<Vec<QueueEvent>> {
        let mut range = 1..u64::MAX;
        let mut events = Vec::new();
        while !range.is_empty() && events.len() < count {
            events
                .extend(self.read_next(place, filter, &mut range).await?.into_iter().map(|(_, event)| event));
        }
        Ok(events)
    }

    /// Returns at least the `count` newest selected events of the history, newest first. A stream can be searched only forwards.
    async fn find_newest(&self, filter: &str, count: usize) -> NatsResult<Vec<QueueEvent>> {
        let mut end = history::store(self.nats).last_seq().await? + 1;
        let mut window = FIRST_WINDOW;
        let mut events = Vec::new();
        while end > 1 && events.len() < count {
            let mut range = end.saturating_sub(window).max(1)..end;
            end = range.start;
            window = window.saturating_mul(4);

            let mut newest = VecDeque::new();
            while !range.is_empty() {
                let found = self.read_next(EventPlace::History, filter, &mut range).await?;
                newest.extend(found.into_iter().map(|(_, event)| event));
                newest.drain(..newest.len().saturating_sub(count));
            }
            events.extend(newest.into_iter().rev());
        }
        Ok(events)
    }

    /// Adds `event` to the result, with its body if that is to be shown.
    async fn print(&mut self, mut event: QueueEvent) -> Result<(), Fault> {
        let StoredEventId { place, seq } = event.id;
        if self.request.action == QueueAction::Show {
            if self.output.events.iter().map(|event| event.bytes).sum::<u64>() >= MAX_SHOWN_BYTES {
                self.output.has_more = true;
                return Ok(());
            }
            // The event may have been finished since it was found.
            let Some(message) = self.store(place).read_one(seq).await.map_err(to_fault)? else {
                return Ok(());
            };
            let body = match place {
                EventPlace::Webhooks => {
                    self.key.as_ref().and_then(|key| webhook_store::read_body(&message, key))
                }
                _ => Some(decode_payload(&message.data).map_or(message.data, Into::into)),
            };
            event.body = body.map(|body| String::from_utf8_lossy(&body).into_owned());
        }
        self.output.count += 1;
        self.output.events.push(event);
        Ok(())
    }

    async fn apply(&mut self, place: EventPlace, events: Vec<Found>) -> Result<(), Fault> {
        let store = self.store(place);
        let count = events.len() as u64;
        match (self.request.action, place) {
            (QueueAction::List | QueueAction::Show, _) => {
                for (_, event) in events {
                    self.print(event).await?;
                }
            }
            (QueueAction::Replay, EventPlace::Webhooks) => {
                for (message, event) in events {
                    self.replay_webhook(&message, event.id).await?;
                }
            }
            (QueueAction::Replay, _) => {
                let moves: Vec<_> = events
                    .iter()
                    .filter_map(|(message, event)| Some((message, event.subject.clone()?)))
                    .collect();
                store.move_to_river(&moves).await.map_err(to_fault)?;
                self.output.count += count;
            }
            (QueueAction::Discard, _) => {
                store
                    .delete(&Vec::from_iter(events.iter().map(|(message, _)| message)))
                    .await
                    .map_err(to_fault)?;
                self.output.count += count;
            }
        }
        Ok(())
    }

    async fn replay_webhook(&mut self, message: &StoredEvent, id: StoredEventId) -> Result<(), Fault> {
        let Some(request) = self.key.as_ref().and_then(|key| webhook_store::unseal(message, key)) else {
            self.output.unreadable.push(id);
            return Ok(());
        };
        match self.replayer.send(&request).await {
            ReplayOutcome::Accepted => {
                webhook_store::delete(self.nats, message).await;
                self.output.count += 1;
            }
            ReplayOutcome::Refused => self.output.refused += 1,
            ReplayOutcome::NotOperational => {
                let replayed = format_count(self.output.count, "event");
                let message =
                    format!("no node accepts NimsForest's webhooks now; stopped after replaying {replayed}");
                return Err(Fault::new(Reason::NimsforestNotReady, message)
                    .with_remedy("run the command again once NimsForest is operational"));
            }
        }
        Ok(())
    }

    /// Returns `None` for a message that is no event.
    fn describe(&self, place: EventPlace, message: StoredEvent) -> Option<Found> {
        let mut event = QueueEvent {
            id: StoredEventId { place, seq: message.seq },
            time: message.accepted_at(),
            source: String::new(),
            subject: None,
            state: EventState::Parked,
            cause: None,
            error: message.noted_error(),
            bytes: message.data.len() as u64,
            body: None,
        };

        if place == EventPlace::Webhooks {
            let StoredWebhookSubject { source, state, .. } = StoredWebhookSubject::parse(&message.subject)?;
            event.source = source;
            event.cause = state.park_cause();
            event.state = if event.cause.is_some() { EventState::Parked } else { EventState::Waiting };
            event.error = event.cause.map(|_| state.to_string());
            return Some((message, event));
        }

        let subject = if let Some((cause, subject)) = parked::split_subject(&message.subject) {
            event.cause = Some(cause);
            subject
        } else if let Some((state, subject)) = history::split_subject(&message.subject) {
            event.state = state;
            subject
        } else {
            let subject = message.subject.strip_prefix(QUEUED_PREFIX)?;
            // The headers of a waiting event are its publisher's.
            event.time = message.time;
            event.state = EventState::Waiting;
            event.error = self.ledger.outage_for(subject).map(Outage::describe);
            subject
        };
        event.source = find_source(&message.data).unwrap_or_else(|| subject.to_owned());
        event.subject = Some(subject.to_owned());
        Some((message, event))
    }
}

/// Returns the name that a source of forest.yaml has added to the payload in the envelope `message`.
fn find_source(message: &[u8]) -> Option<String> {
    const MAX_NAME_BYTES: usize = 100;
    let payload: Value = serde_json::from_slice(&decode_payload(message)?).ok()?;
    payload["source"].as_str().filter(|name| name.len() <= MAX_NAME_BYTES).map(str::to_owned)
}

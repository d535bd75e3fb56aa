//! The parked events. They stay in `RIVER` under a subject that has the cause, until the operator replays or discards them.

use std::collections::BTreeSet;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::time::round_to_seconds;
use forest_core::health::ParkCause;
use forest_core::output::{ParkedAction, ParkedEvent, ParkedEventsOutput};
use forest_core::rpc::ParkedEvents;
use forest_jetstream::client::NatsClient;
use forest_jetstream::error::{NatsResult, NatsServerRequestError};

use super::store::{EventStore, StoredEvent};
use super::{PARKED_PREFIX, QUEUED_PREFIX};
use crate::nimsforest::internals::decode_payload;
use crate::nimsforest::streams::RIVER;

/// Number of events that are read at a time.
const BATCH_SIZE: usize = 32;
/// Maximum numbers of events that a result lists, and that it shows. Each can have a megabyte.
const MAX_LISTED_EVENTS: usize = 1000;
const MAX_SHOWN_EVENTS: usize = 10;

pub(super) async fn park(store: EventStore<'_>, events: &[StoredEvent], cause: ParkCause) -> NatsResult<()> {
    let cause: &str = cause.into();
    store
        .move_events(events, |subject| {
            subject.replacen(QUEUED_PREFIX, &format!("{PARKED_PREFIX}{cause}."), 1)
        })
        .await
}

/// Returns the cause and the original subject in the `subject` of a parked event.
fn split_subject(subject: &str) -> Option<(ParkCause, &str)> {
    let (cause, original) = subject.strip_prefix(PARKED_PREFIX)?.split_once('.')?;
    Some((cause.parse().ok()?, original))
}

/// Performs the operator's `request`.
///
/// # Errors
/// Fails with `not_parked` if it names an event that is not parked, and with `nats_unreachable` if a request to the server
/// fails.
pub async fn perform(nats: &NatsClient, request: &ParkedEvents) -> Result<ParkedEventsOutput, Fault> {
    let store = EventStore::river(nats);
    let mut output = ParkedEventsOutput::default();
    if !request.ids.is_empty() {
        let mut events = Vec::new();
        for id in BTreeSet::from_iter(&request.ids) {
            let event = store.read_one(*id).await.map_err(to_fault)?;
            let event = event.filter(|event| split_subject(&event.subject).is_some());
            events.push(
                event.ok_or_else(|| {
                    Fault::new(Reason::NotParked, format!("no parked event has the id {id}"))
                })?,
            );
        }
        apply(store, request.action, events, &mut output).await.map_err(to_fault)?;
        return Ok(output);
    }

    // An event that is parked again after its replay must not be replayed without end.
    let last_seq = nats.stream_info(RIVER).await.map_err(to_fault)?.state.last_seq;
    let mut next_seq = 1;
    loop {
        let mut events =
            store.read(&format!("{PARKED_PREFIX}>"), next_seq, BATCH_SIZE).await.map_err(to_fault)?;
        events.retain(|event| event.seq <= last_seq);
        let Some(last) = events.last() else { return Ok(output) };
        next_seq = last.seq + 1;
        apply(store, request.action, events, &mut output).await.map_err(to_fault)?;
    }
}

#[expect(clippy::needless_pass_by_value, reason = "it is passed to `map_err`")]
fn to_fault(err: NatsServerRequestError) -> Fault {
    Fault::new(Reason::NatsUnreachable, format!("failed to reach the parked events: {err}"))
}

async fn apply(
    store: EventStore<'_>,
    action: ParkedAction,
    mut events: Vec<StoredEvent>,
    output: &mut ParkedEventsOutput,
) -> NatsResult<()> {
    events.retain(|event| split_subject(&event.subject).is_some());
    let original_subject =
        |subject: &str| split_subject(subject).map(|(_, it)| it.to_owned()).unwrap_or_default();
    match action {
        ParkedAction::List | ParkedAction::Show => {}
        ParkedAction::Replay => store.move_events(&events, original_subject).await?,
        ParkedAction::Discard => store.delete(&events).await?,
    }

    output.count += events.len() as u64;
    let limit = if action == ParkedAction::Show { MAX_SHOWN_EVENTS } else { MAX_LISTED_EVENTS };
    let room = limit.saturating_sub(output.events.len());
    output.events.extend(events.iter().take(room).filter_map(|event| describe(event, action)));
    Ok(())
}

fn describe(event: &StoredEvent, action: ParkedAction) -> Option<ParkedEvent> {
    let (cause, subject) = split_subject(&event.subject)?;
    let is_shown = action == ParkedAction::Show;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    Some(ParkedEvent {
        id: event.seq,
        subject: subject.to_owned(),
        cause,
        parked_at: round_to_seconds(event.time),
        bytes: event.data.len() as u64,
        message: is_shown.then(|| text(&event.data)),
        payload: decode_payload(&event.data).filter(|_| is_shown).map(|payload| text(&payload)),
    })
}

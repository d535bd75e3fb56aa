//! The parked events. They stay in `RIVER` under a subject that has the cause, until the operator replays or discards them.

use forest_core::health::ParkCause;
use forest_jetstream::error::NatsResult;

use super::store::{EventStore, StoredEvent};
use super::{PARKED_PREFIX, QUEUED_PREFIX};
use crate::node::nimsforest::event_life::EventFailure;

pub(super) async fn park(
    store: EventStore<'_>,
    event: &StoredEvent,
    failure: &EventFailure,
) -> NatsResult<()> {
    let cause: &str = failure.cause.into();
    let subject = event.subject.replacen(QUEUED_PREFIX, &format!("{PARKED_PREFIX}{cause}."), 1);
    store.replace(event, &subject, &event.notes(failure.error.as_deref())).await
}

/// Returns the cause and the original subject in the `subject` of a parked event.
pub(in crate::nimsforest) fn split_subject(subject: &str) -> Option<(ParkCause, &str)> {
    let (cause, original) = subject.strip_prefix(PARKED_PREFIX)?.split_once('.')?;
    Some((cause.parse().ok()?, original))
}

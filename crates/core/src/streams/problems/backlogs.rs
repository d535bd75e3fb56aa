//! Turns the backlogs that do not move into problems, unless another problem explains them.

use forest_basics::reason::Reason;
use forest_basics::time::round_to_seconds;

use super::counts::MAX_MSGS;
use super::sighting::ProblemSighting;
use super::{RemedyFacts, StreamHealthInputs};
use crate::nats::account::{account_of, qualify_beside};
use crate::nats::quirks;
use crate::streams::backlog::{BacklogReader, StuckBacklog};
use crate::streams::{InventoryCompleteness, InventoryStream, StreamInventory, format_count};

/// The starts of the names of the consumers through which a server copies a work queue or an interest stream.
const COPYING_CONSUMER_PREFIXES: [&str; 2] = ["JS_SRC_", "JS_MIRROR_"];

/// Returns a sighting for each stuck backlog. `others` are the sightings that may explain them.
pub(super) fn stuck_backlogs(
    inventory: &StreamInventory,
    inputs: &StreamHealthInputs<'_>,
    others: &[ProblemSighting],
) -> Vec<ProblemSighting> {
    let mut found = Vec::new();
    for backlog in &inputs.backlogs {
        // The stream that copies is reported instead, because it has the cause.
        if is_read_by_local_copy(inventory, backlog) {
            continue;
        }

        let messages = format_count(backlog.messages, "message");
        let (name, detail) = match &backlog.reader {
            BacklogReader::Consumer(consumer) => {
                (format!("{} > {consumer}", backlog.stream), format!("{messages} waiting"))
            }
            BacklogReader::MissingConsumer => {
                (backlog.stream.clone(), format!("{messages} waiting, but no consumer exists"))
            }
            BacklogReader::Operator => {
                (backlog.stream.clone(), format!("at least {}", format_count(backlog.messages, "job")))
            }
            BacklogReader::Copy { origin } => {
                (backlog.stream.clone(), format!("at least {messages} waiting in {origin}"))
            }
        };

        let mut sighting = ProblemSighting::new(backlog.reason, name, Vec::new()).with_detail(detail);
        sighting.since = inputs.time.checked_sub(backlog.waited).ok().map(round_to_seconds);
        sighting.is_explained = is_explained(inventory, backlog, others);
        if backlog.reader == BacklogReader::Operator {
            sighting.facts = replay_facts(inventory, &backlog.stream);
        }
        found.push(sighting);
    }
    found
}

/// Returns the facts that say how the failed jobs of `queue` can be replayed.
fn replay_facts(inventory: &StreamInventory, queue: &str) -> RemedyFacts {
    let mut facts = RemedyFacts::default();
    let Some(stream) = inventory.stream(queue) else { return facts };

    facts.first_seq = stream.contents.map(|contents| contents.first_seq);
    facts.fixed = !inventory.api_level.is_some_and(quirks::resets_consumers);
    if let Some(job) = &stream.oldest_failed_job {
        facts.failed_seq = Some(job.seq);
        facts.only_consumer = Some(job.consumer.clone());
    } else if let [only] = &stream.consumers[..] {
        facts.only_consumer = Some(only.name.clone());
    }
    facts
}

fn is_read_by_local_copy(inventory: &StreamInventory, backlog: &StuckBacklog) -> bool {
    let BacklogReader::Consumer(name) = &backlog.reader else { return false };
    COPYING_CONSUMER_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
        && inventory.is_origin(&backlog.stream)
}

fn is_explained(inventory: &StreamInventory, backlog: &StuckBacklog, others: &[ProblemSighting]) -> bool {
    let Some(stream) = inventory.stream(&backlog.stream) else { return true };
    if inventory.completeness == InventoryCompleteness::Unknown || stream.replication.leader.is_none() {
        return true;
    }

    match &backlog.reader {
        BacklogReader::Consumer(name) => is_consumer_explained(stream, name, others),
        BacklogReader::MissingConsumer | BacklogReader::Operator => false,
        BacklogReader::Copy { origin } => is_copy_explained(inventory, stream, origin, others),
    }
}

fn is_consumer_explained(stream: &InventoryStream, name: &str, others: &[ProblemSighting]) -> bool {
    if stream.consumer(name).is_none_or(|consumer| consumer.replication.leader.is_none()) {
        return true;
    }

    others.iter().any(|other| {
        matches!(other.reason, Reason::StreamClosed | Reason::ConsumerMissing)
            && other.key.subject == stream.name
    })
}

fn is_copy_explained(
    inventory: &StreamInventory,
    stream: &InventoryStream,
    origin: &str,
    others: &[ProblemSighting],
) -> bool {
    let local_origin = inventory.stream(&qualify_beside(&stream.name, origin));
    if local_origin.is_some_and(|origin| origin.replication.leader.is_none()) {
        return true;
    }

    // A bounded queue waits for its own consumers, which are reported if they take too long.
    let is_bounded = stream.settings.as_ref().is_some_and(|settings| settings.displaces_messages);
    let has_work = stream.largest_consumer_lag().is_some_and(|(_, lag)| lag > 0);
    if stream.keeps_messages_for_consumers() && is_bounded && has_work {
        return true;
    }

    others.iter().any(|other| match other.reason {
        Reason::StoreFull => {
            stream.replication.nodes().any(|node| other.nodes.iter().any(|full| full == node))
        }
        Reason::LimitReached => {
            other.key.subject == stream.name && other.facts.limit.as_deref() == Some(MAX_MSGS)
        }
        Reason::AccountFull => other.key.subject == account_of(&stream.name),
        Reason::StreamClosed
        | Reason::StreamFull
        | Reason::MirrorAhead
        | Reason::OriginMissing
        | Reason::OriginFailing
        | Reason::OriginSilent
        | Reason::StreamSourceStalled => other.key.subject == stream.name,
        _ => false,
    })
}

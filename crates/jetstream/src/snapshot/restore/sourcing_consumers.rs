//! Keeps a restored work queue or interest stream from delivering messages to a sourcing stream twice. Pure.
//!
//! nats-server 2.15.1 reads such an origin through a durable consumer, which it acknowledges about once per second. After
//! a restore, it resumes at that consumer's ack floor and ignores the source's `opt_start_seq`. The floor is therefore
//! raised to the last message that the snapshot of the sourcing stream has.

use std::collections::BTreeSet;

use forest_core::nats::account::{qualify_beside, unqualified};
use forest_core::nats::monitor::{ConsumerPosition, StreamOrigin};

use crate::snapshot::StreamBackupRecord;
use crate::snapshot::consumer_state::StoredConsumerState;
use crate::snapshot::record::ConsumerBackupRecord;

/// The metadata key in which the server records the stream for which it created a consumer.
const READER_KEY: &str = "_nats.src.stream";

/// Acknowledges the messages of `origin` that the stream `reader`, which is restored too, has already sourced.
pub(super) fn acknowledge_sourced_messages(origin: &mut StreamBackupRecord, reader: &StreamBackupRecord) {
    for (index, progress) in &reader.sources {
        let source = &reader.config.sources[*index];
        if source.local_name().is_none_or(|name| qualify_beside(&reader.name, name) != origin.name) {
            continue;
        }
        let mut candidates = origin
            .consumers
            .iter_mut()
            .filter(|consumer| serves_source(consumer, unqualified(&reader.name), source));
        // Advancing the wrong one of several would lose messages, which is worse than repeating some.
        let (Some(consumer), None) = (candidates.next(), candidates.next()) else { continue };
        let last_sourced =
            progress.recorded_seq.max(progress.newest_message.map(|message| message.origin_seq));
        // The reader is copied first, so a higher position is one in an earlier stream of the same name.
        if last_sourced > Some(consumer.last_delivered_seq) {
            continue;
        }
        let stream_seq = last_sourced.unwrap_or_default().min(origin.contents.last_seq);
        let floor = consumer.state.ack_floor;
        let advance = stream_seq.saturating_sub(floor.stream_seq);
        if advance > 0 {
            let position =
                ConsumerPosition { stream_seq, consumer_seq: floor.consumer_seq.saturating_add(advance) };
            consumer.state =
                StoredConsumerState { delivered: position, ack_floor: position, ..Default::default() };
        }
    }
}

/// Returns whether `consumer` delivers to `source`, an item of `sources` in the configuration of the stream `reader`.
fn serves_source(consumer: &ConsumerBackupRecord, reader: &str, source: &StreamOrigin) -> bool {
    match &source.consumer {
        Some(named) => consumer.name == named.name,
        None => {
            consumer.config.metadata.get(READER_KEY) == Some(reader)
                && filters(source) == consumer.config.filters().collect()
        }
    }
}

/// Returns the subject filters of `source`.
fn filters(source: &StreamOrigin) -> BTreeSet<&str> {
    let transformed = source.subject_transforms.iter().map(|transform| transform.src.as_str());
    transformed.chain(source.filter_subject.as_deref()).filter(|filter| !filter.is_empty()).collect()
}

//! Keeps a restored work queue or interest stream from delivering messages to a sourcing stream twice. Pure.
//!
//! nats-server 2.15.1 reads such an origin through a durable consumer, which it acknowledges about once per second. After
//! a restore, it resumes at that consumer's ack floor and ignores the source's `opt_start_seq`. The floor is therefore
//! raised to the last message that the snapshot of the sourcing stream has.

use std::collections::BTreeSet;

use serde_json::Value;

use super::adjustments::local_origin_name;
use crate::backup::data::StreamBackupRecord;
use crate::backup::data::format::consumer_state::{SequencePair, StoredConsumerState};
use crate::backup::data::record::ConsumerBackupRecord;
use crate::backup::data::subjects::listed_subjects;

/// The metadata key in which the server records the stream for which it created a consumer.
const READER_KEY: &str = "_nats.src.stream";

/// Acknowledges the messages of `origin` that the stream `reader`, which is restored too, has already sourced.
pub(super) fn acknowledge_sourced_messages(origin: &mut StreamBackupRecord, reader: &StreamBackupRecord) {
    for (index, progress) in &reader.sources {
        let source = &reader.config["sources"][*index];
        if local_origin_name(source) != Some(&origin.name) {
            continue;
        }
        let mut candidates =
            origin.consumers.iter_mut().filter(|consumer| serves_source(consumer, &reader.name, source));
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
                SequencePair { stream_seq, consumer_seq: floor.consumer_seq.saturating_add(advance) };
            consumer.state =
                StoredConsumerState { delivered: position, ack_floor: position, ..Default::default() };
        }
    }
}

/// Returns whether `consumer` delivers to `source`, an item of `sources` in the configuration of the stream `reader`.
fn serves_source(consumer: &ConsumerBackupRecord, reader: &str, source: &Value) -> bool {
    match source["consumer"]["name"].as_str() {
        Some(name) => consumer.name == name,
        None => {
            consumer.config["metadata"][READER_KEY] == reader && filters(&consumer.config) == filters(source)
        }
    }
}

/// Returns the subject filters in the configuration of a consumer or a source.
fn filters(config: &Value) -> BTreeSet<&str> {
    let transforms = config["subject_transforms"].as_array().into_iter().flatten();
    transforms
        .filter_map(|transform| transform["src"].as_str())
        .chain(listed_subjects(&config["filter_subjects"]))
        .chain(config["filter_subject"].as_str())
        .filter(|filter| !filter.is_empty())
        .collect()
}

//! A consumer's position, in the JSON of an archive and in the binary form of a store's `o.dat` file
//! (`encodeConsumerState` in `server/store.go` of nats-server).

use std::collections::BTreeMap;

use forest_core::nats::monitor::ConsumerPosition;
use serde::{Deserialize, Serialize};

use super::varint::{put_signed, put_unsigned, take_signed, take_unsigned};

/// The magic number and the version with which the binary form starts.
const FILE_HEADER: &[u8] = &[22, 2];
const NANOS_PER_SECOND: i64 = 1_000_000_000;

/// A delivery that awaits its acknowledgement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PendingDelivery {
    /// The consumer sequence of the delivery.
    pub sequence: u64,
    /// The time of the delivery in nanoseconds since the Unix epoch. The binary form keeps whole seconds.
    pub timestamp: i64,
}

/// The state that a server stores for a consumer.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredConsumerState {
    pub delivered: ConsumerPosition,
    pub ack_floor: ConsumerPosition,
    /// The unacknowledged deliveries by stream sequence.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub pending: BTreeMap<u64, PendingDelivery>,
    /// The number of redeliveries by stream sequence.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub redelivered: BTreeMap<u64, u64>,
}

impl StoredConsumerState {
    /// Forgets everything after `last_seq`. A restored stream gives those sequences to new messages, which the consumer
    /// would skip.
    pub(crate) fn truncate(&mut self, last_seq: u64) {
        self.delivered.stream_seq = self.delivered.stream_seq.min(last_seq);
        self.ack_floor.stream_seq = self.ack_floor.stream_seq.min(last_seq);
        self.pending.retain(|seq, _| *seq <= last_seq);
        self.redelivered.retain(|seq, _| *seq <= last_seq);
    }

    /// Parses the binary form. Returns `None` if it is incomplete or of another version.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let rest = &mut bytes.strip_prefix(FILE_HEADER)?;
        let ack_floor =
            ConsumerPosition { consumer_seq: take_unsigned(rest)?, stream_seq: take_unsigned(rest)? };
        let delivered =
            ConsumerPosition { consumer_seq: take_unsigned(rest)?, stream_seq: take_unsigned(rest)? };
        let mut state = Self { delivered, ack_floor, ..Self::default() };

        let pending_count = take_unsigned(rest)?;
        let base_seconds = if pending_count > 0 { take_signed(rest)? } else { 0 };
        // Sequences are relative to the ack floor, and wrap around if they are below it.
        for _ in 0..pending_count {
            let seq = take_unsigned(rest)?.wrapping_add(ack_floor.stream_seq);
            let sequence = take_unsigned(rest)?.wrapping_add(ack_floor.consumer_seq);
            let timestamp = base_seconds.checked_sub(take_signed(rest)?)?.checked_mul(NANOS_PER_SECOND)?;
            state.pending.insert(seq, PendingDelivery { sequence, timestamp });
        }

        for _ in 0..take_unsigned(rest)? {
            let seq = take_unsigned(rest)?.wrapping_add(ack_floor.stream_seq);
            state.redelivered.insert(seq, take_unsigned(rest)?);
        }
        Some(state)
    }

    /// Returns the binary form.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = FILE_HEADER.to_vec();
        for pair in [self.ack_floor, self.delivered] {
            put_unsigned(&mut bytes, pair.consumer_seq);
            put_unsigned(&mut bytes, pair.stream_seq);
        }

        put_unsigned(&mut bytes, self.pending.len() as u64);
        let seconds = |delivery: &PendingDelivery| delivery.timestamp / NANOS_PER_SECOND;
        if let Some(base_seconds) = self.pending.values().map(seconds).max() {
            put_signed(&mut bytes, base_seconds);
            for (seq, delivery) in &self.pending {
                put_unsigned(&mut bytes, seq.wrapping_sub(self.ack_floor.stream_seq));
                put_unsigned(&mut bytes, delivery.sequence.wrapping_sub(self.ack_floor.consumer_seq));
                put_signed(&mut bytes, base_seconds - seconds(delivery));
            }
        }

        put_unsigned(&mut bytes, self.redelivered.len() as u64);
        for (seq, count) in &self.redelivered {
            put_unsigned(&mut bytes, seq.wrapping_sub(self.ack_floor.stream_seq));
            put_unsigned(&mut bytes, *count);
        }
        bytes
    }
}

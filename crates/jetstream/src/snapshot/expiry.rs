//! Tells from their headers which messages of a snapshot a server may remove by itself. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use forest_basics::time::parse_duration_or_seconds;
use forest_core::nats::monitor::StreamConfig;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::snapshot::message::SnapshotMessage;

/// The value of a `Nats-TTL` header.
enum MessageTtl {
    Never,
    After(Duration),
}

impl MessageTtl {
    fn of(message: &SnapshotMessage<'_>) -> Option<Self> {
        let text = header_value(message, b"Nats-TTL:").filter(|text| !text.is_empty())?;
        if text.eq_ignore_ascii_case("never") {
            return Some(Self::Never);
        }
        match parse_duration_or_seconds(text) {
            Ok(Duration::ZERO) => None,
            // The server stores only a TTL that it understands, so one in a rare notation may have ended at any time.
            result => Some(Self::After(result.unwrap_or_default())),
        }
    }
}

fn header_value<'a>(message: &SnapshotMessage<'a>, prefix: &[u8]) -> Option<&'a str> {
    let value = message.headers.split(|byte| *byte == b'\n').find_map(|line| line.strip_prefix(prefix))?;
    str::from_utf8(value.trim_ascii()).ok()
}

/// The kinds of `Nats-TTL` headers in a snapshot. The configuration rules none out, because copied messages keep theirs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TtlHeaders {
    pub has_duration: bool,
    pub has_never: bool,
}

impl TtlHeaders {
    pub(crate) fn observe(&mut self, message: &SnapshotMessage<'_>) {
        match MessageTtl::of(message) {
            Some(MessageTtl::Never) => self.has_never = true,
            Some(MessageTtl::After(_)) => self.has_duration = true,
            None => {}
        }
    }
}

/// Counts the messages that their TTL or their schedule removes from a stream.
#[derive(Debug, Default)]
pub(crate) struct ExpiryTally {
    /// Number of messages by the minute since the Unix epoch from which they may be gone.
    by_minute: BTreeMap<i64, u64>,
}

impl ExpiryTally {
    pub(crate) fn observe(&mut self, config: &StreamConfig, message: &SnapshotMessage<'_>) {
        let is_schedule = header_value(message, b"Nats-Schedule:").is_some() && config.allows_schedules();
        let lifetime = if is_schedule {
            Duration::ZERO
        } else if config.allow_msg_ttl
            && let Some(MessageTtl::After(ttl)) = MessageTtl::of(message)
        {
            ttl
        } else {
            return;
        };

        let second = (message.time_nanos / 1_000_000_000).saturating_add_unsigned(lifetime.as_secs());
        *self.by_minute.entry(second / 60).or_default() += 1;
    }

    /// Returns the number of messages that may be gone at `time`.
    pub(crate) fn expired_at(&self, time: Timestamp) -> u64 {
        self.by_minute.range(..=time.as_second() / 60).map(|(_, count)| count).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ttl_excuses_a_message_only_if_it_has_expired_and_the_stream_honours_it() {
        let after_an_hour = Timestamp::from_second(3600).unwrap();
        for (ttl, allow_msg_ttl, expected) in [
            ("5s", true, 1),
            ("90", true, 1),
            ("5s", false, 0),
            ("1h30m0s", true, 0),
            ("Never", true, 0),
            ("0", true, 0),
        ] {
            let headers = format!("NATS/1.0\r\nNats-TTL: {ttl}\r\n\r\n");
            let message = SnapshotMessage { headers: headers.as_bytes(), ..Default::default() };
            let mut tally = ExpiryTally::default();
            tally.observe(&StreamConfig { allow_msg_ttl, ..Default::default() }, &message);
            assert_eq!(tally.expired_at(after_an_hour), expected, "{ttl}");
        }
    }
}

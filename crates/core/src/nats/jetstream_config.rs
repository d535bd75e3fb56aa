//! The `jetstream` section, which agent.yaml, config.yaml and the forest spec share: when a server syncs its store to
//! disk, and how much the store may hold.
//!
//! Every value is typed, and its text form parses back to the same value.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use forest_basics::serde_as_text;
use forest_basics::time::parse_duration;
use serde::Deserialize;

/// The units of a size, largest first, each with its power of 1000 or 1024.
const SIZE_UNITS: [(&str, u32); 4] = [("T", 4), ("G", 3), ("M", 2), ("K", 1)];
/// The default time between two syncs of an embedded server's store.
const DEFAULT_EMBEDDED_SYNC_INTERVAL: Duration = Duration::from_secs(1);
/// The explanation for a key that [`JetStreamSection::key_ignored_by_embedded_server`] returns.
pub const EMBEDDED_SERVER_RESTRICTION: &str =
    "NimsForest's embedded server chooses its own limits, and can be synced only at an interval such as 1s";

forest_basics::config_sections! {
    /// The `jetstream` section of agent.yaml and config.yaml.
    #[derive(Copy, Default, Deserialize)]
    JetStreamSection {
        /// When the server syncs messages to disk: before each acknowledgement, or at an interval of `100ms` to `1h`.
        /// NimsForest takes only an interval, for its active node. Default: `always`, or `1s` on one or two nodes of NimsForest.
        #[schemars(with = "Option<String>")]
        sync: Option<JetStreamSyncPolicy> as "`always` or duration",
        /// Limit for file streams. A percentage refers to the size of the store's file system. Default: 75 % of
        /// the space that other files leave.
        #[schemars(with = "Option<String>", extend("type" = ["string", "integer"]))]
        max_file_store: Option<StoreSizeLimit> as "size or percentage",
        /// Limit for memory streams. A percentage refers to the machine's memory. Default: `25%`, but at most `4GiB`.
        #[schemars(with = "Option<String>", extend("type" = ["string", "integer"]))]
        max_memory_store: Option<StoreSizeLimit> as "size or percentage",
    }
}

impl JetStreamSection {
    /// Returns this section with its unset keys taken from `fallback`.
    #[must_use]
    pub fn or(self, fallback: Self) -> Self {
        Self {
            sync: self.sync.or(fallback.sync),
            max_file_store: self.max_file_store.or(fallback.max_file_store),
            max_memory_store: self.max_memory_store.or(fallback.max_memory_store),
        }
    }

    /// Returns the dotted names of the keys to which `overrides` gives another value.
    #[must_use]
    pub fn keys_overridden_by(self, overrides: Self) -> Vec<String> {
        let combined = overrides.or(self);
        let keys = [
            ("sync", combined.sync_policy() != self.sync_policy()),
            ("max_file_store", combined.max_file_store != self.max_file_store),
            ("max_memory_store", combined.max_memory_store != self.max_memory_store),
        ];
        keys.into_iter().filter(|(_, differs)| *differs).map(|(key, _)| format!("jetstream.{key}")).collect()
    }

    /// Returns the configured sync policy, or the default.
    #[must_use]
    pub fn sync_policy(&self) -> JetStreamSyncPolicy {
        self.sync.unwrap_or(JetStreamSyncPolicy::Always)
    }

    /// Returns the interval at which the agent syncs the store of an embedded server, which cannot be told to do so.
    #[must_use]
    pub fn embedded_sync_interval(&self) -> Duration {
        match self.sync {
            Some(JetStreamSyncPolicy::Interval(interval)) => interval,
            Some(JetStreamSyncPolicy::Always) | None => DEFAULT_EMBEDDED_SYNC_INTERVAL,
        }
    }

    /// Returns the dotted name of the first key that an embedded server, which cannot be configured, would not honor.
    /// Such a server acknowledges messages before they are synced, and chooses its own limits.
    #[must_use]
    pub fn key_ignored_by_embedded_server(&self) -> Option<&'static str> {
        if self.sync == Some(JetStreamSyncPolicy::Always) {
            Some("jetstream.sync")
        } else if self.max_file_store.is_some() {
            Some("jetstream.max_file_store")
        } else if self.max_memory_store.is_some() {
            Some("jetstream.max_memory_store")
        } else {
            None
        }
    }
}

/// An invalid value in the `jetstream` section. The message does not repeat the value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{problem}; {remedy}")]
pub struct ParseJetStreamValueError {
    problem: &'static str,
    remedy: &'static str,
}

/// The policy for syncing a server's store to disk, which is nats-server's `sync_interval`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JetStreamSyncPolicy {
    /// The server syncs a message before it acknowledges it.
    Always,
    /// The server acknowledges a message at once, and syncs at this interval.
    Interval(Duration),
}

impl FromStr for JetStreamSyncPolicy {
    type Err = ParseJetStreamValueError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text == "always" {
            return Ok(Self::Always);
        }
        let millis = parse_duration(text).ok().and_then(|time| u64::try_from(time.as_millis()).ok());
        match millis {
            Some(millis @ 100..=3_600_000) => Ok(Self::Interval(Duration::from_millis(millis))),
            _ => Err(ParseJetStreamValueError {
                problem: "the value is not a sync policy",
                remedy: "use `always`, or a duration from 100ms to 1h, such as 2m",
            }),
        }
    }
}

/// Formats the policy in the syntax of nats-server's `sync_interval`.
impl fmt::Display for JetStreamSyncPolicy {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self::Interval(interval) = self else { return formatter.write_str("always") };
        let millis = interval.as_millis();
        let units = [("h", 3_600_000), ("m", 60_000), ("s", 1000)];
        let (unit, unit_millis) = units
            .into_iter()
            .find(|(_, unit_millis)| millis.is_multiple_of(*unit_millis))
            .unwrap_or(("ms", 1));
        write!(formatter, "{}{unit}", millis / unit_millis)
    }
}

serde_as_text! { JetStreamSyncPolicy }

/// A limit for file or memory streams.
///
/// Units mean what they do in [nats-server's configuration](https://docs.nats.io/running-a-nats-service/configuration),
/// so that a value can be copied from there: `G` is a power of 1000, and `GB`, `Gi` and `GiB` are powers of 1024.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StoreSizeLimit {
    /// A fixed number of bytes, at least [`Self::MIN_BYTES`].
    Bytes(u64),
    /// A share of the file system or the memory, from 1 to 100.
    Percent(u8),
}

impl StoreSizeLimit {
    /// The smallest limit that both the oldest and the newest supported nats-server accept.
    pub const MIN_BYTES: u64 = 1 << 20;
    /// The limit for file streams if none is configured.
    pub const DEFAULT_FOR_FILES: Self = Self::Percent(75);

    /// Returns the limit in bytes, given the size of the file system or the memory in bytes. A percentage is rounded
    /// down to whole MiB.
    #[must_use]
    pub fn to_bytes(self, capacity: u64) -> u64 {
        match self {
            Self::Bytes(bytes) => bytes,
            Self::Percent(percent) => {
                // The server reads a limit as a signed number.
                let capacity_mib = capacity.min(i64::MAX.unsigned_abs()) >> 20;
                ((capacity_mib * u64::from(percent) / 100) << 20).max(Self::MIN_BYTES)
            }
        }
    }
}

impl FromStr for StoreSizeLimit {
    type Err = ParseJetStreamValueError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let limit = match text.strip_suffix('%') {
            Some(percent) => percent
                .trim_end()
                .parse()
                .ok()
                .filter(|percent| (1..=100).contains(percent))
                .map(Self::Percent),
            None => parse_size(text)
                .filter(|bytes| (Self::MIN_BYTES..=i64::MAX.unsigned_abs()).contains(bytes))
                .map(Self::Bytes),
        };
        limit.ok_or(ParseJetStreamValueError {
            problem: "the value is not a store limit",
            remedy: "use a whole size of at least 1MiB, such as 20GiB, or a percentage from 1% to 100%",
        })
    }
}

/// Parses a whole number with an optional unit into bytes.
pub(crate) fn parse_size(text: &str) -> Option<u64> {
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let number: u64 = number.parse().ok()?;
    let unit = unit.trim_start().to_ascii_uppercase();
    if unit.is_empty() {
        return Some(number);
    }
    let (suffix, power) =
        SIZE_UNITS.into_iter().find_map(|(prefix, power)| Some((unit.strip_prefix(prefix)?, power)))?;
    let base: u64 = match suffix {
        "" => 1000,
        "B" | "I" | "IB" => 1024,
        _ => return None,
    };
    number.checked_mul(base.pow(power))
}

impl fmt::Display for StoreSizeLimit {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes = match *self {
            Self::Percent(percent) => return write!(formatter, "{percent}%"),
            Self::Bytes(bytes) => bytes,
        };
        let mut units = SIZE_UNITS.into_iter().map(|(prefix, power)| (prefix, 1024_u64.pow(power)));
        match units.find(|(_, unit_bytes)| bytes.is_multiple_of(*unit_bytes)) {
            Some((prefix, unit_bytes)) => write!(formatter, "{}{prefix}iB", bytes / unit_bytes),
            None => write!(formatter, "{bytes}"),
        }
    }
}

serde_as_text! { StoreSizeLimit }

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn sync_policy_is_always_or_a_duration_in_range_and_is_printed_in_the_servers_syntax() {
        for (text, printed) in [("always", "always"), ("120s", "2m"), ("1m 30s", "90s"), ("100ms", "100ms")] {
            assert_eq!(text.parse::<JetStreamSyncPolicy>().unwrap().to_string(), printed);
        }
        for text in ["", "never", "120", "0s", "-2m", "99ms", "61m"] {
            assert!(text.parse::<JetStreamSyncPolicy>().is_err(), "{text}");
        }
    }

    #[test]
    fn store_limit_has_the_units_of_nats_server_or_is_a_percentage() {
        let disk = 10 << 30;
        for (text, bytes) in [
            ("2G", 2_000_000_000),
            ("2GB", 2 << 30),
            ("64 MiB", 64 << 20),
            ("1ti", 1 << 40),
            ("1048576", 1 << 20),
            ("80%", 8 << 30),
        ] {
            assert_eq!(text.parse::<StoreSizeLimit>().unwrap().to_bytes(disk), bytes, "{text}");
        }
        for text in ["", "80", "0%", "101%", "-1", "1.5GB", "2GBit", "GB", "9000000TiB", "99999999999TiB"] {
            assert!(text.parse::<StoreSizeLimit>().is_err(), "{text}");
        }
    }

    proptest! {
        #[test]
        fn jetstream_section_round_trips_through_json(
            millis in 100..=3_600_000_u64,
            bytes in StoreSizeLimit::MIN_BYTES..1 << 30,
            shift in 0..30_u32,
            percent in 1..=100_u8,
        ) {
            let section = JetStreamSection {
                sync: Some(JetStreamSyncPolicy::Interval(Duration::from_millis(millis))),
                max_file_store: Some(StoreSizeLimit::Bytes(bytes << shift)),
                max_memory_store: Some(StoreSizeLimit::Percent(percent)),
            };
            let json = serde_json::to_string(&section).unwrap();
            prop_assert_eq!(serde_json::from_str::<JetStreamSection>(&json).unwrap(), section);
        }
    }
}

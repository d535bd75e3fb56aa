//! The spelling of durations, sizes and other values in a spec.

use forest_basics::time::parse_duration;
use serde_json::Value;

use crate::nats::jetstream_config::parse_size;

/// The units of a duration in nanoseconds, the largest first.
pub(super) const DURATION_UNITS: [(&str, i64); 7] = [
    ("d", 86_400_000_000_000),
    ("h", 3_600_000_000_000),
    ("m", 60_000_000_000),
    ("s", 1_000_000_000),
    ("ms", 1_000_000),
    ("us", 1_000),
    ("ns", 1),
];

/// The units of a size in bytes, the largest first.
pub(super) const SIZE_UNITS: [(&str, i64); 4] =
    [("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)];

pub(super) fn parse_bytes(text: &str) -> Option<i64> {
    if text == "-1" { Some(0) } else { parse_size(text)?.try_into().ok() }
}

pub(super) fn parse_nanos(text: &str) -> Option<i64> {
    parse_duration(text).ok()?.as_nanos().try_into().ok()
}

/// Writes `number` in the largest of `units` that divides it, or as it is.
pub(super) fn format_in_units(number: i64, units: &[(&str, i64)]) -> Value {
    let unit = units.iter().find(|(_, size)| number % size == 0);
    unit.map_or(number.into(), |(name, size)| format!("{}{name}", number / size).into())
}

/// Formats a value on one line, much as it is written in a spec.
#[must_use]
pub fn format_value(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Array(items) => format!("[{}]", items.iter().map(format_value).collect::<Vec<_>>().join(", ")),
        Value::Object(entries) => {
            let entries = entries.iter().map(|(key, value)| format!("{key}: {}", format_value(value)));
            format!("{{{}}}", entries.collect::<Vec<_>>().join(", "))
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => value.to_string(),
    }
}

//! Formats timestamps for all files and reports (RFC 3339, UTC, whole seconds), and formats and parses durations.

use std::time::Duration;

use jiff::{SignedDuration, Timestamp, Unit};
use schemars::JsonSchema;

/// The schema of a string that holds a timestamp. Use it as `#[schemars(with = "Rfc3339Schema")]`.
#[derive(Debug, JsonSchema)]
#[schemars(rename = "Timestamp", description = "A time in RFC 3339 format, in UTC.")]
pub struct Rfc3339Schema(#[schemars(pattern("^[0-9]{4}-[0-9]{2}-[0-9]{2}T[0-9:.]+Z$"))] pub String);

/// Formats `time` as RFC 3339 in UTC with whole seconds, such as `2026-11-22T20:16:55Z`.
#[must_use]
pub fn rfc3339(time: Timestamp) -> String {
    round_to_seconds(time).to_string()
}

/// Formats `time` for file names, such as `20261122T201655Z`.
#[must_use]
pub fn format_compact(time: Timestamp) -> String {
    time.strftime("%Y%m%dT%H%M%SZ").to_string()
}

/// Formats a number of seconds for people, such as `3 h 20 min`.
#[must_use]
pub fn format_duration(seconds: u64) -> String {
    match seconds {
        0..60 => format!("{seconds} s"),
        60..3600 => format!("{} min", seconds / 60),
        3600..86_400 => format!("{} h {} min", seconds / 3600, seconds % 3600 / 60),
        _ => format!("{} d {} h", seconds / 86_400, seconds % 86_400 / 3600),
    }
}

/// The longest duration that is accepted, so that adding it to the current time cannot overflow.
const MAX_DURATION: Duration = Duration::from_hours(100 * 365 * 24);

/// The error of [`parse_duration`], which explains the syntax.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected a number of seconds, or a duration such as 500ms, 60s or 2m")]
pub struct InvalidDurationError;

/// Parses a command-line duration such as `60s`, `2m` or `500ms`. A bare number means seconds.
///
/// # Errors
/// Fails if the text is not a duration, is negative, or exceeds 100 years.
pub fn parse_duration(text: &str) -> Result<Duration, InvalidDurationError> {
    let with_unit = || Duration::try_from(text.parse::<SignedDuration>().ok()?).ok();
    let duration = text.parse().ok().map(Duration::from_secs).or_else(with_unit);
    duration.filter(|duration| *duration <= MAX_DURATION).ok_or(InvalidDurationError)
}

/// Rounds `time` to whole seconds, so that it is serialized as [`rfc3339`] formats it.
#[must_use]
pub fn round_to_seconds(time: Timestamp) -> Timestamp {
    time.round(Unit::Second).unwrap_or(time)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duration_parser_accepts_values_with_units_or_bare_whole_seconds() {
        for (text, milliseconds) in [("60", 60_000), ("60s", 60_000), ("2m", 120_000), ("1m 500ms", 60_500)] {
            assert_eq!(parse_duration(text), Ok(Duration::from_millis(milliseconds)), "{text}");
        }
        for invalid in ["", "-1", "-1s", "1.5", "soon", "60 x", "18446744073709551615"] {
            assert!(parse_duration(invalid).unwrap_err().to_string().contains("60s"), "{invalid}");
        }
    }

    #[test]
    fn timestamp_formats_as_rfc3339_and_in_compact_form() {
        let time: Timestamp = "2026-11-22T20:16:55.123456Z".parse().unwrap();
        assert_eq!(rfc3339(time), "2026-11-22T20:16:55Z");
        assert_eq!(format_compact(time), "20261122T201655Z");
    }
}

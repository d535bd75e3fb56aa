//! Formats timestamps for all files and reports (RFC 3339, UTC, whole seconds), formats and parses durations, and
//! computes the delays that double.

use std::time::Duration;

use jiff::{Span, SpanRelativeTo, Timestamp, Unit};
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

/// The longest duration, about 292 years. nats-server counts nanoseconds in a signed number of 64 bits.
const MAX_DURATION: Duration = Duration::from_nanos(i64::MAX.unsigned_abs());

/// The reason why a text is not a duration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidDurationError {
    /// It has another syntax, or is negative.
    #[error("expected a duration such as 500ms, 60s, 2m or 7d")]
    Syntax,
    /// nats-server could not store it.
    #[error("a duration can be at most 292 years")]
    TooLong,
}

/// Parses a duration such as `500ms`, `1h 30m`, `7d` or `1y`. As in the nats CLI, a month has 30 days and a year 365.
///
/// Only `0` needs no unit. In a file, any other bare number could be meant as days, or as the server's nanoseconds.
///
/// # Errors
/// Fails if the text is not a duration, is negative, or exceeds 292 years.
pub fn parse_duration(text: &str) -> Result<Duration, InvalidDurationError> {
    if text == "0" {
        return Ok(Duration::ZERO);
    }
    let span = text.parse::<Span>().ok().filter(|span| !span.is_negative());
    let span = span.ok_or(InvalidDurationError::Syntax)?;

    let days = 365 * i64::from(span.get_years()) + 30 * i64::from(span.get_months());
    let rest = span.years(0).months(0).to_duration(SpanRelativeTo::days_are_24_hours());
    let rest = rest.map_err(|_| InvalidDurationError::TooLong)?;
    limit_duration(Duration::from_hours(24 * days.unsigned_abs()) + rest.unsigned_abs())
}

/// Like [`parse_duration`], for the command line and for headers, where a bare number means seconds.
///
/// # Errors
/// Fails like [`parse_duration`].
pub fn parse_duration_or_seconds(text: &str) -> Result<Duration, InvalidDurationError> {
    match text.parse() {
        Ok(seconds) => limit_duration(Duration::from_secs(seconds)),
        Err(_) => parse_duration(text),
    }
}

fn limit_duration(duration: Duration) -> Result<Duration, InvalidDurationError> {
    if duration > MAX_DURATION {
        return Err(InvalidDurationError::TooLong);
    }
    Ok(duration)
}

/// Rounds `time` to whole seconds, so that it is serialized as [`rfc3339`] formats it.
#[must_use]
pub fn round_to_seconds(time: Timestamp) -> Timestamp {
    time.round(Unit::Second).unwrap_or(time)
}

/// Returns `initial`, doubled `doublings` times, or `max` if that is shorter.
///
/// This is for callers that count their failures themselves, and add their own jitter. A loop that only retries one
/// request uses `backon`, whose delays are an iterator and cannot be computed from a count.
#[must_use]
pub fn doubling_delay(initial: Duration, doublings: u32, max: Duration) -> Duration {
    initial.saturating_mul(2_u32.saturating_pow(doublings)).min(max)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duration_has_units_from_nanoseconds_to_years() {
        let days = |count: u64| Duration::from_hours(24 * count);
        for (text, expected) in [
            ("0", Duration::ZERO),
            ("123µs", Duration::from_micros(123)),
            ("1m 500ms", Duration::from_millis(60_500)),
            ("1.5h", Duration::from_mins(90)),
            ("8760h0m0s", days(365)),
            ("PT2M", Duration::from_mins(2)),
            ("2 days", days(2)),
            ("2w", days(14)),
            ("6mo", days(180)),
            ("1y 1d", days(366)),
        ] {
            assert_eq!(parse_duration(text), Ok(expected), "{text}");
            assert_eq!(parse_duration_or_seconds(text), Ok(expected), "{text}");
        }
    }

    #[test]
    fn bare_number_means_seconds_only_where_that_is_asked_for() {
        assert_eq!(parse_duration_or_seconds("60"), Ok(Duration::from_mins(1)));
        assert_eq!(parse_duration("60"), Err(InvalidDurationError::Syntax));
    }

    #[test]
    fn invalid_duration_is_told_from_one_that_is_too_long() {
        for text in ["", "-1", "-1s", "-1y", "1.5", "soon", "60 x"] {
            assert_eq!(parse_duration_or_seconds(text), Err(InvalidDurationError::Syntax), "{text}");
        }
        for text in ["293y", "18446744073709551615"] {
            assert_eq!(parse_duration_or_seconds(text), Err(InvalidDurationError::TooLong), "{text}");
        }
    }

    #[test]
    fn timestamp_formats_as_rfc3339_and_in_compact_form() {
        let time: Timestamp = "2026-11-22T20:16:55.123456Z".parse().unwrap();
        assert_eq!(rfc3339(time), "2026-11-22T20:16:55Z");
        assert_eq!(format_compact(time), "20261122T201655Z");
    }

    #[test]
    fn delay_doubles_up_to_its_limit_and_does_not_overflow() {
        let second = Duration::from_secs(1);
        let delays =
            [0, 1, 5, 6, u32::MAX].map(|doublings| doubling_delay(second, doublings, 60 * second).as_secs());
        assert_eq!(delays, [1, 2, 32, 60, 60]);
        assert_eq!(doubling_delay(Duration::MAX, 1, Duration::MAX), Duration::MAX);
    }
}

//! The time between two runs of a scheduled task.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use forest_basics::serde_as_text;
use forest_basics::yaml::{ConfigField, ConfigProblem};

use super::InvalidSpecValue;
use super::values::{DURATION_UNITS, format_in_units, format_value, parse_nanos};

/// A positive duration such as `6h`, or `never`. It is written in the largest unit that divides it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Interval {
    nanos: Option<i64>,
}

impl Interval {
    /// One day.
    pub const DAY: Self = Self { nanos: Some(24 * 60 * 60 * 1_000_000_000) };

    /// Returns the duration, or `None` for `never`.
    #[must_use]
    pub fn duration(self) -> Option<Duration> {
        self.nanos.map(|nanos| Duration::from_nanos(nanos.unsigned_abs()))
    }

    /// Checks that the interval, which is the value of `field`, is a duration from 1s to 365d.
    pub(super) fn check_range(self, field: &ConfigField<'_>) -> Result<(), ConfigProblem> {
        let range = Duration::from_secs(1)..=Duration::from_hours(365 * 24);
        match self.duration() {
            Some(duration) if range.contains(&duration) => Ok(()),
            _ => Err(field.problem("is out of range", field.remedy().unwrap_or_default())),
        }
    }
}

impl FromStr for Interval {
    type Err = InvalidSpecValue;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text == "never" {
            return Ok(Self { nanos: None });
        }
        match parse_nanos(text) {
            Some(nanos) if nanos > 0 => Ok(Self { nanos: Some(nanos) }),
            _ => Err(InvalidSpecValue("is not a valid interval")),
        }
    }
}

impl fmt::Display for Interval {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(nanos) = self.nanos else { return f.write_str("never") };
        f.write_str(&format_value(&format_in_units(nanos, &DURATION_UNITS)))
    }
}

serde_as_text! { Interval }

//! The `backup` section of the forest spec.

use std::ops::RangeInclusive;
use std::time::Duration;

use jiff::{Span, SpanRelativeTo};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{is_default, list, optional};
use crate::backup::BackupRecipient;
use crate::yaml::{ConfigField, ConfigProblem, KeyCheckedYamlMapping};

const DEFAULT_KEEP: usize = 14;
const KEEP_RANGE: RangeInclusive<usize> = 1..=1000;
const INTERVAL_RANGE: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_hours(365 * 24);

/// The schedule and the keys of a forest's backups.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub struct BackupSpec {
    /// Time between two backups to the share, such as `30m`, `6h` or `1d`. Default: no backups are scheduled.
    #[serde(default, skip_serializing_if = "is_default")]
    pub every: Option<String>,
    /// Number of scheduled backups to keep. Backups that you create yourself stay until you delete them. Default: 14.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 1, max = 1000))]
    pub keep: Option<usize>,
    /// Public keys from `age-keygen` that can read the backups and the forest's variables, in addition to its operator keys.
    #[serde(default, skip_serializing_if = "is_default")]
    pub recipients: Vec<String>,
}

/// The validated schedule of a forest's backups.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BackupSchedule {
    /// Time between the starts of two backups.
    pub every: Duration,
    /// Number of good scheduled backups to keep.
    pub keep: usize,
}

impl BackupSpec {
    /// Returns the schedule, or `None` if no backups are scheduled.
    #[must_use]
    pub fn schedule(&self) -> Option<BackupSchedule> {
        Some(BackupSchedule {
            every: parse_interval(self.every.as_ref()?)?,
            keep: self.keep.unwrap_or(DEFAULT_KEEP),
        })
    }

    pub(super) fn parse(table: &KeyCheckedYamlMapping<'_>) -> Result<Self, ConfigProblem> {
        let spec = Self {
            every: optional(table, "every", parse_every)?,
            keep: optional(table, "keep", parse_keep)?,
            recipients: list(table, "recipients", |field| {
                Ok(field.parse::<BackupRecipient>("use the public key that age-keygen prints")?.to_string())
            })?,
        };
        // Without an interval, the section would look like a schedule and do nothing.
        if spec.keep.is_some() || spec.recipients.is_empty() {
            table.require("every", "6h")?;
        }
        Ok(spec)
    }
}

fn parse_interval(text: &str) -> Option<Duration> {
    let duration = text.parse::<Span>().ok()?.to_duration(SpanRelativeTo::days_are_24_hours()).ok()?;
    Duration::try_from(duration).ok().filter(|duration| INTERVAL_RANGE.contains(duration))
}

fn parse_every(field: &ConfigField<'_>) -> Result<String, ConfigProblem> {
    let text = field.text()?;
    match parse_interval(text) {
        Some(_) => Ok(text.to_owned()),
        None => Err(field.problem("is not a valid interval", "use a duration from 1s to 365d, such as 6h")),
    }
}

fn parse_keep(field: &ConfigField<'_>) -> Result<usize, ConfigProblem> {
    let count = field.text()?.parse().ok().filter(|count| KEEP_RANGE.contains(count));
    count
        .ok_or_else(|| field.problem("is not a valid number of backups", "use a whole number from 1 to 1000"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::ForestSpec;

    #[test]
    fn backup_section_needs_an_interval_with_a_unit_and_keeps_at_least_one_backup() {
        let parse = |section: &str| ForestSpec::parse(&format!("name: grove\nbackup: {{ {section} }}\n"));
        let schedule = parse("every: 1d").unwrap().backup.unwrap().schedule();
        assert_eq!(schedule, Some(BackupSchedule { every: Duration::from_hours(24), keep: 14 }));
        for invalid in
            ["keep: 3", "every: 6", "every: 0s", "every: -1h", "every: 1h, keep: 0", "recipients: [me]"]
        {
            assert!(parse(invalid).is_err(), "{invalid}");
        }
    }
}

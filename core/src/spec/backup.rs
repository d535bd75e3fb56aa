//! The `backup` section of the forest spec.

use std::ops::RangeInclusive;
use std::time::Duration;

use jiff::{Span, SpanRelativeTo};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use url::Url;

use super::server::{parse_secret_reference, secret_name};
use super::{is_default, list, optional};
use crate::backup::{BackupRecipient, BucketUrl};
use crate::yaml::{ConfigField, ConfigProblem, KeyCheckedYamlMapping};

const BUCKET_KEYS: [&str; 5] = ["to", "endpoint", "region", "access_key_id", "secret_access_key"];
const DEFAULT_KEEP: usize = 14;
const KEEP_RANGE: RangeInclusive<usize> = 1..=1000;
const INTERVAL_RANGE: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_hours(365 * 24);

/// The schedule, the target and the keys of a forest's backups.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub struct BackupSpec {
    /// Time between two backups, such as `30m`, `6h` or `1d`. Default: no backups are scheduled.
    #[serde(default, skip_serializing_if = "is_default")]
    pub every: Option<String>,
    /// Number of scheduled backups to keep. Backups that you create yourself stay until you delete them. Default: 14.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 1, max = 1000))]
    pub keep: Option<usize>,
    /// Public keys from `age-keygen` that can read the backups and the forest's variables, in addition to its operator keys.
    #[serde(default, skip_serializing_if = "is_default")]
    pub recipients: Vec<String>,
    /// An S3-compatible bucket for the backups, as `s3://BUCKET/PREFIX`. Default: the share.
    #[serde(default, skip_serializing_if = "is_default")]
    pub to: Option<String>,
    /// The URL of the bucket's server, such as `https://nbg1.your-objectstorage.com`. Default: Amazon S3.
    #[serde(default, skip_serializing_if = "is_default")]
    pub endpoint: Option<String>,
    /// The region of the bucket. Default: `us-east-1`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub region: Option<String>,
    /// The variable with the id of the nodes' access key, as `"${NAME}"`. The key needs no permission to delete.
    #[serde(default, skip_serializing_if = "is_default")]
    pub access_key_id: Option<String>,
    /// The variable with the secret of that key, as `"${NAME}"`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub secret_access_key: Option<String>,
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

    /// Returns the names of the variables with the id and the secret of the access key, if backups go to a bucket.
    #[must_use]
    pub fn credential_variables(&self) -> Option<[&str; 2]> {
        Some([secret_name(self.access_key_id.as_ref()?)?, secret_name(self.secret_access_key.as_ref()?)?])
    }

    pub(super) fn parse(table: &KeyCheckedYamlMapping<'_>) -> Result<Self, ConfigProblem> {
        let spec = Self {
            every: optional(table, "every", parse_every)?,
            keep: optional(table, "keep", parse_keep)?,
            recipients: list(table, "recipients", |field| {
                Ok(field.parse::<BackupRecipient>("use the public key that age-keygen prints")?.to_string())
            })?,
            to: optional(table, "to", |field| {
                Ok(field.parse::<BucketUrl>("leave the key out to use the share")?.to_string())
            })?,
            endpoint: optional(table, "endpoint", parse_endpoint)?,
            region: optional(table, "region", parse_region)?,
            access_key_id: optional(table, "access_key_id", parse_secret_reference)?,
            secret_access_key: optional(table, "secret_access_key", parse_secret_reference)?,
        };
        if BUCKET_KEYS.iter().any(|key| table.get(key).is_some()) {
            table.require("to", "s3://BUCKET/PREFIX")?;
            table.require("access_key_id", "\"${BACKUP_KEY_ID}\"")?;
            table.require("secret_access_key", "\"${BACKUP_SECRET}\"")?;
        }
        // Without an interval, the section would look like a schedule and do nothing.
        if spec.keep.is_some() || (spec.recipients.is_empty() && spec.to.is_none()) {
            table.require("every", "6h")?;
        }
        Ok(spec)
    }
}

pub(super) fn parse_interval(text: &str) -> Option<Duration> {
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

fn parse_endpoint(field: &ConfigField<'_>) -> Result<String, ConfigProblem> {
    let is_plain = |url: &Url| {
        ["http", "https"].contains(&url.scheme()) && !url.authority().contains('@') && url.query().is_none()
    };
    let url = Url::parse(field.text()?).ok().filter(is_plain);
    url.map(|url| url.as_str().trim_end_matches('/').to_owned()).ok_or_else(|| {
        field.problem("is not a valid endpoint", "use https://HOST, without a login or the bucket")
    })
}

fn parse_region(field: &ConfigField<'_>) -> Result<String, ConfigProblem> {
    let text = field.text()?;
    match !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || c == '-') {
        true => Ok(text.to_owned()),
        false => Err(field.problem("is not a valid region", "use a name such as eu-central-1")),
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

    #[test]
    fn bucket_needs_a_plain_url_and_credentials_by_reference() {
        let valid = "name: grove\nbackup: { to: 's3://b/p/', endpoint: 'https://h', access_key_id: '${ID}', \
                     secret_access_key: '${SECRET}' }";
        let backup = ForestSpec::parse(valid).unwrap().backup.unwrap();
        assert_eq!(
            (backup.to.as_deref(), backup.credential_variables()),
            (Some("s3://b/p"), Some(["ID", "SECRET"]))
        );
        for (from, to) in [
            ("s3://b/p/", "./backups"),
            ("s3://b/p/", "s3://b/../p"),
            ("s3://b/p/", "s3://id:canary@b"),
            ("https://h", "h"),
            ("https://h", "https://id:canary@h"),
            ("${SECRET}", "canary"),
            ("to: 's3://b/p/',", ""),
            ("access_key_id: '${ID}',", ""),
        ] {
            let problem = ForestSpec::parse(&valid.replace(from, to)).unwrap_err();
            assert!(!format!("{problem:?}").contains("canary"), "{problem:?}");
        }
    }
}

//! The `backup` section of the forest spec.

use std::time::Duration;

use forest_basics::yaml::{ConfigField, ConfigProblem};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use url::Url;

use super::server::{check_secret_reference, secret_name};
use super::{Interval, is_default};
use crate::backup_location::BucketUrl;
use crate::keys::BackupRecipient;

const BUCKET_KEYS: [&str; 5] = ["to", "endpoint", "region", "access_key_id", "secret_access_key"];
const DEFAULT_KEEP: usize = 14;

/// The schedule, the target and the keys of a forest's backups.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub struct BackupSpec {
    /// Time between two backups, such as `30m`, `6h` or `1d`, or `never`. Default: `1d` for a forest that was planted on
    /// remote machines with a share that is not built in, and otherwise `never`.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(with = "Option<String>", example = &"6h")]
    #[schemars(extend("x-remedy" = "use a duration from 1s to 365d, such as 6h, or never"))]
    pub every: Option<Interval>,
    /// Number of scheduled backups to keep. Backups that you create yourself stay until you delete them.
    /// Default: 14, or 7 if `every` is left out.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 1, max = 1000))]
    pub keep: Option<usize>,
    /// Public keys from `age-keygen` that can read the backups and the forest's variables, in addition to its operator keys.
    #[serde(default, skip_serializing_if = "is_default")]
    pub recipients: Vec<String>,
    /// An S3-compatible bucket for the backups, as `s3://BUCKET/PREFIX`. Default: the share.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(example = &"s3://BUCKET/PREFIX")]
    pub to: Option<String>,
    /// The URL of the bucket's server, such as `https://nbg1.your-objectstorage.com`. Default: Amazon S3.
    #[serde(default, skip_serializing_if = "is_default")]
    pub endpoint: Option<String>,
    /// The region of the bucket. Default: `us-east-1`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub region: Option<String>,
    /// The variable with the id of the nodes' access key, as `"${NAME}"`. The key needs no permission to delete.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(example = &"${BACKUP_KEY_ID}")]
    pub access_key_id: Option<String>,
    /// The variable with the secret of that key, as `"${NAME}"`.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(example = &"${BACKUP_SECRET}")]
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
        Some(BackupSchedule { every: self.every?.duration()?, keep: self.keep.unwrap_or(DEFAULT_KEEP) })
    }

    /// Returns the names of the variables with the id and the secret of the access key, if backups go to a bucket.
    #[must_use]
    pub fn credential_variables(&self) -> Option<[&str; 2]> {
        Some([secret_name(self.access_key_id.as_ref()?)?, secret_name(self.secret_access_key.as_ref()?)?])
    }

    pub(super) fn validate_and_normalize(&mut self, section: &ConfigField<'_>) -> Result<(), ConfigProblem> {
        if let Some(every) = self.every.filter(|every| every.duration().is_some()) {
            every.check_range(&section.at("every"))?;
        }

        // These two stay text, so that an agent that does not know a later kind of key or URL fails only its backups.
        self.recipients = section.check("recipients", |field| {
            Ok(field.parse::<BackupRecipient>("use the public key that age-keygen prints")?.to_string())
        })?;
        if BUCKET_KEYS.iter().any(|key| section.get(key).is_some()) {
            let url: BucketUrl = section.require("to")?.parse("leave the key out to use the share")?;
            self.to = Some(url.to_string());
            self.endpoint = section.get("endpoint").as_ref().map(parse_endpoint).transpose()?;
            if self
                .region
                .as_ref()
                .is_some_and(|name| !name.chars().all(|c| c.is_ascii_alphanumeric() || c == '-'))
            {
                let remedy = "use a name such as eu-central-1";
                return Err(section.problem_at("region", "is not a valid region", remedy));
            }
            check_secret_reference(&section.require("access_key_id")?)?;
            check_secret_reference(&section.require("secret_access_key")?)?;
        }

        // Without an interval, the section would look like a schedule and do nothing.
        if self.keep.is_some() || (self.recipients.is_empty() && self.to.is_none()) {
            section.require("every")?;
        }
        Ok(())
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::ForestSpec;

    #[test]
    fn backup_section_needs_an_interval_with_a_unit_and_keeps_at_least_one_backup() {
        let parse = |section: &str| ForestSpec::parse(&format!("name: grove\nbackup: {{ {section} }}\n"));
        let schedule = parse("every: 1d").unwrap().backup.unwrap().schedule();
        assert_eq!(schedule, Some(BackupSchedule { every: Duration::from_hours(24), keep: 14 }));
        assert_eq!(parse("every: never").unwrap().backup_schedule(), None);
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

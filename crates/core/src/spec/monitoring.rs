//! The `notify`, `verify` and `metrics` sections of the forest spec.

use std::collections::BTreeMap;
use std::time::Duration;

use forest_basics::secret::Secret;
use forest_basics::yaml::{ConfigField, ConfigProblem};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use url::Url;

use super::server::{check_secret_reference, secret_name};
use super::{ForestSpec, Interval, is_default};

const DEFAULT_VERIFY_INTERVAL: Duration = Duration::from_hours(7 * 24);
/// Enough for 1,000 streams and 5,000 consumers on one node.
const DEFAULT_MAX_SERIES: usize = 60_000;

/// The URLs at which the nodes report problems.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub struct NotifySpec {
    /// A Slack-compatible webhook or Telegram's `sendMessage` with a `chat_id`, or the variable with its URL as `"${NAME}"`.
    /// It gets one POST when a problem starts, and one when it ends.
    #[serde(default, skip_serializing_if = "is_default")]
    pub url: Option<String>,
    /// A URL, or its variable as `"${NAME}"`, that gets a GET every minute while the forest has a quorum, and
    /// NimsForest is operational if that is the engine.
    #[serde(default, skip_serializing_if = "is_default")]
    pub heartbeat_url: Option<String>,
}

/// The values of [`NotifySpec`], with its variables resolved.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NotifyUrls {
    /// The value of `notify.url`.
    pub webhook: Option<Secret>,
    /// The value of `notify.heartbeat_url`.
    pub heartbeat: Option<Secret>,
}

impl NotifySpec {
    /// Returns the names of the variables that hold a URL.
    pub fn variables(&self) -> impl Iterator<Item = &str> {
        self.url.iter().chain(&self.heartbeat_url).filter_map(|text| secret_name(text))
    }

    /// Returns the URLs with the values of their `variables`, or `None` if that leaves no URL.
    pub(crate) fn resolve(&self, variables: &BTreeMap<String, Secret>) -> Option<NotifyUrls> {
        let resolve = |text: &str| match secret_name(text) {
            Some(name) => variables.get(name).cloned(),
            None => Some(text.into()),
        };
        let urls = NotifyUrls {
            webhook: self.url.as_deref().and_then(resolve),
            heartbeat: self.heartbeat_url.as_deref().and_then(resolve),
        };
        if is_default(&urls) { None } else { Some(urls) }
    }

    /// Returns the scheme, host and port of `url`, which are not secret, or `None` unless it is an HTTP or HTTPS URL.
    #[must_use]
    pub fn origin_of(url: &str) -> Option<String> {
        let url = Url::parse(url).ok().filter(|url| ["http", "https"].contains(&url.scheme()))?;
        Some(url.origin().ascii_serialization())
    }
}

/// The schedule on which a node compares the replicas of all streams.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub struct VerifySpec {
    /// Time between two comparisons, such as `1d`, or `never`. Default: `7d`.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(with = "Option<String>", extend("x-remedy" = "use a duration from 1s to 365d, or `never`"))]
    pub every: Option<Interval>,
}

impl VerifySpec {
    /// Returns the time between two comparisons, or `None` if none is scheduled.
    #[must_use]
    pub fn interval(&self) -> Option<Duration> {
        match self.every {
            Some(every) => every.duration(),
            None => Some(DEFAULT_VERIFY_INTERVAL),
        }
    }
}

/// The metrics that each node serves to Prometheus.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub struct MetricsSpec {
    /// Maximum number of stream and consumer series in the scrape of one node. Streams come first. Default: 60000.
    #[serde(default, skip_serializing_if = "is_default")]
    pub max_series: Option<usize>,
}

impl MetricsSpec {
    /// Returns `max_series`, or its default.
    #[must_use]
    pub fn series_limit(&self) -> usize {
        self.max_series.unwrap_or(DEFAULT_MAX_SERIES)
    }
}

pub(super) fn validate(spec: &ForestSpec, root: &ConfigField<'_>) -> Result<(), ConfigProblem> {
    for (_, url) in root.at("notify").pairs()? {
        if url.text()?.contains("${") {
            check_secret_reference(&url)?;
        } else if NotifySpec::origin_of(url.text()?).is_none() {
            return Err(
                url.problem("is not a valid URL", "use https://HOST/PATH, or a variable as \"${NAME}\"")
            );
        }
    }

    if let Some(every) = spec.verify.every
        && every.duration().is_some()
    {
        every.check_range(&root.at("verify.every"))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<ForestSpec, ConfigProblem> {
        ForestSpec::parse(&format!("name: grove\n{line}\n"))
    }

    #[test]
    fn verification_is_weekly_unless_the_spec_says_otherwise() {
        let interval = |line| parse(line).unwrap().verify.interval();
        assert_eq!(interval(""), Some(Duration::from_hours(168)));
        assert_eq!(interval("verify: { every: 1d }"), Some(Duration::from_hours(24)));
        assert_eq!(interval("verify: { every: never }"), None);
        assert!(parse("verify: { every: weekly }").is_err());
    }

    #[test]
    fn invalid_notification_url_is_refused_without_being_quoted() {
        for url in ["example.org/canary", "ftp://example.org/canary", "https://example.org/canary/${TOKEN}"] {
            let problem = parse(&format!("notify: {{ url: '{url}' }}")).unwrap_err();
            assert!(!format!("{problem:?}").contains("canary"), "{problem:?}");
        }
    }
}

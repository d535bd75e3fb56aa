//! Log lines with their source and timestamp, and helpers for filtering them.

use std::collections::BTreeMap;
use std::time::Duration;

use forest_basics::id::NodeId;
use forest_basics::time::{Rfc3339Schema, parse_duration_or_seconds, rfc3339};
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use schemars::JsonSchema;
use serde::{Serialize, Serializer};

use crate::error::CliError;

/// Maximum age of the secrets with which raw logs are redacted. A provider pauses for longer between two reads of such
/// logs, so the secrets are always read after the line that might contain them.
pub(crate) const MAX_SECRETS_AGE: Duration = Duration::from_millis(100);

/// One line of a node's logs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
pub struct LogLine {
    /// The node that wrote the log line.
    #[serde(rename = "node_id")]
    pub node: NodeId,
    /// The process that wrote the log line: `agent`, `engine` or another child of the agent.
    pub source: String,
    /// The timestamp of this log line, or of the last earlier line that had one.
    #[serde(serialize_with = "serialize_whole_seconds")]
    #[schemars(with = "Option<Rfc3339Schema>")]
    pub time: Option<Timestamp>,
    /// The text of the log line.
    #[serde(rename = "line")]
    pub text: String,
}

fn serialize_whole_seconds<S: Serializer>(
    time: &Option<Timestamp>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    time.map(rfc3339).serialize(serializer)
}

/// Keeps the newest `limit` log lines of each node, in their original order. `None` keeps all lines.
pub(crate) fn keep_newest(mut lines: Vec<LogLine>, limit: Option<usize>) -> Vec<LogLine> {
    let Some(limit) = limit else { return lines };
    let mut counts = BTreeMap::<NodeId, usize>::new();
    lines.reverse();
    lines.retain(|line| {
        let count = counts.entry(line.node.clone()).or_default();
        *count += 1;
        *count <= limit
    });
    lines.reverse();
    lines
}

/// Parses the timestamp of a log line. The agent writes RFC 3339. NimsForest writes `2026/11/22 20:16:55`, and nats-server
/// `[pid] 2026/11/22 20:16:55.123456`, both in the local time zone.
pub(crate) fn parse_timestamp(line: &str) -> Option<Timestamp> {
    let mut fields = line.split_ascii_whitespace();
    let mut date = fields.next()?;
    if date.starts_with('[') {
        date = fields.next()?;
    }
    if !date.contains('/') {
        return date.parse().ok();
    }
    let text = format!("{}T{}", date.replace('/', "-"), fields.next()?);
    let local: DateTime = text.parse().ok()?;
    local.to_zoned_datetime(TimeZone::system()).ok().map(|zoned| zoned.timestamp())
}

/// Parses the value of `--since`: a timestamp, or a duration before `now`.
pub fn parse_since(text: &str, now: Timestamp) -> Result<Timestamp, CliError> {
    if let Ok(time) = text.parse() {
        return Ok(time);
    }
    let invalid = || {
        CliError::usage(format!(
            "invalid --since value `{}`: expected a timestamp such as 2026-11-22T20:16:55Z or a duration \
             such as 10m",
            text.escape_default()
        ))
    };
    let duration = parse_duration_or_seconds(text.trim_end_matches(" ago")).map_err(|_| invalid())?;
    now.checked_sub(duration).map_err(|_| invalid())
}

/// The selection of log lines to show.
#[derive(Debug, Clone, Default)]
pub(crate) struct LogQuery {
    /// The time of the oldest log line to include.
    pub(crate) from: Option<Timestamp>,
    /// Whether to keep streaming new log lines.
    pub(crate) follow: bool,
    /// Number of newest log lines to show per node. `None` selects the provider's default.
    pub(crate) tail: Option<usize>,
    /// Whether only errors and warnings are included.
    pub(crate) only_errors: bool,
    /// The text that a line must contain, in any case.
    pub(crate) text: Option<String>,
}

impl LogQuery {
    /// Returns whether lines are selected by their content. The whole log is then searched, and `tail` counts the matches.
    pub(super) fn is_search(&self) -> bool {
        self.only_errors || self.text.is_some()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn timestamps_of_agent_nats_server_and_nimsforest_log_lines_are_parsed() {
        let expected = "2026-11-22T20:16:55.123456Z".parse().ok();
        assert_eq!(parse_timestamp("2026-11-22T20:16:55.123456Z  INFO started"), expected);
        let local = "2026-11-22T20:16:55.123456"
            .parse::<DateTime>()
            .unwrap()
            .to_zoned_datetime(TimeZone::system())
            .unwrap();
        assert_eq!(
            parse_timestamp("[12] 2026/11/22 20:16:55.123456 [INF] Starting"),
            Some(local.timestamp())
        );
        let whole_seconds = parse_timestamp("2026/11/22 20:16:55 [Tree:shop] Processing");
        assert_eq!(whole_seconds.map(Timestamp::as_second), Some(local.timestamp().as_second()));
        assert_eq!(parse_timestamp("  at 3:1"), None);
        assert_eq!(parse_timestamp("[INF] x y"), None);
    }

    #[test]
    fn logs_since_flag_accepts_a_timestamp_or_a_duration() {
        let now: Timestamp = "2026-11-22T20:00:00Z".parse().unwrap();
        assert_eq!(parse_since("10m", now), Ok("2026-11-22T19:50:00Z".parse().unwrap()));
        assert_eq!(parse_since("2026-11-22T19:50:00Z", now), parse_since("10m", now));
        assert_eq!(parse_since("2d", now), Ok("2026-11-20T20:00:00Z".parse().unwrap()));
        assert_eq!(parse_since("10 minutes ago", now), parse_since("600", now));
        assert!(parse_since("yesterday", now).unwrap_err().message.contains("yesterday"));
    }

    #[test]
    fn logs_tail_flag_keeps_the_newest_lines_of_each_node() {
        let line = |node: &str, text: &str| LogLine {
            node: node.parse().unwrap(),
            source: "agent".to_owned(),
            time: None,
            text: text.to_owned(),
        };
        let all = [line("a", "1"), line("b", "2"), line("a", "3"), line("a", "4")];
        let texts =
            |limit| keep_newest(all.to_vec(), limit).into_iter().map(|line| line.text).collect::<String>();
        assert_eq!(
            (texts(None), texts(Some(2)), texts(Some(0))),
            ("1234".into(), "234".into(), String::new())
        );
    }

    proptest! {
        #[test]
        fn log_timestamp_parser_never_panics_on_arbitrary_lines(line in "\\PC*[\\x00-\\x1f]{0,3}\\PC*") {
            let _ = parse_timestamp(&line);
        }
    }
}

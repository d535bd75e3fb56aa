//! Log lines with their source and timestamp, and helpers for filtering them. Commands get log lines only from
//! [`stream_redacted_logs`], so that no provider can show a secret.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use forest_core::id::{ForestId, NodeId};
use forest_core::reason::Reason;
use forest_core::redact::Redactor;
use forest_core::time::{Rfc3339Schema, rfc3339};
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use schemars::JsonSchema;
use serde::{Serialize, Serializer};

use super::discovery::ForestWithNodeAddresses;
use super::provider::{LogQuery, NodeAccess};
use crate::error::CliError;
use crate::registry_client::RegistryClient;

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

/// Returns a redactor for all passwords, keys and variables of a forest.
///
/// # Errors
/// Fails if the forest has secrets and they cannot be read.
pub(crate) fn read_redactor(
    registry_client: &RegistryClient,
    forest: &ForestId,
) -> Result<Redactor, CliError> {
    let redactor = Redactor::default();
    add_current_secrets(&redactor, registry_client, forest)?;
    Ok(redactor)
}

fn add_current_secrets(
    redactor: &Redactor,
    registry_client: &RegistryClient,
    forest: &ForestId,
) -> Result<(), CliError> {
    match (registry_client.read_signed(forest), registry_client.read_secrets(forest)) {
        (Ok(document), _) => redactor.add_secrets(&document.secret_values()),
        (Err(err), _) if err.reason != Reason::DocumentMissing => return Err(err),
        (Err(err), Ok(record)) if record.is_signed_forest() => return Err(err),
        // A forest that was set up by hand without a key has its credentials in the cluster record.
        (Err(_), Ok(record)) => redactor.add_secrets(&record.secret_values()),
        // The forest was never bootstrapped, so there are no secrets to redact.
        (Err(_), Err(err)) if err.reason == Reason::SecretsMissing => {}
        (Err(_), Err(err)) => return Err(err),
    }
    Ok(())
}

/// Passes the redacted log lines of `nodes` to `on_line`, until it returns `false`. If the forest's secrets cannot
/// be read, it calls `on_warning` once and continues, because the logs are needed to repair that.
///
/// # Errors
/// Returns the provider's or the callback's error.
pub(crate) async fn stream_redacted_logs<P: NodeAccess>(
    forest: &ForestWithNodeAddresses<'_, P>,
    nodes: Vec<NodeId>,
    query: LogQuery,
    on_line: &mut dyn FnMut(LogLine) -> Result<bool, CliError>,
    on_warning: &dyn Fn(&str),
) -> Result<(), CliError> {
    let redactor = Redactor::default();
    let mut has_warned = false;
    let mut read_secrets = || {
        if let Err(err) = add_current_secrets(&redactor, forest.provider.registry_client(), &forest.record.id)
            && !std::mem::replace(&mut has_warned, true)
        {
            on_warning(&format!(
                "warning: the logs may show the forest's secrets, which could not be read: {}",
                err.message
            ));
        }
        Instant::now()
    };
    let mut read_at = (!P::HAS_RAW_LOGS).then(&mut read_secrets);
    let mut on_raw_line = |line: LogLine| {
        if P::HAS_RAW_LOGS && read_at.is_none_or(|read_at| read_at.elapsed() >= MAX_SECRETS_AGE) {
            read_at = Some(read_secrets());
        }
        let text = redactor.redact(line.text.as_bytes()).unwrap_or(line.text);
        on_line(LogLine { text, ..line })
    };
    forest.provider.stream_logs(forest, nodes, query, &mut on_raw_line).await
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

/// Parses the timestamp of a log line. The agent writes RFC 3339, and nats-server writes `[pid] 2026/11/22
/// 20:16:55.123456` in the local time zone.
pub(crate) fn parse_timestamp(line: &str) -> Option<Timestamp> {
    let mut fields = line.split_ascii_whitespace();
    let first = fields.next()?;
    if !first.starts_with('[') {
        return first.parse().ok();
    }
    let text = format!("{}T{}", fields.next()?.replace('/', "-"), fields.next()?);
    let local: DateTime = text.parse().ok()?;
    local.to_zoned(TimeZone::system()).ok().map(|zoned| zoned.timestamp())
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
    let duration: SignedDuration = text.parse().map_err(|_| invalid())?;
    now.checked_sub(duration).map_err(|_| invalid())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn timestamps_of_agent_and_nats_server_log_lines_are_parsed() {
        let expected = "2026-11-22T20:16:55.123456Z".parse().ok();
        assert_eq!(parse_timestamp("2026-11-22T20:16:55.123456Z  INFO started"), expected);
        let local =
            "2026-11-22T20:16:55.123456".parse::<DateTime>().unwrap().to_zoned(TimeZone::system()).unwrap();
        assert_eq!(
            parse_timestamp("[12] 2026/11/22 20:16:55.123456 [INF] Starting"),
            Some(local.timestamp())
        );
        assert_eq!(parse_timestamp("  at 3:1"), None);
        assert_eq!(parse_timestamp("[INF] x y"), None);
    }

    #[test]
    fn logs_since_flag_accepts_a_timestamp_or_a_duration() {
        let now: Timestamp = "2026-11-22T20:00:00Z".parse().unwrap();
        assert_eq!(parse_since("10m", now), Ok("2026-11-22T19:50:00Z".parse().unwrap()));
        assert_eq!(parse_since("2026-11-22T19:50:00Z", now), parse_since("10m", now));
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

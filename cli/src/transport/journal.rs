//! Reads the systemd journals of a forest's nodes concurrently over SSH.

use std::collections::VecDeque;
use std::io;
use std::ops::ControlFlow;
use std::process::Stdio;

use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use jiff::Timestamp;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};
use tokio::process::Command;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::error::CliError;
use crate::sanitize;
use crate::transport::logs::{LogLine, LogQuery};
use crate::transport::ssh::{CONNECTION_FAILED_STATUS, connection_lost_error};

/// Default number of log lines shown per node without `--since`.
const DEFAULT_TAIL_LINES: usize = 1000;
/// Maximum number of bytes of ssh's stderr to report.
const MAX_STDERR_BYTES: u64 = 2000;

/// Passes the nodes' journal lines to the callback until it returns `Break`. Each node comes with its SSH destination and
/// the command that prints its journal. A failed login is reported after the journals of the other nodes.
pub(crate) async fn stream_journals(
    commands: impl Iterator<Item = (NodeId, Result<(String, Command), CliError>)>,
    query: &LogQuery,
    on_line: &mut dyn FnMut(LogLine) -> Result<ControlFlow<()>, CliError>,
) -> Result<(), CliError> {
    let (sender, mut lines) = mpsc::channel(256);
    let mut failures = Vec::new();
    // Dropping the set on an early return aborts all readers.
    let mut readers = JoinSet::new();
    for (node, command) in commands {
        match command {
            Ok((destination, command)) => {
                let reader =
                    stream_node_journal(command, node.clone(), destination, query.clone(), sender.clone());
                readers.spawn(async move { reader.await.err().map(|cause| format!("{node}: {cause}")) });
            }
            Err(error) if error.reason == Reason::SshFailed => {
                failures.push(format!("{node}: {}", error.message));
            }
            Err(error) => return Err(error),
        }
    }

    // The channel closes only when every sender is gone, including this one.
    drop(sender);
    while let Some(line) = lines.recv().await {
        if on_line(line)?.is_break() {
            return Ok(());
        }
    }

    failures.extend(readers.join_all().await.into_iter().flatten());
    if failures.is_empty() {
        return Ok(());
    }
    let next =
        "if that machine may be down, run `morpheus doctor FOREST`; otherwise fix the error that ssh reports";
    Err(CliError::new(Reason::SshFailed, failures.join("; ")).or_next(next))
}

/// Returns the `journalctl` command line. The agent's journal also contains the output of its child processes.
pub(super) fn journalctl_args(query: &LogQuery) -> Vec<String> {
    // With JSON output, journalctl does not say that the machine has no journal, so another call comes first.
    let script = r#"journalctl --lines=0 --no-pager >/dev/null; exec journalctl "$@""#;
    let fixed = ["sh", "-c", script, "sh", "--unit=forest-agent", "--output=json", "--no-pager"];
    let mut args = Vec::from(fixed.map(str::to_owned));
    if query.follow {
        args.push("--follow".to_owned());
    }
    if let Some(from) = query.from {
        args.push(format!("--since=@{}", from.as_second()));
    }
    if query.only_errors {
        args.push("--priority=warning".to_owned());
    }
    if let Some(text) = &query.text {
        args.push(format!("--grep={}", literal_pattern(text)));
        args.push("--case-sensitive=false".to_owned());
    }
    // With both `--grep` and `--lines`, journalctl searches only the last lines or prints the matches in reverse,
    // depending on its version.
    if query.text.is_some() && (!query.follow || query.tail.is_none()) {
        args.push("--no-tail".to_owned());
    } else if let Some(tail) = tail(query) {
        args.push(format!("--lines={tail}"));
    }
    args
}

/// Returns the number of past lines to show, or `None` for all.
fn tail(query: &LogQuery) -> Option<usize> {
    match query.tail {
        None if query.from.is_none() => Some(DEFAULT_TAIL_LINES),
        tail => tail,
    }
}

/// Returns the number of lines to keep at the end of a search for a text, unless it has no end or no limit.
fn tail_of_matches(query: &LogQuery) -> Option<usize> {
    tail(query).filter(|_| query.text.is_some() && !query.follow)
}

/// Returns the regular expression that matches only `text`.
fn literal_pattern(text: &str) -> String {
    let mut pattern = String::new();
    for character in text.chars() {
        if character.is_ascii_punctuation() {
            pattern.push('\\');
        }
        pattern.push(character);
    }
    pattern
}

/// Parses a line of `journalctl --output=json`.
fn parse_entry(node: NodeId, text: &str) -> Option<LogLine> {
    let value: Value = serde_json::from_str(text).ok()?;
    let micros = value.get("__REALTIME_TIMESTAMP").and_then(Value::as_str).and_then(|text| text.parse().ok());
    let time = micros.and_then(|micros| Timestamp::from_microsecond(micros).ok());
    // A message that is not valid UTF-8 is encoded as an array of bytes.
    let message = match value.get("MESSAGE")? {
        Value::String(text) => text.clone(),
        Value::Array(bytes) => {
            let bytes: Vec<u8> = bytes.iter().filter_map(|byte| byte.as_u64()?.try_into().ok()).collect();
            String::from_utf8_lossy(&bytes).into_owned()
        }
        _ => return None,
    };
    // A child's lines have an identifier such as `forest-engine`. Those of systemd are about the agent.
    let source = value["SYSLOG_IDENTIFIER"].as_str().and_then(|name| name.strip_prefix("forest-"));
    Some(LogLine { node, source: sanitize::line(source.unwrap_or("agent")), time, text: message })
}

async fn stream_node_journal(
    mut command: Command,
    node: NodeId,
    destination: String,
    query: LogQuery,
    sender: mpsc::Sender<LogLine>,
) -> io::Result<()> {
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let (Some(stdout), Some(stderr)) = (child.stdout.take(), child.stderr.take()) else {
        return Err(io::Error::other("failed to capture the output of ssh"));
    };

    let mut stderr_text = String::new();
    let read_stderr = async {
        // Stderr only adds detail to the error, so a read failure is ignored.
        let _ = stderr.take(MAX_STDERR_BYTES).read_to_string(&mut stderr_text).await;
    };
    let mut lines = BufReader::new(stdout).split(b'\n');
    let mut has_logged_in = false;
    let read_stdout = async {
        let limit = tail_of_matches(&query);
        let mut last_matches = VecDeque::new();
        while let Ok(Some(line)) = lines.next_segment().await {
            has_logged_in = true;
            let Some(line) = parse_entry(node.clone(), &String::from_utf8_lossy(&line)) else { continue };
            if let Some(limit) = limit {
                last_matches.push_back(line);
                if last_matches.len() > limit {
                    last_matches.pop_front();
                }
            } else if sender.send(line).await.is_err() {
                return;
            }
        }
        for line in last_matches {
            // The receiver is gone only if the operator has stopped reading.
            let _ = sender.send(line).await;
        }
    };
    futures::join!(read_stdout, read_stderr);

    let status = child.wait().await?;
    if has_logged_in && status.code() == Some(CONNECTION_FAILED_STATUS) {
        return Err(io::Error::other(connection_lost_error(&destination).message));
    }
    // journalctl succeeds without a journal, which would pass for a log without errors.
    if stderr_text.contains("No journal files were") {
        return Err(io::Error::other("it has no readable journal; check `Storage=` in its journald.conf"));
    }
    // Like grep, journalctl fails without a message if nothing matches.
    let has_no_match = query.text.is_some() && status.code() == Some(1) && stderr_text.trim().is_empty();
    if !status.success() && !has_no_match {
        let cause = sanitize::line(stderr_text.trim());
        return Err(io::Error::other(format!("ssh {destination} failed with {status}: {cause}")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_since_and_tail_options_are_translated_to_journalctl_arguments() {
        let remote_args = |from: Option<Timestamp>, tail| {
            journalctl_args(&LogQuery { from, tail, ..LogQuery::default() }).join(" ")
        };
        assert!(remote_args(None, None).ends_with("--no-pager --lines=1000"));
        assert!(remote_args(Some(Timestamp::UNIX_EPOCH), None).ends_with("--no-pager --since=@0"));
        assert!(
            remote_args(Some(Timestamp::UNIX_EPOCH), Some(5)).ends_with("--no-pager --since=@0 --lines=5")
        );
    }

    #[test]
    fn search_covers_the_whole_journal_and_takes_its_text_literally() {
        let errors = LogQuery { only_errors: true, tail: Some(5), ..LogQuery::default() };
        assert!(journalctl_args(&errors).join(" ").ends_with("--priority=warning --lines=5"));

        let text = LogQuery { text: Some("[Tree:a] ä".to_owned()), tail: Some(5), ..LogQuery::default() };
        let args = journalctl_args(&text).join(" ");
        assert!(args.ends_with(r"--grep=\[Tree\:a\] ä --case-sensitive=false --no-tail"), "{args}");
    }

    #[tokio::test]
    async fn search_keeps_the_last_matches_and_may_find_none() {
        let query = LogQuery { text: Some("a".to_owned()), tail: Some(2), ..LogQuery::default() };
        for (script, expected) in [
            (r#"printf '{"MESSAGE":"a%s"}\n' 1 2 3"#, Some("a2a3")),
            ("exit 1", Some("")),
            ("echo unreadable >&2; exit 1", None),
            ("echo No journal files were found. >&2", None),
        ] {
            let mut command = Command::new("sh");
            command.args(["-c", script]);
            let commands = [("n1".parse().unwrap(), Ok(("host".to_owned(), command)))];
            let mut printed = String::new();
            let mut on_line = |line: LogLine| {
                printed += &line.text;
                Ok(ControlFlow::Continue(()))
            };

            let result = stream_journals(commands.into_iter(), &query, &mut on_line).await;

            assert_eq!(result.ok().map(|()| printed.as_str()), expected, "{script}");
        }
    }

    #[test]
    fn systemd_journal_json_lines_are_parsed_into_source_timestamp_and_message() {
        let parse_entry = |text| parse_entry("n1".parse().unwrap(), text);
        let line =
            r#"{"__REALTIME_TIMESTAMP":"1795377600000000","MESSAGE":"step share: mounted","_PID":"7"}"#;
        let LogLine { source, time, text, .. } = parse_entry(line).unwrap();
        assert_eq!(source, "agent");
        assert_eq!(
            parse_entry(r#"{"MESSAGE":"","SYSLOG_IDENTIFIER":"forest-engine"}"#).unwrap().source,
            "engine"
        );
        assert_eq!((time, text.as_str()), ("2026-11-22T20:00:00Z".parse().ok(), "step share: mounted"));
        assert_eq!(parse_entry(r#"{"MESSAGE":[104,255]}"#).unwrap().text, "h\u{fffd}");
        assert_eq!((parse_entry("-- No entries --"), parse_entry("{}")), (None, None));
    }
}

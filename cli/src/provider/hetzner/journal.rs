//! Reads the systemd journals of a forest's nodes concurrently over SSH.

use std::net::IpAddr;
use std::process::Stdio;

use forest_core::id::NodeId;
use forest_core::reason::Reason;
use jiff::Timestamp;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};
use tokio::process::Command;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::failure::Failure;
use crate::forest::logs::Line;
use crate::forest::provider::Span;
use crate::plain;

/// Default number of lines per node without `--since`.
const LINES: &str = "1000";
/// Maximum number of bytes of ssh's stderr to report.
const COMPLAINT: u64 = 2000;

/// A line of a node's journal, or the exit result of its ssh process.
enum Heard {
    Line(NodeId, String),
    End(NodeId, Result<(), String>),
}

/// Passes the nodes' journal lines to the callback until it returns `false`. `command` returns a node's address and a
/// command that runs the given arguments there.
pub(crate) async fn read(
    command: impl Fn(&NodeId, &[&str]) -> Result<(IpAddr, Command), Failure>,
    nodes: Vec<NodeId>,
    span: Span,
    tell: &mut dyn FnMut(Line) -> Result<bool, Failure>,
) -> Result<(), Failure> {
    let words = journalctl(span);
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    let (hear, mut heard) = mpsc::channel(256);
    // Dropping the set on an early return aborts all readers.
    let mut following = JoinSet::new();
    for node in nodes {
        let (ip, command) = command(&node, &words)?;
        following.spawn(follow(command, node, ip, hear.clone()));
    }
    drop(hear);
    let mut failures = Vec::new();
    while let Some(heard) = heard.recv().await {
        match heard {
            Heard::Line(node, text) => {
                let Some((time, text)) = entry(&text) else { continue };
                if !tell(Line { node, source: "agent".to_owned(), time, text })? {
                    return Ok(());
                }
            }
            Heard::End(_, Ok(())) => {}
            Heard::End(node, Err(why)) => failures.push(format!("{node}: {why}")),
        }
    }
    if failures.is_empty() {
        return Ok(());
    }
    let message = format!("{}; {}", failures.join("; "), Reason::SshFailed.remedy());
    Err(Failure::new(Reason::SshFailed, message))
}

/// Returns the `journalctl` command line. The agent's journal also contains the output of its child processes.
fn journalctl(span: Span) -> Vec<String> {
    let since = span.from.map(|from| format!("--since=@{}", from.as_second()));
    let tail = span.tail.map(|tail| tail.to_string());
    let usual = since.is_none().then(|| LINES.to_owned());
    let lines = tail.or(usual).map(|lines| format!("--lines={lines}"));
    let fixed = ["journalctl", "--unit=forest-agent", "--output=json", "--no-pager", "--quiet"];
    let follow = span.follow.then_some("--follow");
    fixed.into_iter().chain(follow).map(str::to_owned).chain(since).chain(lines).collect()
}

/// Parses the timestamp and the message from a line of `journalctl --output=json`.
fn entry(text: &str) -> Option<(Option<Timestamp>, String)> {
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
    Some((time, message))
}

async fn follow(mut command: Command, node: NodeId, ip: IpAddr, hear: mpsc::Sender<Heard>) {
    let end = async {
        let mut child =
            command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().map_err(|err| err.to_string())?;
        let (Some(out), Some(err)) = (child.stdout.take(), child.stderr.take()) else {
            return Err("failed to capture the output of ssh".to_owned());
        };
        let mut complaint = String::new();
        let complain = async {
            // Stderr only adds detail to the error, so a read failure is ignored.
            let _ = err.take(COMPLAINT).read_to_string(&mut complaint).await;
        };
        let mut lines = BufReader::new(out).lines();
        let read = async {
            while let Ok(Some(line)) = lines.next_line().await {
                if hear.send(Heard::Line(node.clone(), line)).await.is_err() {
                    return;
                }
            }
        };
        futures::join!(read, complain);
        let status = child.wait().await.map_err(|err| err.to_string())?;
        match status.success() {
            true => Ok(()),
            false => Err(format!("ssh root@{ip} failed with {status}: {}", plain::line(complaint.trim()))),
        }
    }
    .await;
    // The receiver is gone if the command has already finished.
    let _ = hear.send(Heard::End(node, end)).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn journalctl_arguments_follow_since_and_tail() {
        let words = |from: Option<Timestamp>, tail| journalctl(Span { from, follow: false, tail }).join(" ");
        assert!(words(None, None).ends_with("--quiet --lines=1000"));
        assert!(words(Some(Timestamp::UNIX_EPOCH), None).ends_with("--quiet --since=@0"));
        assert!(words(Some(Timestamp::UNIX_EPOCH), Some(5)).ends_with("--quiet --since=@0 --lines=5"));
    }

    #[test]
    fn journal_lines_are_parsed_with_their_timestamp() {
        let line =
            r#"{"__REALTIME_TIMESTAMP":"1795377600000000","MESSAGE":"step share: mounted","_PID":"7"}"#;
        let (time, text) = entry(line).unwrap();
        assert_eq!((time, text.as_str()), ("2026-11-22T20:00:00Z".parse().ok(), "step share: mounted"));
        assert_eq!(entry(r#"{"MESSAGE":[104,255]}"#).unwrap().1, "h\u{fffd}");
        assert_eq!((entry("-- No entries --"), entry("{}")), (None, None));
    }
}

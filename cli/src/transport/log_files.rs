//! Reads and follows the logs of local agents and their child processes, merged by timestamp.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::time::Duration;

use forest_basics::id::NodeId;
use jiff::Timestamp;

use crate::error::CliError;
use crate::transport::logs::{LogLine, LogQuery, MAX_SECRETS_AGE, keep_newest, parse_timestamp};

/// Poll interval when following logs. It is long enough for each poll to be redacted with the current secrets.
const POLL_INTERVAL: Duration = MAX_SECRETS_AGE.saturating_mul(2);
/// Maximum number of bytes read from a log at once. If there are more, only the end is read.
const MAX_READ_BYTES: u64 = 16 << 20;

/// Name that labels the lines of the agent's own log.
const AGENT_SOURCE_NAME: &str = "agent";

/// Number of past lines shown when following logs, as in `journalctl`.
const DEFAULT_TAIL_LINES: usize = 10;

/// The logs of a node on this machine.
#[derive(Clone)]
pub(crate) struct NodeLogFiles {
    /// The agent's own log.
    pub(crate) agent_log: PathBuf,
    /// The directory with the logs of the agent's child processes.
    pub(crate) child_logs: PathBuf,
}

/// Reader for the logs of a set of nodes, with its position in each file.
struct LocalLogReader {
    nodes: Vec<(NodeId, NodeLogFiles)>,
    sources: BTreeMap<PathBuf, LogFileCursor>,
}

struct LogFileCursor {
    node: NodeId,
    name: String,
    offset: u64,
    /// Incomplete last line of a log file that is being followed.
    partial_line: String,
    /// Timestamp of the last log line that had one. Lines without a timestamp inherit it.
    last_timestamp: Option<Timestamp>,
}

/// Passes the nodes' log lines to `on_line`, until it returns `Break`.
#[expect(clippy::disallowed_methods, reason = "following logs is a periodic task")]
pub(crate) async fn stream_files(
    nodes: Vec<(NodeId, NodeLogFiles)>,
    query: LogQuery,
    on_line: &mut dyn FnMut(LogLine) -> Result<ControlFlow<()>, CliError>,
) -> Result<(), CliError> {
    let mut logs = LocalLogReader { nodes, sources: BTreeMap::new() };
    let mut is_first = true;
    loop {
        let mut lines = logs.read_new_lines();
        lines.retain(|line| query.from.is_none() || line.time >= query.from);
        if is_first {
            is_first = false;
            let tail = match query.tail {
                // When following, show only a few past lines as context.
                None if query.follow && query.from.is_none() => Some(DEFAULT_TAIL_LINES),
                tail => tail,
            };
            lines = keep_newest(lines, tail);
        }

        for line in lines {
            if on_line(line)?.is_break() {
                return Ok(());
            }
        }

        if !query.follow {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

impl LocalLogReader {
    /// Returns the log lines written since the previous call, in time order. Unreadable logs are skipped.
    fn read_new_lines(&mut self) -> Vec<LogLine> {
        self.discover_log_files();
        let mut lines = Vec::new();
        for (path, source) in &mut self.sources {
            if let Ok(text) = read_from_offset(path, source) {
                source.append_lines(&text, &mut lines);
            }
        }
        // The sort is stable, so lines with the same timestamp stay in order.
        lines.sort_by_key(|line| line.time);
        lines
    }

    fn discover_log_files(&mut self) {
        for (node, dir) in &self.nodes {
            let children =
                std::fs::read_dir(&dir.child_logs).into_iter().flatten().flatten().map(|entry| entry.path());
            let is_log = |path: &PathBuf| path.extension().is_some_and(|extension| extension == "log");
            for path in children.filter(is_log).chain([dir.agent_log.clone()]) {
                let name = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
                let source = LogFileCursor {
                    node: node.clone(),
                    name,
                    offset: 0,
                    partial_line: String::new(),
                    last_timestamp: None,
                };
                self.sources.entry(path).or_insert(source);
            }
        }
    }
}

impl LogFileCursor {
    fn append_lines(&mut self, text: &str, lines: &mut Vec<LogLine>) {
        self.partial_line.push_str(text);
        let Some(end) = self.partial_line.rfind('\n') else { return };
        let partial_line = self.partial_line.split_off(end + 1);
        let complete_lines = std::mem::replace(&mut self.partial_line, partial_line);
        for text in complete_lines
            .lines()
            .filter(|text| !(self.name == AGENT_SOURCE_NAME && is_forwarded_child_line(text)))
        {
            self.last_timestamp = parse_timestamp(text).or(self.last_timestamp);
            lines.push(LogLine {
                node: self.node.clone(),
                source: self.name.clone(),
                time: self.last_timestamp,
                text: text.to_owned(),
            });
        }
    }
}

/// Returns whether the line is the agent's copy of a line from a child's log.
fn is_forwarded_child_line(line: &str) -> bool {
    let is_child_name =
        |name: &str| !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'-');
    let child_field = line.trim_end().strip_suffix('"').and_then(|line| line.rsplit_once(" child=\""));
    child_field.is_some_and(|(_, name)| is_child_name(name))
}

/// Reads a log file from where the previous read ended. A log that has shrunk was truncated and is read from its start.
fn read_from_offset(path: &Path, source: &mut LogFileCursor) -> io::Result<String> {
    let mut file = File::open(path)?;
    let length = file.metadata()?.len();
    if length < source.offset {
        source.offset = 0;
        source.partial_line.clear();
    }
    source.offset = source.offset.max(length.saturating_sub(MAX_READ_BYTES));
    file.seek(SeekFrom::Start(source.offset))?;
    let mut bytes = Vec::new();
    let bytes_read = file.take(length - source.offset).read_to_end(&mut bytes)?;
    source.offset += bytes_read as u64;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn agent_log_line_forwarded_from_a_child_process_is_recognized_for_every_kind_of_child() {
        for child in ["engine", "witness", "admin-server", "ingress"] {
            assert!(is_forwarded_child_line(&format!("[1] ready child=\"{child}\"")), "{child}");
        }
    }

    #[test]
    fn local_log_files_are_merged_followed_and_reread_after_truncation() {
        let dir = tempfile::tempdir().unwrap();
        let node: NodeId = "grove-node-1".parse().unwrap();
        let node_dir =
            NodeLogFiles { agent_log: dir.path().join("agent.log"), child_logs: dir.path().join("log") };
        std::fs::create_dir_all(&node_dir.child_logs).unwrap();
        let engine = node_dir.child_logs.join("engine.log");
        std::fs::write(&node_dir.agent_log, "2026-11-22T20:00:02Z b\n  of b\n2026-11-22T20:00:02Z [1] a child=\"engine\"\n2026-11-22T20:00:04Z d").unwrap();
        std::fs::write(&engine, "2026-11-22T20:00:01Z a\n2026-11-22T20:00:03Z c\n").unwrap();
        std::fs::write(node_dir.child_logs.join("engine.position"), "{}").unwrap();
        let mut logs = LocalLogReader { nodes: vec![(node, node_dir.clone())], sources: BTreeMap::new() };
        let mut last_chars = || {
            logs.read_new_lines()
                .iter()
                .map(|line| line.text[line.text.len() - 1..].to_owned())
                .collect::<Vec<_>>()
        };
        assert_eq!(last_chars(), ["a", "b", "b", "c"]);
        std::fs::write(&engine, "2026-11-22T20:00:05Z e\n").unwrap();
        let mut file = File::options().append(true).open(&node_dir.agent_log).unwrap();
        io::Write::write_all(&mut file, b"\n").unwrap();
        assert_eq!(last_chars(), ["d", "e"]);
        assert_eq!(last_chars(), [""; 0]);
    }
}

//! Reads and follows the logs of local agents and their child processes, merged by timestamp.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::time::Duration;

use forest_basics::id::NodeId;
use forest_core::log_level::line_level;
use jiff::Timestamp;
use tracing::Level;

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

#[derive(Clone)]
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
    query: &LogQuery,
    on_line: &mut dyn FnMut(LogLine) -> Result<ControlFlow<()>, CliError>,
) -> Result<(), CliError> {
    let mut logs = LocalLogReader { nodes, sources: BTreeMap::new() };
    if query.is_search() || query.from.is_some() {
        logs.add_rotated_files();
    }
    let mut tail = match query.tail {
        // When following, show only a few past lines as context.
        None if query.follow && query.from.is_none() => Some(DEFAULT_TAIL_LINES),
        tail => tail,
    };
    loop {
        let mut lines = logs.read_new_lines();
        lines.retain(|line| is_selected(line, query));
        let lines = keep_newest(lines, tail.take());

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

fn is_selected(line: &LogLine, query: &LogQuery) -> bool {
    let is_error = || {
        // The level of the agent's own lines follows their timestamp.
        let is_own_error = line.source == AGENT_SOURCE_NAME
            && matches!(line.text.split_ascii_whitespace().nth(1), Some("ERROR" | "WARN"));
        is_own_error || matches!(line_level(&line.text), Level::ERROR | Level::WARN)
    };
    let has_text = |text: &String| line.text.to_lowercase().contains(&text.to_lowercase());
    line.time >= query.from && (!query.only_errors || is_error()) && query.text.as_ref().is_none_or(has_text)
}

impl LocalLogReader {
    /// Returns the log lines written since the previous call, in time order. Unreadable logs are skipped.
    fn read_new_lines(&mut self) -> Vec<LogLine> {
        self.discover_log_files();
        let mut lines = Vec::new();
        // In this order, a rotated file precedes the file that continues it.
        for (path, source) in self.sources.iter_mut().rev() {
            if let Ok(text) = read_from_offset(path, source) {
                source.append_lines(&text, &mut lines);
            }
        }
        // The next rotation replaces these files with lines that have been read.
        self.sources.retain(|path, _| is_current_log(path));

        // The sort is stable, so lines with the same timestamp stay in order.
        lines.sort_by_key(|line| line.time);
        lines
    }

    fn discover_log_files(&mut self) {
        for (node, dir) in &self.nodes {
            let children =
                std::fs::read_dir(&dir.child_logs).into_iter().flatten().flatten().map(|entry| entry.path());
            for path in children.filter(|path| is_current_log(path)).chain([dir.agent_log.clone()]) {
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

    /// Includes the earlier parts of each log in the next reading. They are numbered from 1, as in `engine.log.1`.
    fn add_rotated_files(&mut self) {
        self.discover_log_files();
        for (path, source) in self.sources.clone() {
            let rotated = (1_u32..).map(|number| path.with_added_extension(number.to_string()));
            self.sources.extend(rotated.take_while(|path| path.exists()).map(|path| (path, source.clone())));
        }
    }
}

fn is_current_log(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "log")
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
            self.last_timestamp = match (parse_timestamp(text), self.last_timestamp) {
                // NimsForest logs whole seconds, and its embedded server fractions of them.
                (Some(time), Some(last)) if time.as_second() == last.as_second() => Some(time.max(last)),
                (time, last) => time.or(last),
            };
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
        for child in ["engine", "witness", "ingress"] {
            assert!(is_forwarded_child_line(&format!("[1] ready child=\"{child}\"")), "{child}");
        }
    }

    /// Returns the last word of each line that `query` selects from the logs of a node with NimsForest.
    async fn last_words(query: LogQuery) -> Vec<String> {
        let dir = tempfile::tempdir().unwrap();
        let files =
            NodeLogFiles { agent_log: dir.path().join("agent.log"), child_logs: dir.path().join("log") };
        std::fs::create_dir(&files.child_logs).unwrap();
        for (path, text) in [
            ("agent.log", "2026-11-20T20:00:00Z  WARN exited\n2026-11-20T20:00:01Z  INFO no ERROR here\n"),
            ("log/engine.log.1", "2026/11/22 20:00:00 [Tree:shop] Error in process(): rotated\n"),
            (
                "log/engine.log",
                "[7] 2026/11/22 20:00:00.500000 [INF] ready\n2026/11/22 20:00:00 [Tree:shop] Processing newest\n",
            ),
        ] {
            std::fs::write(dir.path().join(path), text).unwrap();
        }

        let mut words = Vec::new();
        let mut on_line = |line: LogLine| {
            words.push(line.text.rsplit(' ').next().unwrap().to_owned());
            Ok(ControlFlow::Continue(()))
        };
        stream_files(vec![("n1".parse().unwrap(), files)], &query, &mut on_line).await.unwrap();
        words
    }

    #[tokio::test]
    async fn tail_ends_with_the_newest_line_of_nimsforest() {
        assert_eq!(last_words(LogQuery { tail: Some(2), ..LogQuery::default() }).await, ["ready", "newest"]);
    }

    #[tokio::test]
    async fn search_finds_lines_above_the_tail_and_in_rotated_files() {
        let query = LogQuery { tail: Some(2), ..LogQuery::default() };
        assert_eq!(last_words(LogQuery { only_errors: true, ..query.clone() }).await, ["exited", "rotated"]);
        let text = Some("[tree:SHOP]".to_owned());
        assert_eq!(last_words(LogQuery { text, ..query }).await, ["rotated", "newest"]);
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

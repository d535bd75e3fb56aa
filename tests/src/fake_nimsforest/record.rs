//! Writes the event log: JSON lines that record when each run of NimsForest was released, became operational and replied to
//! a chat. All nodes of a forest can append to one file. [`crate::nimsforest::NimsforestEventLog`] reads it.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::sync::Arc;

use serde_json::{Value, json};

use crate::process;

/// Writes the events of one NimsForest process to the log that tests inspect.
#[derive(Debug, Clone)]
pub(super) struct NimsforestEventLogWriter {
    file: Arc<File>,
    node: String,
    pid: u32,
}

impl NimsforestEventLogWriter {
    /// Opens the event log for the NimsForest process `pid` on `node`.
    fn open(path: &Path, node: &str, pid: u32) -> std::io::Result<Self> {
        let file = File::options().create(true).append(true).open(path)?;
        Ok(Self { file: Arc::new(file), node: node.to_owned(), pid })
    }

    /// Logs the release of the process `own_pid`, and an overlap event for every other NimsForest that is still running on any
    /// node.
    pub(super) fn start_run(path: &Path, node: &str, own_pid: u32) -> std::io::Result<Self> {
        let writer = Self::open(path, node, own_pid)?;
        writer.append("started", json!({ "start": process::start_time(own_pid) }));
        // Each run writes its line before it reads, so of two runs that start together at least one sees the other.
        let text = fs::read_to_string(path).unwrap_or_default();
        let start_events = text.lines().filter(|line| line.contains(r#""started""#));
        for event in start_events.filter_map(|line| serde_json::from_str::<Value>(line).ok()) {
            let pid = event["pid"].as_u64().and_then(|pid| u32::try_from(pid).ok()).unwrap_or_default();
            if pid != own_pid
                && process::is_running(pid)
                && process::start_time(pid) == event["start"].as_u64()
            {
                writer.append("overlap", json!({ "other": event["node"], "other_pid": pid }));
            }
        }
        Ok(writer)
    }

    /// Logs that the process has reported itself as fully operational.
    pub(super) fn record_operational(&self) {
        self.append("operational", json!({}));
    }

    /// Logs that a songbird has sent a reply to a chat.
    pub(super) fn record_reply(&self, chat_id: &str) {
        self.append("replied", json!({ "chat_id": chat_id }));
    }

    /// Appends an event of the given kind, with the entries of the JSON object `fields`.
    fn append(&self, kind: &str, fields: Value) {
        let time = jiff::Timestamp::now().as_millisecond();
        let mut line = json!({ "time": time, "node": self.node, "pid": self.pid, "event": kind });
        if let (Value::Object(line), Value::Object(fields)) = (&mut line, fields) {
            line.extend(fields);
        }
        // Write the line in one call, because other processes append to the same file. The test notices a full disk.
        let _ = (&*self.file).write_all(format!("{line}\n").as_bytes());
    }
}

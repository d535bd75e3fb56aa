//! Writes the fake's event log: JSON lines that record when each run started and stopped, and which messages the
//! application received. All nodes of a forest can append to one file. [`crate::nimsforest::FakeNimsforestEventLog`] reads it.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

use serde_json::{Value, json};

use crate::process;

/// Writes the events of one fake NimsForest process to the log that tests inspect.
#[derive(Debug)]
pub(super) struct NimsforestEventLogWriter {
    file: File,
    node: String,
}

impl NimsforestEventLogWriter {
    /// Logs the start of a fake NimsForest process, and an overlap event for every other one that is still running on
    /// any node.
    pub(super) fn start_run(path: &Path, node: &str) -> std::io::Result<Self> {
        let file = File::options().create(true).append(true).open(path)?;
        let writer = Self { file, node: node.to_owned() };
        let own_pid = std::process::id();
        writer.append("started", json!({ "start": process::start_time(own_pid) }));
        // Each run writes its line before it reads, so of two runs that start together at least one sees the other.
        let text = fs::read_to_string(path).unwrap_or_default();
        // Filter before parsing, because most lines are message events and there are thousands of them.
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

    /// Appends an event of the given kind to the fake NimsForest's event log, with the entries of the JSON object
    /// `fields`.
    pub(super) fn append(&self, kind: &str, fields: Value) {
        let time = jiff::Timestamp::now().as_millisecond();
        let mut line = json!({ "time": time, "node": self.node, "pid": std::process::id(), "event": kind });
        if let (Value::Object(line), Value::Object(fields)) = (&mut line, fields) {
            line.extend(fields);
        }
        // Write the line in one call, because other processes append to the same file. The test notices a full disk.
        let _ = (&self.file).write_all(format!("{line}\n").as_bytes());
    }
}

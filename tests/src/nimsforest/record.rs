//! Reads the event log that records the runs of the fake or the real NimsForest.

use std::fs;
use std::path::Path;

use serde_json::Value;

/// One run of NimsForest. Times are in milliseconds since the Unix epoch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordedNimsforestProcessLifetime {
    /// The id of the node that the NimsForest process ran on.
    pub node: String,
    /// The process id.
    pub pid: u32,
    /// The time at which the NimsForest process started.
    pub started_at: i64,
    /// The time at which the NimsForest process reported that it was fully operational.
    pub operational_at: Option<i64>,
}

/// A snapshot of the event log of a forest's NimsForest processes.
#[derive(Debug, Clone, Default)]
pub struct NimsforestEventLog {
    events: Vec<Value>,
}

impl NimsforestEventLog {
    /// Reads the event log at `path`. A missing file counts as empty.
    #[must_use]
    pub fn read(path: &Path) -> Self {
        let text = fs::read_to_string(path).unwrap_or_default();
        // The last line may be half written.
        Self { events: text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect() }
    }

    fn events_of_kind(&self, kind: &str) -> impl Iterator<Item = &Value> {
        self.events.iter().filter(move |line| line["event"] == kind)
    }

    /// Returns all logged runs of the NimsForest process, in the order in which they started.
    #[must_use]
    pub fn runs(&self) -> Vec<RecordedNimsforestProcessLifetime> {
        let mut runs: Vec<RecordedNimsforestProcessLifetime> = Vec::new();
        for line in &self.events {
            let pid = line["pid"].as_u64().and_then(|pid| u32::try_from(pid).ok()).unwrap_or_default();
            let node = line["node"].as_str().unwrap_or_default();
            let time = line["time"].as_i64();
            if line["event"] == "started" {
                let started_at = time.unwrap_or_default();
                runs.push(RecordedNimsforestProcessLifetime {
                    node: node.to_owned(),
                    pid,
                    started_at,
                    operational_at: None,
                });
            }
            let Some(run) = runs.iter_mut().rev().find(|run| run.pid == pid && run.node == node) else {
                continue;
            };
            if line["event"] == "operational" {
                run.operational_at = time;
            }
        }
        runs
    }

    /// Returns the chat of each reply that a songbird of the fake has sent.
    #[must_use]
    pub fn replied_chats(&self) -> Vec<u64> {
        self.events_of_kind("replied").filter_map(|line| line["chat_id"].as_str()?.parse().ok()).collect()
    }

    /// Describes each NimsForest process that started while another was still running. Every process checks this itself
    /// at startup.
    #[must_use]
    pub fn overlaps(&self) -> Vec<String> {
        let describe = |line: &Value| {
            format!(
                "a run on {} started at {} while another was running on {}",
                line["node"], line["time"], line["other"]
            )
        };
        self.events_of_kind("overlap").map(describe).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_log_reveals_process_runs_and_overlapping_runs() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("events.jsonl");
        let text = r#"{"time":1,"node":"a","pid":5,"event":"started","start":7}
{"time":2,"node":"a","pid":5,"event":"operational"}
{"time":4,"node":"b","pid":6,"event":"started","start":8}
{"time":4,"node":"b","pid":6,"event":"overlap","other":"a"}
{"time":6,"no"#;
        fs::write(&path, text).unwrap();
        let log = NimsforestEventLog::read(&path);
        let first = RecordedNimsforestProcessLifetime {
            node: "a".to_owned(),
            pid: 5,
            started_at: 1,
            operational_at: Some(2),
        };
        let second = RecordedNimsforestProcessLifetime {
            node: "b".to_owned(),
            pid: 6,
            started_at: 4,
            operational_at: None,
        };
        assert_eq!(log.runs(), [first, second]);
        assert_eq!(log.overlaps().len(), 1);
    }
}

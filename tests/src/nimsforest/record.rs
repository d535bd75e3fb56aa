//! Reads the event log of the fake NimsForest.

use std::collections::{HashMap, HashSet};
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
    /// The time at which the NimsForest process exited by itself or on SIGTERM. `None` if it was killed or is still
    /// running.
    pub exited_at: Option<i64>,
}

/// A snapshot of the event log that the fake NimsForest processes write.
#[derive(Debug, Clone, Default)]
pub struct FakeNimsforestEventLog {
    events: Vec<Value>,
}

impl FakeNimsforestEventLog {
    /// Reads the fake NimsForest's event log at `path`. A missing file counts as empty.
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
                    exited_at: None,
                });
            }
            let Some(run) = runs.iter_mut().rev().find(|run| run.pid == pid && run.node == node) else {
                continue;
            };
            match line["event"].as_str() {
                Some("operational") => run.operational_at = time,
                Some("exited") => run.exited_at = time,
                _ => {}
            }
        }
        runs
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

    /// Returns how often NimsForest consumed each numbered test message from its input stream RIVER.
    #[must_use]
    pub fn consumed_counts(&self) -> HashMap<u64, usize> {
        let mut consumed = HashMap::new();
        for number in self.events_of_kind("consumed").filter_map(message_number) {
            *consumed.entry(number).or_default() += 1;
        }
        consumed
    }

    /// Returns the numbers of the test messages that passed through NimsForest's whole pipeline into its KV bucket
    /// SOIL.
    #[must_use]
    pub fn stored_numbers(&self) -> HashSet<u64> {
        self.events_of_kind("stored").filter_map(message_number).collect()
    }

    /// Returns the lost test messages: those of `numbers` that NimsForest did not receive and that are not in its input
    /// stream RIVER. Returns `None` if the contents of RIVER are unknown.
    #[must_use]
    pub fn missing_numbers(&self, numbers: &[u64], in_river: &Option<HashSet<u64>>) -> Option<Vec<u64>> {
        let consumed = self.consumed_counts();
        let in_river = in_river.as_ref()?;
        let is_present = |number: &&u64| consumed.contains_key(number) || in_river.contains(number);
        Some(numbers.iter().filter(|number| !is_present(number)).copied().collect())
    }
}

/// Extracts the test's sequence number from a logged message. A webhook nests it under `body`.
fn message_number(line: &Value) -> Option<u64> {
    let payload = &line["payload"];
    payload["data"].as_u64().or_else(|| payload["body"]["data"].as_u64())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fake_nimsforest_event_log_reveals_process_runs_overlapping_runs_and_lost_messages() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("events.jsonl");
        let text = r#"{"time":1,"node":"a","pid":5,"event":"started","start":7}
{"time":2,"node":"a","pid":5,"event":"operational"}
{"time":3,"node":"a","pid":5,"event":"consumed","payload":{"data":9}}
{"time":4,"node":"b","pid":6,"event":"started","start":8}
{"time":4,"node":"b","pid":6,"event":"overlap","other":"a"}
{"time":5,"node":"b","pid":6,"event":"exited"}
{"time":6,"no"#;
        fs::write(&path, text).unwrap();
        let log = FakeNimsforestEventLog::read(&path);
        let first = RecordedNimsforestProcessLifetime {
            node: "a".to_owned(),
            pid: 5,
            started_at: 1,
            operational_at: Some(2),
            exited_at: None,
        };
        let second = RecordedNimsforestProcessLifetime {
            node: "b".to_owned(),
            pid: 6,
            started_at: 4,
            operational_at: None,
            exited_at: Some(5),
        };
        assert_eq!(log.runs(), [first, second]);
        assert_eq!(log.overlaps().len(), 1);
        assert_eq!(log.missing_numbers(&[8, 9, 10], &Some([10].into())), Some(vec![8]));
        assert_eq!(log.missing_numbers(&[9], &None), None);
    }
}

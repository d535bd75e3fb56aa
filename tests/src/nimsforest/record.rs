//! Reads the event log of the fake NimsForest.

use std::collections::{HashMap, HashSet};
use std::fs;
use std::path::Path;

use serde_json::Value;

/// One run of NimsForest. Times are in milliseconds since the Unix epoch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Life {
    /// The id of the node that it ran on.
    pub node: String,
    /// The process id.
    pub pid: u32,
    /// The time at which the run started.
    pub begun: i64,
    /// The time at which the run reported that it was fully operational.
    pub operational: Option<i64>,
    /// The time at which the run exited by itself or on SIGTERM. `None` if it was killed or is still running.
    pub ended: Option<i64>,
}

/// A snapshot of the event log.
#[derive(Debug, Clone, Default)]
pub struct Record {
    lines: Vec<Value>,
}

impl Record {
    /// Reads the event log at `path`. A missing file counts as empty.
    #[must_use]
    pub fn read(path: &Path) -> Self {
        let text = fs::read_to_string(path).unwrap_or_default();
        // The last line may be half written.
        Self { lines: text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect() }
    }

    fn of(&self, what: &str) -> impl Iterator<Item = &Value> {
        self.lines.iter().filter(move |line| line["event"] == what)
    }

    /// Returns all runs, in the order in which they started.
    #[must_use]
    pub fn lives(&self) -> Vec<Life> {
        let mut lives: Vec<Life> = Vec::new();
        for line in &self.lines {
            let pid = line["pid"].as_u64().and_then(|pid| u32::try_from(pid).ok()).unwrap_or_default();
            let (node, time) = (line["node"].as_str().unwrap_or_default(), line["time"].as_i64());
            if line["event"] == "started" {
                let begun = time.unwrap_or_default();
                lives.push(Life { node: node.to_owned(), pid, begun, operational: None, ended: None });
            }
            let Some(life) = lives.iter_mut().rev().find(|life| life.pid == pid && life.node == node) else {
                continue;
            };
            match line["event"].as_str() {
                Some("operational") => life.operational = time,
                Some("exited") => life.ended = time,
                _ => {}
            }
        }
        lives
    }

    /// Describes each run that started while another was still running. Every run checks this itself at startup.
    #[must_use]
    pub fn overlaps(&self) -> Vec<String> {
        let words =
            |line: &Value| format!("a run on {} started at {} while another was running on {}", line["node"], line["time"], line["other"]);
        self.of("overlap").map(words).collect()
    }

    /// Returns how often the application consumed each numbered message from RIVER.
    #[must_use]
    pub fn taken(&self) -> HashMap<u64, usize> {
        let mut taken = HashMap::new();
        for number in self.of("consumed").filter_map(number) {
            *taken.entry(number).or_default() += 1;
        }
        taken
    }

    /// Returns the numbers of the messages that passed through the whole pipeline into SOIL.
    #[must_use]
    pub fn stored(&self) -> HashSet<u64> {
        self.of("stored").filter_map(number).collect()
    }

    /// Returns those of `numbers` that the application did not receive and that are not in RIVER. Returns `None` if the
    /// contents of RIVER are unknown.
    #[must_use]
    pub fn missing(&self, numbers: &[u64], in_river: &Option<HashSet<u64>>) -> Option<Vec<u64>> {
        let (taken, in_river) = (self.taken(), in_river.as_ref()?);
        let there = |number: &&u64| taken.contains_key(number) || in_river.contains(number);
        Some(numbers.iter().filter(|number| !there(number)).copied().collect())
    }
}

/// Extracts the number from a logged message. A webhook nests it under `body`.
fn number(line: &Value) -> Option<u64> {
    let payload = &line["payload"];
    payload["data"].as_u64().or_else(|| payload["body"]["data"].as_u64())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_log_yields_runs_overlaps_and_missing_messages() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("record");
        let text = r#"{"time":1,"node":"a","pid":5,"event":"started","start":7}
{"time":2,"node":"a","pid":5,"event":"operational"}
{"time":3,"node":"a","pid":5,"event":"consumed","payload":{"data":9}}
{"time":4,"node":"b","pid":6,"event":"started","start":8}
{"time":4,"node":"b","pid":6,"event":"overlap","other":"a"}
{"time":5,"node":"b","pid":6,"event":"exited"}
{"time":6,"no"#;
        fs::write(&path, text).unwrap();
        let record = Record::read(&path);
        let first = Life { node: "a".to_owned(), pid: 5, begun: 1, operational: Some(2), ended: None };
        let second = Life { node: "b".to_owned(), pid: 6, begun: 4, operational: None, ended: Some(5) };
        assert_eq!(record.lives(), [first, second]);
        assert_eq!(record.overlaps().len(), 1);
        assert_eq!(record.missing(&[8, 9, 10], &Some([10].into())), Some(vec![8]));
        assert_eq!(record.missing(&[9], &None), None);
    }
}

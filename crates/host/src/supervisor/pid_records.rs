//! `children.json` (mode 0600, in `runtime_dir`): records the agent's child processes for the next agent.
//!
//! A child is recorded twice: with its token before it is spawned, and with its pid afterwards. The file makes adoption
//! exact but is not required for it (see [`super::adopt`]), so a lost or damaged file is not an error.

use std::collections::BTreeMap;
use std::path::PathBuf;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::atomic_file::{self, FileError};

/// The persisted pid record of one child process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ChildPidFileEntry {
    /// Unique token in the child process's environment, by which a later agent can find it.
    pub(super) token: String,
    /// Id of the boot in which the child process was started. A pid is meaningless after a reboot.
    pub(super) boot_id: String,
    /// Hash of the child process's command.
    pub(super) command: String,
    /// The child process's pid and start time, or `None` until the spawn has completed.
    pub(super) process: Option<PidWithStartTime>,
}

/// Identifies a process uniquely, even if its pid is reused later.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PidWithStartTime {
    pub(super) pid: i32,
    /// Start time of the process (field 22 of /proc/PID/stat), in clock ticks since boot.
    pub(super) start_time: u64,
}

/// The file of the children's pid records, and its cached contents.
#[derive(Debug)]
pub(super) struct PidRecordStore {
    path: PathBuf,
    children: Mutex<BTreeMap<String, ChildPidFileEntry>>,
}

#[derive(Default, Serialize, Deserialize)]
struct PidRecordsFile {
    version: u32,
    children: BTreeMap<String, ChildPidFileEntry>,
}

impl PidRecordStore {
    /// Reads the pid records at `path`. An unreadable or damaged file is logged and treated as empty.
    pub(super) fn open(path: PathBuf) -> Self {
        let file =
            std::fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice::<PidRecordsFile>(&bytes)?));
        if let Err(err) = &file
            && err.kind() != std::io::ErrorKind::NotFound
        {
            tracing::warn!(path = %path.display(), %err, "failed to read pid records; scanning /proc instead");
        }
        Self { path, children: Mutex::new(file.unwrap_or_default().children) }
    }

    pub(super) fn get(&self, name: &str) -> Option<ChildPidFileEntry> {
        let children = self.children.lock();
        children.get(name).cloned()
    }

    /// Sets the pid record of child `name`, or removes it if `record` is `None`. A write failure is only logged.
    pub(super) fn set(&self, name: &str, record: Option<ChildPidFileEntry>) {
        let mut children = self.children.lock();
        if children.get(name) == record.as_ref() {
            return;
        }
        match record {
            Some(record) => children.insert(name.to_owned(), record),
            None => children.remove(name),
        };
        if let Err(err) = self.write(&children) {
            let err = forest_basics::error::format_chain(&err);
            tracing::warn!(child = name, err, "failed to update children.json");
        }
    }

    fn write(&self, children: &BTreeMap<String, ChildPidFileEntry>) -> Result<(), FileError> {
        let contents = PidRecordsFile { version: 1, children: children.clone() };
        let contents = serde_json::to_vec_pretty(&contents).unwrap_or_default();
        atomic_file::write_atomic(&self.path, &contents, 0o600)
    }
}

#[cfg(test)]
mod tests {
    use forest_basics::testing::{parse_losslessly, read_sample};

    use super::*;

    fn record() -> ChildPidFileEntry {
        ChildPidFileEntry {
            token: "a.b".to_owned(),
            boot_id: "c".to_owned(),
            command: "d".to_owned(),
            process: Some(PidWithStartTime { pid: 7, start_time: 9 }),
        }
    }

    #[test]
    fn child_pid_file_keeps_additions_and_removals_across_reopening() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("children.json");
        PidRecordStore::open(path.clone()).set("engine", Some(record()));
        let reopened = PidRecordStore::open(path.clone());
        assert_eq!(reopened.get("engine"), Some(record()));
        assert_eq!(reopened.get("witness"), None);
        reopened.set("engine", None);
        assert_eq!(PidRecordStore::open(path).get("engine"), None);
    }

    #[test]
    fn damaged_child_pid_file_reads_as_empty_and_is_rewritten() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("children.json");
        for damaged in ["", "{", "[]", "{\"version\":1,\"children\":{\"engine\":{}}}"] {
            std::fs::write(&path, damaged).unwrap();
            let records = PidRecordStore::open(path.clone());
            assert_eq!(records.get("engine"), None);
            records.set("engine", Some(record()));
            assert_eq!(PidRecordStore::open(path.clone()).get("engine"), Some(record()));
        }
    }

    #[test]
    fn sample_child_pid_file_identifies_the_engine() {
        let file: PidRecordsFile = parse_losslessly(&read_sample("0.1/node/children.json"));
        assert_eq!(
            file.children["engine"].process,
            Some(PidWithStartTime { pid: 7766, start_time: 3_871_656 })
        );
    }
}

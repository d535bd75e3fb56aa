//! Records each test as it passes, so that a run can resume even after it was killed.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;

/// A file with one line for each test that has passed: its duration in seconds, a space and its id.
pub(super) struct TestJournal {
    path: PathBuf,
    file: File,
    passed_earlier: HashSet<String>,
}

impl TestJournal {
    /// Opens the journal in `directory`. Unless `resume` is set, everything in that directory is deleted first.
    pub(super) fn open(directory: &Path, resume: bool) -> anyhow::Result<Self> {
        let path = directory.join("passed.txt");
        let open = || -> io::Result<Self> {
            if !resume && directory.exists() {
                fs::remove_dir_all(directory)?;
            }
            fs::create_dir_all(directory)?;
            let file = File::options().read(true).append(true).create(true).open(&path)?;
            let text = io::read_to_string(&file)?;
            let ids = text.lines().filter_map(|line| Some(line.split_once(' ')?.1.to_owned()));
            Ok(Self { path: path.clone(), file, passed_earlier: ids.collect() })
        };
        open().with_context(|| format!("failed to open {}", path.display()))
    }

    /// Returns whether the test passed in a run that this one resumes.
    pub(super) fn has_passed_earlier(&self, id: &str) -> bool {
        self.passed_earlier.contains(id)
    }

    pub(super) fn record_pass(&mut self, id: &str, duration: Duration) -> anyhow::Result<()> {
        // A single write cannot leave half a line behind.
        let line = format!("{:.1} {id}\n", duration.as_secs_f64());
        self.file
            .write_all(line.as_bytes())
            .with_context(|| format!("failed to write {}", self.path.display()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resumed_runs_keep_earlier_results_and_a_new_run_discards_them() {
        let directory = tempfile::tempdir().unwrap();
        let open = |resume| TestJournal::open(directory.path(), resume).unwrap();
        let passed = |journal: TestJournal| ["a", "b", "c"].map(|id| journal.has_passed_earlier(id));
        open(false).record_pass("a", Duration::ZERO).unwrap();
        open(true).record_pass("b", Duration::ZERO).unwrap();

        assert_eq!(passed(open(true)), [true, true, false]);
        assert_eq!(passed(open(false)), [false; 3]);
    }
}

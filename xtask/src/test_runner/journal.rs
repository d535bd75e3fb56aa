//! Records each test as it passes, so that a run can resume even after it was killed.

use std::collections::{BTreeSet, HashSet};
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
    /// Opens the journal in `directory` for a run of `binaries`. Everything in that directory is deleted first, unless
    /// `resume` is set and the earlier run had the same binaries and `settings`.
    pub(super) fn open(
        directory: &Path,
        binaries: &BTreeSet<PathBuf>,
        settings: &BTreeSet<String>,
        resume: bool,
    ) -> anyhow::Result<Self> {
        let versions_path = directory.join("binaries.txt");
        let versions: String = binaries.iter().map(|binary| describe_version(binary)).collect();
        let versions = format!("{versions}{settings:?}\n");
        let is_same_build = fs::read_to_string(&versions_path).is_ok_and(|earlier| earlier == versions);
        if resume && !is_same_build && directory.exists() {
            println!("The previous run had other binaries or settings, so its results are discarded.");
        }
        let path = directory.join("passed.txt");
        let open = || -> io::Result<Self> {
            if !(resume && is_same_build) && directory.exists() {
                fs::remove_dir_all(directory)?;
            }
            fs::create_dir_all(directory)?;
            fs::write(&versions_path, &versions)?;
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

/// Returns a line that changes whenever `binary` is rebuilt. Hashing the binaries would delay every run by seconds.
fn describe_version(binary: &Path) -> String {
    let version = fs::metadata(binary).and_then(|file| Ok((file.len(), file.modified()?)));
    format!("{} {:?}\n", binary.display(), version.ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_resumed_run_of_the_same_binaries_keeps_earlier_results() {
        let directory = tempfile::tempdir().unwrap();
        let binary = directory.path().join("morpheus");
        fs::write(&binary, "first build").unwrap();
        let results = directory.path().join("results");
        let open =
            |resume| TestJournal::open(&results, &[binary.clone()].into(), &BTreeSet::new(), resume).unwrap();
        let passed = |journal: TestJournal| ["a", "b", "c"].map(|id| journal.has_passed_earlier(id));
        open(false).record_pass("a", Duration::ZERO).unwrap();
        open(true).record_pass("b", Duration::ZERO).unwrap();

        assert_eq!(passed(open(true)), [true, true, false]);
        assert_eq!(passed(open(false)), [false; 3]);

        open(true).record_pass("a", Duration::ZERO).unwrap();
        fs::write(&binary, "second build").unwrap();
        open(true).record_pass("c", Duration::ZERO).unwrap();
        assert_eq!(passed(open(true)), [false, false, true]);

        let settings = ["FOREST_ROUNDS=long".to_owned()].into();
        assert_eq!(
            passed(TestJournal::open(&results, &[binary].into(), &settings, true).unwrap()),
            [false; 3]
        );
    }
}

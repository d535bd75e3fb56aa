//! Runs each test in a process of its own, several at a time.
//!
//! `cargo test` waits for the last test of one executable before it starts the next, and prints failures only at the
//! end. Here, each result is known at once, and a test that crashes or leaks a file descriptor affects no other.

use std::collections::HashMap;
use std::fs::{self, File};
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use rustix::process::Pid;

use super::discovery::TestCase;
use super::load::{IdleSample, LoadLimiter};
use super::orphans;
use super::tier::TestSuite;
use crate::{interrupt, workspace};

/// Interval at which the pool checks for an interrupt and for exited processes.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The interval while only slow tests run, when each poll also reads the CPU's load.
pub(super) const SLOW_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The result of one run of a test.
pub(super) struct TestResult<'a> {
    pub(super) test: &'a TestCase,
    pub(super) has_passed: bool,
    pub(super) duration: Duration,
    /// The test's standard output and standard error.
    pub(super) output: String,
}

/// Runs `tests`, at most `jobs` at a time, and passes each result to `on_result`. No descendant of this process is left
/// afterwards. `log_dir` holds the output of the tests that are running, have failed or were interrupted.
///
/// # Errors
/// Fails if the run is interrupted, a test cannot be started, or `on_result` fails.
pub(super) fn run<'a>(
    tests: &[&'a TestCase],
    jobs: NonZeroUsize,
    log_dir: &Path,
    on_result: impl FnMut(TestResult<'a>) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let result = run_until_done(tests, jobs, log_dir, on_result);
    orphans::kill_all()?;
    result
}

fn run_until_done<'a>(
    tests: &[&'a TestCase],
    jobs: NonZeroUsize,
    log_dir: &Path,
    mut on_result: impl FnMut(TestResult<'a>) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut pending = tests.iter().copied().peekable();
    let mut limiter = LoadLimiter::new(IdleSample::read()?);
    let mut running = HashMap::new();
    loop {
        while let Some(&test) = pending.peek()
            && running.len() < jobs.get()
            && (test.suite != TestSuite::Slow || limiter.admits(running.len(), IdleSample::read()?))
        {
            pending.next();
            running.insert(spawn(test, &log_path(log_dir, test))?, (test, Instant::now()));
        }
        if running.is_empty() {
            return Ok(());
        }
        let exited = orphans::reap();
        // Ctrl-C also reaches the tests, which must not count as failed.
        ensure!(!interrupt::received(), "the test run was interrupted; add RESUME=1 to continue it");
        let Some((pid, status)) = exited else {
            let is_slow = running.values().all(|(test, _)| test.suite == TestSuite::Slow);
            #[expect(clippy::disallowed_methods, reason = "polls for an exit or an interrupt")]
            std::thread::sleep(if is_slow { SLOW_POLL_INTERVAL } else { POLL_INTERVAL });
            continue;
        };
        let Some((test, started_at)) = running.remove(&pid) else { continue };
        let log = log_path(log_dir, test);
        let output = fs::read(&log).with_context(|| format!("failed to read {}", log.display()))?;
        let output = String::from_utf8_lossy(&output).into_owned();
        // An executable that was rebuilt during the run may no longer have the test, and then also exits with 0.
        let has_passed = status.exit_status() == Some(0) && output.contains(" 1 passed;");
        if has_passed {
            fs::remove_file(&log).with_context(|| format!("failed to remove {}", log.display()))?;
        } else {
            fs::rename(&log, failure_log_path(log_dir, test))
                .with_context(|| format!("failed to rename {}", log.display()))?;
        }
        on_result(TestResult { test, has_passed, duration: started_at.elapsed(), output })?;
    }
}

fn log_path(log_dir: &Path, test: &TestCase) -> PathBuf {
    log_dir.join(format!("{}.log", test.id.replace("::", ".")))
}

/// Returns the file with the output of the last failure of `test`. It outlasts a later pass, also in a resumed run.
pub(super) fn failure_log_path(log_dir: &Path, test: &TestCase) -> PathBuf {
    log_path(log_dir, test).with_extension("failed.log")
}

/// Returns the command that runs only `test`.
pub(super) fn test_command(test: &TestCase) -> Command {
    let mut command = Command::new(&test.executable);
    command.args([&test.name, "--exact", "--include-ignored", "--no-capture"]).current_dir(&test.directory);
    // Some tests read their name from their thread. With a single thread, the harness would use the main one.
    command.env("RUST_TEST_THREADS", "2");
    // Otherwise each snapshot test would ask Cargo for the path.
    command.env("INSTA_WORKSPACE_ROOT", workspace::root());
    command.env("FOREST_TEST_PROGRAMS", test.suite.programs_dir());
    command
}

fn spawn(test: &TestCase, log: &Path) -> anyhow::Result<Pid> {
    let output = File::create(log).with_context(|| format!("failed to create {}", log.display()))?;
    let child = test_command(test).stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output).spawn();
    Ok(Pid::from_child(&child.with_context(|| format!("failed to start {}", test.executable.display()))?))
}

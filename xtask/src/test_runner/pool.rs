//! Runs each test in a process of its own, several at a time.
//!
//! `cargo test` waits for the last test of one executable before it starts the next, and prints failures only at the
//! end. Here, each result is known at once, and a test that hangs, crashes or leaks a file descriptor affects no other.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::Write as _;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use forest_basics::testing::sampling;
use rustix::process::Pid;

use super::discovery::TestCase;
use super::load::{IdleSample, LoadLimiter};
use super::orphans;
use crate::{interrupt, workspace};

/// Interval at which the pool checks for an interrupt and for exited processes.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The interval while only system and slow tests run, when each poll also reads the CPU's load.
pub(super) const SLOW_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The result of one run of a test.
pub(super) struct TestResult<'a> {
    pub(super) test: &'a TestCase,
    pub(super) has_passed: bool,
    pub(super) duration: Duration,
    /// The test's standard output and standard error.
    pub(super) output: String,
}

/// How a pool runs its tests.
#[derive(Clone, Copy)]
pub(super) struct PoolOptions {
    /// The most tests that run at once.
    pub(super) jobs: NonZeroUsize,
    /// The time after which a test is stopped. With `None`, each test has the limit of its suite.
    pub(super) time_limit: Option<Duration>,
    /// The seed from which exhaustive tests draw a sample. With `None`, they run every case.
    pub(super) sample_seed: Option<u64>,
}

/// Runs `tests`, and passes each result to `on_result`. No descendant of this process is left
/// afterwards. `log_dir` holds the output of the tests that are running, have failed or were interrupted.
///
/// # Errors
/// Fails if the run is interrupted, a test cannot be started, or `on_result` fails.
pub(super) fn run<'a>(
    tests: &[&'a TestCase],
    options: PoolOptions,
    log_dir: &Path,
    on_result: impl FnMut(TestResult<'a>) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let result = run_until_done(tests, options, log_dir, on_result);
    orphans::kill_all()?;
    result
}

fn run_until_done<'a>(
    tests: &[&'a TestCase],
    options: PoolOptions,
    log_dir: &Path,
    mut on_result: impl FnMut(TestResult<'a>) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut pending = tests.iter().copied().peekable();
    let mut limiter = LoadLimiter::new(IdleSample::read()?);
    let mut running = HashMap::new();

    loop {
        while let Some(&test) = pending.peek()
            && running.len() < options.jobs.get()
            && (!test.suite.waits_for_idle_cpu() || limiter.admits(running.len(), IdleSample::read()?))
        {
            pending.next();
            let process = TestProcess::spawn(test, options, log_dir)?;
            running.insert(process.pid, process);
        }
        if running.is_empty() {
            return Ok(());
        }

        let exited = orphans::reap();
        // Ctrl-C also reaches the tests, which must not count as failed.
        ensure!(!interrupt::received(), "the test run was interrupted; add RESUME=1 to continue it");
        if let Some((pid, status)) = exited {
            if let Some(process) = running.remove(&pid) {
                on_result(process.finish(status.exit_status())?)?;
            }
            continue;
        }

        for (_, process) in running.extract_if(|_, process| process.is_overdue()) {
            on_result(process.stop()?)?;
        }

        let is_slow = running.values().all(|process| process.test.suite.waits_for_idle_cpu());
        #[expect(clippy::disallowed_methods, reason = "polls for an exit or an interrupt")]
        std::thread::sleep(if is_slow { SLOW_POLL_INTERVAL } else { POLL_INTERVAL });
    }
}

/// A running test, whose output goes to a file.
struct TestProcess<'a> {
    test: &'a TestCase,
    pid: Pid,
    started_at: Instant,
    time_limit: Duration,
    log_dir: PathBuf,
    log: File,
}

impl<'a> TestProcess<'a> {
    fn spawn(test: &'a TestCase, options: PoolOptions, log_dir: &Path) -> anyhow::Result<Self> {
        let path = log_path(log_dir, test);
        let log = File::create(&path).with_context(|| format!("failed to create {}", path.display()))?;

        let mut command = test_command(test);
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log.try_clone()?);
        if let Some(seed) = options.sample_seed {
            command.env(sampling::SEED_VARIABLE, seed.to_string());
            command.env("PROPTEST_RNG_SEED", seed.to_string());
        } else {
            command.env_remove(sampling::SEED_VARIABLE);
        }
        let child =
            command.spawn().with_context(|| format!("failed to start {}", test.executable.display()))?;

        let pid = Pid::from_child(&child);
        let time_limit = options.time_limit.unwrap_or(test.suite.time_limit());
        Ok(Self { test, pid, started_at: Instant::now(), time_limit, log_dir: log_dir.to_owned(), log })
    }

    fn is_overdue(&self) -> bool {
        self.started_at.elapsed() >= self.time_limit
    }

    /// Kills the test and its descendants, and returns its failure. It does not wait for the exit, which a dead file
    /// system can block.
    fn stop(mut self) -> anyhow::Result<TestResult<'a>> {
        // A killed test cannot print the logs of its agents. Their command lines show where those are.
        let processes = orphans::kill_tree(self.pid).join("\n  ");

        let seconds = self.time_limit.as_secs();
        writeln!(
            self.log,
            "\nThe test was stopped at its time limit of {seconds} s. TIME_LIMIT=SECONDS sets another.\n\
             Its temporary directories were kept, and these processes were killed:\n  {processes}"
        )
        .with_context(|| format!("failed to write {}", log_path(&self.log_dir, self.test).display()))?;
        self.finish(None)
    }

    /// Returns the result, and keeps the output only after a failure. A killed test has no `exit_code`.
    fn finish(self, exit_code: Option<i32>) -> anyhow::Result<TestResult<'a>> {
        let path = log_path(&self.log_dir, self.test);
        let output = fs::read(&path).with_context(|| format!("failed to read {}", path.display()))?;
        let output = String::from_utf8_lossy(&output).into_owned();

        // An executable that was rebuilt during the run may no longer have the test, and then also exits with 0.
        let has_passed = exit_code == Some(0) && output.contains(" 1 passed;");
        if has_passed {
            fs::remove_file(&path).with_context(|| format!("failed to remove {}", path.display()))?;
        } else {
            fs::rename(&path, failure_log_path(&self.log_dir, self.test))
                .with_context(|| format!("failed to rename {}", path.display()))?;
        }

        Ok(TestResult { test: self.test, has_passed, duration: self.started_at.elapsed(), output })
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

#[cfg(test)]
mod tests {
    use forest_basics::testing::write_script;
    use procfs::process::Process;

    use super::*;
    use crate::test_runner::tier::TestSuite;

    fn wait_for<T>(what: &str, condition: impl Fn() -> Option<T>) -> T {
        let deadline = Instant::now() + Duration::from_secs(30);
        loop {
            if let Some(value) = condition() {
                return value;
            }
            assert!(Instant::now() < deadline, "timed out waiting for {what}");
            std::thread::yield_now();
        }
    }

    #[test]
    fn overdue_test_is_stopped_with_its_server_and_fails_with_its_output() {
        let directory = tempfile::tempdir().unwrap();
        let test = TestCase {
            suite: TestSuite::Offline,
            id: "hangs".to_owned(),
            name: "hangs".to_owned(),
            executable: directory.path().join("hangs"),
            directory: directory.path().to_owned(),
        };
        write_script(&test.executable, "#!/bin/sh\necho waiting\ntail -f /dev/null &\necho $! >pid\nwait\n");
        let options =
            PoolOptions { jobs: NonZeroUsize::MIN, time_limit: Some(Duration::ZERO), sample_seed: None };
        let process = TestProcess::spawn(&test, options, directory.path()).unwrap();
        let server = wait_for("the server to start", || {
            let pid = fs::read_to_string(directory.path().join("pid")).ok()?;
            Process::new(pid.trim().parse().ok()?).ok()
        });
        assert!(process.is_overdue());

        let result = process.stop().unwrap();

        assert!(!result.has_passed);
        assert!(result.output.starts_with("waiting\n\nThe test was stopped"), "{}", result.output);
        assert!(result.output.contains(test.executable.to_str().unwrap()), "{}", result.output);
        assert_eq!(fs::read_to_string(failure_log_path(directory.path(), &test)).unwrap(), result.output);
        wait_for("the server to exit", || if server.is_alive() { None } else { Some(()) });
    }
}

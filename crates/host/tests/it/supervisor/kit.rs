//! Test fixtures: a directory for one child, and helpers that wait with a timeout.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use forest_basics::testing::write_script;
use forest_basics::wait::Poller;
use forest_host::supervisor::{
    ChildCommand, ChildProcessPhase, ChildProcessStatus, ChildProcessSupervisorHandle, SupervisorFactory,
    SupervisorLimits,
};
use rustix::process::{Pid, Signal, kill_process};

/// Timeout after which a test counts as hung.
pub(super) const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// A script that runs until it is stopped.
pub(super) const LONG_RUNNING_SCRIPT: &str = "echo up; exec sleep 1000";

/// A state directory that contains a script. Dropping it kills every process started in it.
pub(super) struct ChildProcessFixture {
    pub(super) dir: tempfile::TempDir,
}

impl ChildProcessFixture {
    pub(super) fn new(script: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let fixture = Self { dir };
        fixture.write_script(script);
        fixture
    }

    /// Replaces the test child process's script atomically, as an upgrade would.
    pub(super) fn write_script(&self, body: &str) {
        write_script(&self.script_path(), &format!("#!/bin/sh\n{body}\n"));
    }

    pub(super) fn script_path(&self) -> PathBuf {
        self.dir.path().join("script")
    }

    pub(super) fn records_path(&self) -> PathBuf {
        self.dir.path().join("children.json")
    }

    /// Returns the command that runs the test child's script. Its working directory identifies the processes of this
    /// test.
    pub(super) fn command(&self) -> ChildCommand {
        ChildCommand::new(self.script_path()).cwd(self.dir.path())
    }

    /// Starts a new supervisor, as the next agent would.
    pub(super) fn supervise(&self) -> ChildProcessSupervisorHandle {
        supervise(self.dir.path())
    }

    /// Returns the running process group leaders that were started in the fixture's directory.
    pub(super) fn group_leaders(&self) -> Vec<i32> {
        let pids = self.pids();
        pids.into_iter().filter(|pid| process_group(*pid) == Some(*pid)).collect()
    }

    /// Returns all running processes that were started in the fixture's directory.
    pub(super) fn pids(&self) -> Vec<i32> {
        let entries = std::fs::read_dir("/proc").unwrap().flatten();
        let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        let is_in_dir = |pid: &i32| {
            std::fs::read_link(format!("/proc/{pid}/cwd")).is_ok_and(|cwd| cwd == self.dir.path())
        };
        pids.filter(is_in_dir).filter(|pid| is_alive(*pid)).collect()
    }

    /// Returns the processes that have finished their final exec, of `sleep`. A process has no visible environment
    /// during an exec, and the agent waits for that only briefly.
    pub(super) fn sleep_pids(&self) -> Vec<i32> {
        let is_sleep = |pid: &i32| {
            std::fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| line == b"sleep\x001000\0")
        };
        self.pids().into_iter().filter(is_sleep).collect()
    }

    /// Waits until every process started in the fixture's directory has exited.
    pub(super) async fn wait_until_all_exited(&self) {
        eventually("all processes to exit", || self.pids().is_empty()).await;
    }
}

impl Drop for ChildProcessFixture {
    fn drop(&mut self) {
        for pid in self.pids() {
            send_signal(pid, Signal::KILL);
        }
    }
}

/// A process that no agent started. Dropping it kills the process.
pub(super) struct UnrelatedProcess(std::process::Child);

impl UnrelatedProcess {
    pub(super) fn start(command: &mut std::process::Command) -> Self {
        Self(command.stdin(Stdio::null()).stdout(Stdio::null()).spawn().unwrap())
    }

    pub(super) fn pid(&self) -> i32 {
        self.0.id().cast_signed()
    }
}

impl Drop for UnrelatedProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Starts a supervisor for the child process in `dir`, with short timeouts.
pub(super) fn supervise(dir: &Path) -> ChildProcessSupervisorHandle {
    let env = vec![("PATH".into(), "/usr/bin:/bin".into())];
    let factory = SupervisorFactory::open(dir, dir, env).unwrap();
    factory.supervise("engine", limits())
}

fn limits() -> SupervisorLimits {
    let mut limits = SupervisorLimits {
        backoff_initial: Duration::from_millis(10),
        backoff_max: Duration::from_millis(50),
        stable_after: Duration::from_millis(100),
        stop_grace_period: Duration::from_secs(6),
        sigterm_warn_after: Duration::from_millis(100),
        kill_timeout: TEST_TIMEOUT,
        ..SupervisorLimits::default()
    };
    limits.log.poll_interval = Duration::from_millis(20);
    limits
}

/// Waits until the child process's status satisfies `predicate`.
pub(super) async fn wait_for(
    handle: &ChildProcessSupervisorHandle,
    description: &str,
    predicate: impl Fn(&ChildProcessStatus) -> bool,
) -> ChildProcessStatus {
    let mut status = handle.status();
    let result = tokio::time::timeout(TEST_TIMEOUT, status.wait_for(|status| predicate(status))).await;
    match result {
        Ok(result) => result.unwrap().clone(),
        Err(_) => panic!("timed out waiting for {description}; last status: {:#?}", handle.status().borrow()),
    }
}

/// Waits until the child process is running, and returns its pid.
pub(super) async fn wait_until_running(handle: &ChildProcessSupervisorHandle) -> i32 {
    let is_running = |status: &ChildProcessStatus| matches!(status.phase, ChildProcessPhase::Running { .. });
    let status = wait_for(handle, "the child to run", is_running).await;
    status.pid().unwrap().cast_signed()
}

/// Waits until `condition` holds.
pub(super) async fn eventually(description: &str, condition: impl Fn() -> bool) {
    let poller = Poller::new(TEST_TIMEOUT, Duration::from_millis(5));
    while !condition() {
        assert!(poller.pause().await, "timed out waiting for {description}");
    }
}

/// Returns whether the process exists and is not a zombie.
pub(super) fn is_alive(pid: i32) -> bool {
    stat_fields(pid).is_some_and(|fields| fields[0] != "Z")
}

fn process_group(pid: i32) -> Option<i32> {
    stat_fields(pid)?[2].parse().ok()
}

fn stat_fields(pid: i32) -> Option<Vec<String>> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let (_, rest) = stat.rsplit_once(") ")?;
    Some(rest.split(' ').map(str::to_owned).collect())
}

pub(super) fn send_signal(pid: i32, signal: Signal) {
    // The process may already have exited.
    let _ = kill_process(Pid::from_raw(pid).unwrap(), signal);
}

//! Test fixtures: a directory for one child, and helpers that wait with a timeout.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use forest_agent::testing::child::{ChildPhase, ChildStatus, Children, Command, Limits, SupervisorHandle};
use rustix::process::{Pid, Signal, kill_process};

/// Timeout after which a test counts as hung.
pub(super) const BOUND: Duration = Duration::from_secs(60);

/// A script that runs until it is stopped.
pub(super) const LIVES: &str = "echo up; exec sleep 1000";

/// A state directory that contains a script. Dropping it kills every process started in it.
pub(super) struct Place {
    pub(super) dir: tempfile::TempDir,
}

impl Place {
    pub(super) fn new(script: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let place = Self { dir };
        place.script(script);
        place
    }

    /// Replaces the script atomically, as an upgrade would.
    pub(super) fn script(&self, body: &str) {
        put_program(&self.program(), &format!("#!/bin/sh\n{body}\n"));
    }

    pub(super) fn program(&self) -> PathBuf {
        self.dir.path().join("script")
    }

    pub(super) fn records(&self) -> PathBuf {
        self.dir.path().join("children.json")
    }

    /// Returns the command that runs the script. Its working directory identifies the processes of this test.
    pub(super) fn command(&self) -> Command {
        Command::new(self.program()).cwd(self.dir.path())
    }

    /// Starts a new supervisor, as the next agent would.
    pub(super) fn supervise(&self) -> SupervisorHandle {
        supervise(self.dir.path())
    }

    /// Returns the running process group leaders that were started in this directory.
    pub(super) fn leaders(&self) -> Vec<i32> {
        let pids = self.pids();
        pids.into_iter().filter(|pid| group(*pid) == Some(*pid)).collect()
    }

    /// Returns all running processes that were started in this directory.
    pub(super) fn pids(&self) -> Vec<i32> {
        let entries = std::fs::read_dir("/proc").unwrap().flatten();
        let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        let here = |pid: &i32| {
            std::fs::read_link(format!("/proc/{pid}/cwd")).is_ok_and(|cwd| cwd == self.dir.path())
        };
        pids.filter(here).filter(|pid| alive(*pid)).collect()
    }

    /// Returns the processes that have finished their final exec, of `sleep`. A process has no visible environment
    /// during an exec, and the agent waits for that only briefly.
    pub(super) fn sleepers(&self) -> Vec<i32> {
        let sleeps = |pid: &i32| {
            std::fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| line == b"sleep\x001000\0")
        };
        self.pids().into_iter().filter(sleeps).collect()
    }

    /// Waits until every process started in this directory has exited.
    pub(super) async fn nothing_left(&self) {
        eventually("all processes to exit", || self.pids().is_empty()).await;
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        for pid in self.pids() {
            signal(pid, Signal::KILL);
        }
    }
}

/// Replaces `path` with an executable. A separate process writes it, because a child that another test is spawning
/// would inherit the open descriptor, and a file that is open for writing cannot be executed.
pub(super) fn put_program(path: &Path, text: &str) {
    let write = "printf %s \"$3\" >\"$1\" && chmod 755 \"$1\" && mv \"$1\" \"$2\"";
    let temp = path.with_extension("new");
    let mut shell = std::process::Command::new("/bin/sh");
    let status = shell.args(["-c", write, "sh"]).args([&temp, path]).arg(text).status();
    assert!(status.unwrap().success());
}

/// A process that no agent started. Dropping it kills the process.
pub(super) struct Stranger(std::process::Child);

impl Stranger {
    pub(super) fn start(command: &mut std::process::Command) -> Self {
        Self(command.stdin(Stdio::null()).stdout(Stdio::null()).spawn().unwrap())
    }

    pub(super) fn pid(&self) -> i32 {
        self.0.id().cast_signed()
    }
}

impl Drop for Stranger {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Starts a supervisor for the child in `dir`, with short timeouts.
pub(super) fn supervise(dir: &Path) -> SupervisorHandle {
    let env = vec![("PATH".into(), "/usr/bin:/bin".into())];
    let children = Children::open(dir, dir, env).unwrap();
    children.supervise("engine", limits())
}

fn limits() -> Limits {
    let mut limits = Limits {
        backoff_first: Duration::from_millis(10),
        backoff_max: Duration::from_millis(50),
        healthy_reset: Duration::from_millis(100),
        grace: Duration::from_secs(6),
        term_patience: Duration::from_millis(100),
        kill_wait: BOUND,
        ..Limits::default()
    };
    limits.log.poll = Duration::from_millis(20);
    limits
}

/// Waits until the status satisfies `predicate`.
pub(super) async fn wait_for(
    handle: &SupervisorHandle,
    what: &str,
    wanted: impl Fn(&ChildStatus) -> bool,
) -> ChildStatus {
    let mut status = handle.status();
    let found = tokio::time::timeout(BOUND, status.wait_for(|status| wanted(status))).await;
    match found {
        Ok(found) => found.unwrap().clone(),
        Err(_) => panic!("timed out waiting for {what}; last status: {:#?}", handle.status().borrow()),
    }
}

/// Waits until the child is running, and returns its pid.
pub(super) async fn running(handle: &SupervisorHandle) -> i32 {
    let runs = |status: &ChildStatus| matches!(status.phase, ChildPhase::Running { .. });
    let status = wait_for(handle, "the child to run", runs).await;
    status.pid().unwrap().cast_signed()
}

/// Waits until `condition` holds.
pub(super) async fn eventually(what: &str, condition: impl Fn() -> bool) {
    let started = std::time::Instant::now();
    while !condition() {
        assert!(started.elapsed() < BOUND, "timed out waiting for {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Returns whether the process exists and is not a zombie.
pub(super) fn alive(pid: i32) -> bool {
    fields(pid).is_some_and(|fields| fields[0] != "Z")
}

fn group(pid: i32) -> Option<i32> {
    fields(pid)?[2].parse().ok()
}

fn fields(pid: i32) -> Option<Vec<String>> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let (_, rest) = stat.rsplit_once(") ")?;
    Some(rest.split(' ').map(str::to_owned).collect())
}

pub(super) fn signal(pid: i32, signal: Signal) {
    // The process may already have exited.
    let _ = kill_process(Pid::from_raw(pid).unwrap(), signal);
}

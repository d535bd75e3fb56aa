//! Stops the processes that tests leave behind.
//!
//! Agents and their servers are designed to outlive the process that started them, and an interrupted test cannot
//! clean up. This process becomes their subreaper (see `PR_SET_CHILD_SUBREAPER` in prctl(2)), so it finds them among
//! its own children and never signals an unrelated process.

use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use procfs::process::Process;
use rustix::process::{
    Pid, Signal, WaitOptions, WaitStatus, getpid, kill_process, set_child_subreaper, wait, waitpid,
};

/// Maximum wait for killed test processes to exit. A process that is blocked on a dead file system does not exit even
/// when it is killed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Makes this process the parent of every descendant whose own parent exits.
pub(super) fn adopt() -> anyhow::Result<()> {
    set_child_subreaper(Some(getpid())).context("failed to become a subreaper")
}

/// Collects one child that has exited, which is either a test or an adopted process.
pub(super) fn reap() -> Option<(Pid, WaitStatus)> {
    wait(WaitOptions::NOHANG).ok().flatten()
}

/// Kills all descendants. It repeats, because the children of a killed process are adopted next.
///
/// # Errors
/// Fails if a process is still there after [`EXIT_TIMEOUT`].
pub(super) fn kill_all() -> anyhow::Result<()> {
    let deadline = Instant::now() + EXIT_TIMEOUT;
    loop {
        let remaining = children_of(getpid());
        if remaining.is_empty() {
            return Ok(());
        }
        ensure!(Instant::now() < deadline, "test processes did not exit after SIGKILL: {remaining:?}");
        for child in remaining {
            let _ = kill_process(child, Signal::KILL);
            let _ = waitpid(Some(child), WaitOptions::NOHANG);
        }
        std::thread::yield_now();
    }
}

/// Kills `root` and its descendants, and returns their command lines. Those that this process has already adopted are
/// left to [`kill_all`].
pub(super) fn kill_tree(root: Pid) -> Vec<String> {
    // A stopped process neither starts nor reaps children, so their pids stay valid.
    let _ = kill_process(root, Signal::STOP);

    let mut command_lines = Vec::new();
    if let Ok(arguments) = Process::new(root.as_raw_pid()).and_then(|process| process.cmdline()) {
        command_lines.push(arguments.join(" "));
    }
    for child in children_of(root) {
        command_lines.extend(kill_tree(child));
    }

    let _ = kill_process(root, Signal::KILL);
    command_lines
}

fn children_of(parent: Pid) -> Vec<Pid> {
    let processes = procfs::process::all_processes().into_iter().flatten().flatten();
    let stats = processes.filter_map(|process| process.stat().ok());
    stats.filter(|stat| stat.ppid == parent.as_raw_pid()).filter_map(|stat| Pid::from_raw(stat.pid)).collect()
}

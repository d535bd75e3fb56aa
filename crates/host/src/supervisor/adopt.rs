//! Adopts a child that a previous agent left running, and kills the processes that a dead child left behind.
//!
//! If the child's record is from this boot and its pid has the recorded start time, that process is the child. If that
//! process is gone, the child has exited, and any process that carries its environment token is a leftover. All other
//! cases are resolved by searching `/proc/*/environ` for the token. These include a damaged or lost file, and a record
//! without a pid because the agent died during the spawn. A process that neither matches the record nor carries the
//! token is never touched, whatever its pid.

use std::collections::HashMap;
use std::ffi::OsString;
use std::io;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use forest_basics::platform::proc::{boot_id, stat};
use procfs::process::{Process, all_processes};
use rustix::process::Signal;

use super::pid_records::{ChildPidFileEntry, PidWithStartTime};
use super::{env_marker, process};

/// Maximum wait for killed leftover processes to exit. After it, the next child is started regardless.
const LEFTOVER_EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of 1 ms waits for a process to finish its exec. An exec takes a few milliseconds unless the machine
/// is under load.
const MAX_EXEC_POLLS: u32 = 500;

/// A running process that has one of this agent's marker tokens, which identify its children, in its environment.
#[derive(Debug)]
pub(super) struct AgentTaggedProcess {
    pub(super) id: PidWithStartTime,
    pub(super) fd: OwnedFd,
    pub(super) token: String,
    /// Hash of the child process's command, or `None` if no pid record has it.
    pub(super) command: Option<String>,
    group: i32,
}

/// Returns the running child whose environment marker token has `prefix`, if there is one, and kills the processes left
/// from its other runs. Blocks, usually for a few milliseconds.
pub(super) fn adopt(record: Option<&ChildPidFileEntry>, prefix: &str) -> Option<AgentTaggedProcess> {
    // A child that has never run needs only one scan of `/proc`, which all agents of a local forest read at once.
    if record.is_none() && marked_processes(prefix).is_empty() {
        return None;
    }
    let adopted = match record.map_or(PidFileProcessState::Unknown, check_record) {
        PidFileProcessState::Running(adopted) => Some(adopted),
        PidFileProcessState::Exited(exited_token) => {
            find_by_token(None, prefix, |token| token != exited_token)
        }
        PidFileProcessState::Unknown => find_by_token(record, prefix, |_| true),
    };
    let token = adopted.as_ref().map(|adopted| adopted.token.as_str());
    kill_matching(prefix, |candidate| Some(candidate) != token);
    adopted
}

/// Kills every process that still carries `token` in its environment, that is, the leftovers of a child that has
/// exited.
pub(super) fn kill_leftovers(token: &str) {
    let prefix = token.split('.').next().unwrap_or_default();
    kill_matching(prefix, |candidate| candidate == token);
}

/// The state of a child process according to its pid record.
enum PidFileProcessState<'a> {
    Running(AgentTaggedProcess),
    /// The recorded child has exited. Any process that still has this token in its environment is a leftover.
    Exited(&'a str),
    /// The child process's pid record is inconclusive, for example because it is from another boot or has no pid yet.
    Unknown,
}

fn check_record(record: &ChildPidFileEntry) -> PidFileProcessState<'_> {
    let Some(id) = record.process else {
        return PidFileProcessState::Unknown;
    };
    // A pid and a start time identify a process only within one boot.
    if !boot_id().is_ok_and(|boot| boot == record.boot_id) {
        return PidFileProcessState::Unknown;
    }

    // Open the pidfd before reading the start time. The pidfd then refers either to the process whose start time is
    // read or to one that has exited.
    let fd = process::open_pidfd(id.pid);
    let stat = match stat(id.pid.unsigned_abs()) {
        Ok(stat) => stat,
        Err(err) if err.kind() == io::ErrorKind::NotFound => {
            return PidFileProcessState::Exited(&record.token);
        }
        Err(_) => return PidFileProcessState::Unknown,
    };

    let is_own_child = stat.ppid == std::process::id().cast_signed();
    if stat.starttime != id.start_time || (stat.state == 'Z' && !is_own_child) {
        return PidFileProcessState::Exited(&record.token);
    }

    fd.map_or(PidFileProcessState::Unknown, |fd| {
        PidFileProcessState::Running(AgentTaggedProcess {
            id,
            fd,
            token: record.token.clone(),
            command: Some(record.command.clone()),
            group: stat.pgrp,
        })
    })
}

/// Finds the child among the processes with an accepted marker token in their environment. Only process group leaders
/// qualify, because the child's descendants inherit the token. If there are several, the oldest is chosen.
fn find_by_token(
    record: Option<&ChildPidFileEntry>,
    prefix: &str,
    accepts: impl Fn(&str) -> bool,
) -> Option<AgentTaggedProcess> {
    let leaders = marked_processes(prefix)
        .into_iter()
        .filter(|candidate| candidate.group == candidate.id.pid && accepts(&candidate.token));
    let leader = leaders.min_by_key(|candidate| candidate.id.start_time)?;
    let record = record.filter(|record| record.token == leader.token);
    Some(AgentTaggedProcess { command: record.map(|record| record.command.clone()), ..leader })
}

/// Kills the processes with an unwanted marker token in their environment. Repeats until none is left, because a dying
/// parent may just have forked.
fn kill_matching(prefix: &str, should_kill: impl Fn(&str) -> bool) {
    let deadline = Instant::now() + LEFTOVER_EXIT_TIMEOUT;
    loop {
        let mut leftovers = marked_processes(prefix);
        leftovers.retain(|candidate| should_kill(&candidate.token));
        if leftovers.is_empty() || Instant::now() >= deadline {
            return;
        }
        for candidate in &leftovers {
            tracing::warn!(pid = candidate.id.pid, "killing leftover process of an exited child");
            if let Err(err) = process::send_signal(&candidate.fd, Signal::KILL) {
                tracing::warn!(pid = candidate.id.pid, %err, "failed to kill leftover process");
            }
        }
        for candidate in &leftovers {
            process::has_exited_within(&candidate.fd, deadline.saturating_duration_since(Instant::now()));
        }
    }
}

fn marked_processes(prefix: &str) -> Vec<AgentTaggedProcess> {
    let candidates = all_processes().into_iter().flatten().flatten();
    candidates.filter_map(|candidate| marked_process(&candidate, prefix)).collect()
}

/// Returns `candidate` if it has in its environment a marker token with `prefix`. Errors are ignored, because they
/// mean that the process exited while `/proc` was being read or that the agent may not inspect it.
fn marked_process(candidate: &Process, prefix: &str) -> Option<AgentTaggedProcess> {
    let token = env_marker::find(&read_environ(candidate)?, prefix)?;
    let fd = process::open_pidfd(candidate.pid).ok()?;
    // `candidate` holds its directory in /proc open, so this fails if the pid was reused before the pidfd was opened.
    let stat = candidate.stat().ok()?;
    let id = PidWithStartTime { pid: candidate.pid, start_time: stat.starttime };
    Some(AgentTaggedProcess { id, fd, token, command: None, group: stat.pgrp })
}

/// Reads the environment of a process. Retries an empty result, because the environment is empty during an exec.
fn read_environ(candidate: &Process) -> Option<HashMap<OsString, OsString>> {
    let mut empty_reads = 0;
    for _ in 0..MAX_EXEC_POLLS {
        let environ = candidate.environ().ok()?;
        // The arguments are also empty during an exec. Kernel threads and zombies have neither, but they have no
        // executable either.
        candidate.exe().ok()?;
        let in_exec = candidate.cmdline().is_ok_and(|arguments| arguments.is_empty());
        empty_reads += u32::from(!in_exec);
        if !environ.is_empty() || empty_reads > 2 {
            return Some(environ);
        }
        process::has_exited_within(process::open_pidfd(candidate.pid).ok()?, Duration::from_millis(1));
    }
    None
}

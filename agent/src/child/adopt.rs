//! Adopts a child that a previous agent left running, and kills the processes that a dead child left behind.
//!
//! If the child's record is from this boot and its pid has the recorded start time, that process is the child. If that
//! process is gone, the child has exited, and any process that carries its environment token is a leftover. All other
//! cases are resolved by searching `/proc/*/environ` for the token. These include a damaged or lost file, and a record
//! without a pid because the agent died during the spawn. A process that neither matches the record nor carries the
//! token is never touched, whatever its pid.

use std::io;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use forest_core::proc::{Stat, boot_id, stat};

use super::process;
use super::record::{ProcessId, Record};
use super::token;

/// Maximum wait for killed leftover processes to exit. After it, the next child is started regardless.
const LEFTOVERS_WAIT: Duration = Duration::from_secs(5);

/// Maximum number of 1 ms waits for a process to finish its exec. An exec takes a few milliseconds unless the machine
/// is under load.
const EXEC_LOOKS: u32 = 500;

/// A child that was already running when the supervisor started.
#[derive(Debug)]
pub(super) struct Adopted {
    pub(super) id: ProcessId,
    pub(super) fd: OwnedFd,
    pub(super) token: String,
    /// Digest of the child's command, or `None` if no record has it.
    pub(super) command: Option<String>,
}

/// A process that has one of this agent's tokens in its environment.
struct Bearer {
    id: ProcessId,
    fd: OwnedFd,
    stat: Stat,
    token: String,
}

/// Returns the running child whose token has `prefix`, if there is one, and kills the processes left from its other
/// runs. Blocks, usually for a few milliseconds.
pub(super) fn adopt(record: Option<&Record>, prefix: &str) -> Option<Adopted> {
    let adopted = match record.map_or(Recorded::Unknown, recorded) {
        Recorded::Lives(adopted) => Some(adopted),
        Recorded::Gone(dead) => by_token(None, prefix, |token| token != dead),
        Recorded::Unknown => by_token(record, prefix, |_| true),
    };
    let token = adopted.as_ref().map(|adopted| adopted.token.as_str());
    clear(prefix, |bearer| Some(bearer) != token);
    adopted
}

/// Kills every process that still carries `token`, that is, the leftovers of a child that has exited.
pub(super) fn sweep(token: &str) {
    let prefix = token.split('.').next().unwrap_or_default();
    clear(prefix, |bearer| bearer == token);
}

/// The state of a child according to its record.
enum Recorded<'a> {
    Lives(Adopted),
    /// The process has exited. Any process that still carries this token is a leftover.
    Gone(&'a str),
    /// The record is inconclusive, for example because it is from another boot or has no pid yet.
    Unknown,
}

fn recorded(record: &Record) -> Recorded<'_> {
    let Some(id) = record.process.filter(|_| boot_id().is_ok_and(|boot| boot == record.boot_id)) else {
        return Recorded::Unknown;
    };
    // Open the pidfd before reading the start time. The pidfd then refers either to the process whose start time is
    // read or to one that has exited.
    let fd = process::open(id.pid);
    let stat = match stat(id.pid.unsigned_abs()) {
        Ok(stat) => stat,
        Err(err) if err.kind() == io::ErrorKind::NotFound => return Recorded::Gone(&record.token),
        Err(_) => return Recorded::Unknown,
    };
    let ours = stat.parent == std::process::id().cast_signed();
    if stat.start_time != id.start_time || (stat.state == 'Z' && !ours) {
        return Recorded::Gone(&record.token);
    }
    fd.map_or(Recorded::Unknown, |fd| {
        Recorded::Lives(Adopted {
            id,
            fd,
            token: record.token.clone(),
            command: Some(record.command.clone()),
        })
    })
}

/// Finds the child among the processes with an accepted token. Only process group leaders qualify, because the
/// child's descendants inherit the token. If there are several, the oldest is chosen.
fn by_token(record: Option<&Record>, prefix: &str, may: impl Fn(&str) -> bool) -> Option<Adopted> {
    let leaders = bearers(prefix).into_iter().filter(|b| b.stat.group == b.id.pid && may(&b.token));
    let leader = leaders.min_by_key(|bearer| bearer.stat.start_time)?;
    let record = record.filter(|record| record.token == leader.token);
    Some(Adopted {
        id: leader.id,
        fd: leader.fd,
        token: leader.token,
        command: record.map(|record| record.command.clone()),
    })
}

/// Kills the processes with an unwanted token. Repeats until none is left, because a dying parent may just have forked.
fn clear(prefix: &str, unwanted: impl Fn(&str) -> bool) {
    let until = Instant::now() + LEFTOVERS_WAIT;
    loop {
        let mut left = bearers(prefix);
        left.retain(|bearer| unwanted(&bearer.token));
        if left.is_empty() || Instant::now() >= until {
            return;
        }
        for bearer in &left {
            tracing::warn!(pid = bearer.id.pid, "killing leftover process of an exited child");
            if let Err(err) = process::kill(&bearer.fd) {
                tracing::warn!(pid = bearer.id.pid, %err, "failed to kill leftover process");
            }
        }
        for bearer in &left {
            process::gone(&bearer.fd, until.saturating_duration_since(Instant::now()));
        }
    }
}

fn bearers(prefix: &str) -> Vec<Bearer> {
    let Ok(entries) = std::fs::read_dir("/proc") else {
        return Vec::new();
    };
    let names = entries.flatten().filter_map(|entry| entry.file_name().into_string().ok());
    let pids = names.filter_map(|name| name.parse::<i32>().ok());
    pids.filter_map(|pid| bearer(pid, prefix)).collect()
}

/// Returns process `pid` if it carries a token with `prefix`. Errors are ignored, because they mean that the process
/// exited while `/proc` was being read or that the agent may not inspect it.
fn bearer(pid: i32, prefix: &str) -> Option<Bearer> {
    token::find(&environ(pid)?, prefix)?;
    let fd = process::open(pid).ok()?;
    let stat = stat(pid.unsigned_abs()).ok()?;
    // Read the token again now that the pidfd is open, because the pid may have been reused.
    let token = token::find(&environ(pid)?, prefix)?;
    let start_time = stat.start_time;
    let id = ProcessId { pid, start_time };
    Some(Bearer { id, fd, stat, token })
}

/// Reads the environment of a process. Retries an empty result, because the environment is empty during an exec.
fn environ(pid: i32) -> Option<Vec<u8>> {
    let mut empty = 0;
    for _ in 0..EXEC_LOOKS {
        let environ = std::fs::read(format!("/proc/{pid}/environ")).ok()?;
        // The arguments are also empty during an exec. Kernel threads and zombies have neither, but they have no
        // executable either.
        std::fs::read_link(format!("/proc/{pid}/exe")).ok()?;
        let in_exec = std::fs::read(format!("/proc/{pid}/cmdline")).ok()?.is_empty();
        empty += u32::from(!in_exec);
        if !environ.is_empty() || empty > 2 {
            return Some(environ);
        }
        process::gone(process::open(pid).ok()?, Duration::from_millis(1));
    }
    None
}

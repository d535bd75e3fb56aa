//! Inspects a test's processes through `/proc` and sends signals to them.

use std::fs;
use std::path::Path;

use rustix::process::{Pid, Signal, kill_process};

/// Returns whether the process is running. A zombie is not.
#[must_use]
pub fn is_running(pid: u32) -> bool {
    state(pid).is_some_and(|state| state != 'Z' && state != 'X')
}

/// Returns the process's state letter, or `None` if it does not exist.
#[must_use]
pub fn state(pid: u32) -> Option<char> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat.rsplit_once(") ")?.1.chars().next()
}

/// Returns the number of threads in the process.
#[must_use]
pub fn thread_count(pid: u32) -> usize {
    fs::read_dir(format!("/proc/{pid}/task")).map_or(0, Iterator::count)
}

/// Returns the process's resident memory in bytes, or 0 if it does not exist.
#[must_use]
pub fn resident_memory(pid: u32) -> u64 {
    status_field(pid, "VmRSS:") << 10
}

/// Returns the process's peak resident memory, in KiB.
///
/// A later reading may be lower. The kernel reports the greater of a high-water mark and the current value, and does
/// not update the mark every time it reclaims pages.
#[must_use]
pub fn peak_memory(pid: u32) -> u64 {
    status_field(pid, "VmHWM:")
}

/// Returns a value from `/proc/PID/status` in KiB, or 0 if the process does not exist.
fn status_field(pid: u32, key: &str) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let value = status.lines().find_map(|line| line.strip_prefix(key)).unwrap_or_default();
    value.trim().trim_end_matches(" kB").parse().unwrap_or_default()
}

/// Sends a signal. Does nothing if the process does not exist.
pub fn signal(pid: u32, signal: Signal) {
    if let Some(pid) = i32::try_from(pid).ok().and_then(Pid::from_raw) {
        let _ = kill_process(pid, signal);
    }
}

/// Returns the pid and command line of every other process whose command line or environment contains `dir`. This finds
/// the processes that a test's agents left behind.
#[must_use]
pub fn processes_using(dir: &Path) -> Vec<(u32, String)> {
    let name = dir.to_string_lossy().into_owned();
    let Ok(entries) = fs::read_dir("/proc") else {
        return Vec::new();
    };
    entries
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
        .filter(|pid| *pid != std::process::id() && is_running(*pid))
        .filter_map(|pid| {
            let command = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
            let command = String::from_utf8_lossy(&command).replace('\0', " ");
            let environment = fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
            let mentions_dir =
                command.contains(&name) || String::from_utf8_lossy(&environment).contains(&name);
            mentions_dir.then_some((pid, command))
        })
        .collect()
}

/// Returns the process's start time in clock ticks since boot. Together with the pid, it identifies a process even if
/// the pid is reused.
#[must_use]
pub fn start_time(pid: u32) -> Option<u64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat.rsplit_once(") ")?.1.split(' ').nth(19)?.parse().ok()
}

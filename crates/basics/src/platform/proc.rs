//! Reads the process information in /proc that several programs need. Every function fails unless the system is
//! Linux.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// Returns the path of `entry` in /proc, such as `net/tcp` or `1/cmdline`.
///
/// # Errors
/// Fails with [`io::ErrorKind::Unsupported`] unless the system is Linux.
pub fn path(entry: &str) -> io::Result<PathBuf> {
    if super::is_linux() {
        Ok(Path::new("/proc").join(entry))
    } else {
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// Selected fields of `/proc/PID/stat`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProcessStat {
    /// The one-letter process state. `Z` is a zombie.
    pub state: char,
    /// The parent's pid.
    pub parent: i32,
    /// The process group id.
    pub group: i32,
    /// Start time in clock ticks since boot. It distinguishes the process from a later one that reuses the pid.
    pub start_time: u64,
    /// CPU time of all threads in user and kernel mode, in clock ticks of 10 ms.
    pub cpu_ticks: u64,
}

/// Reads the status of process `pid`.
///
/// # Errors
/// Fails if the file cannot be read or parsed, for example because the process does not exist.
pub fn stat(pid: u32) -> io::Result<ProcessStat> {
    let text = fs::read_to_string(path(&format!("{pid}/stat"))?)?;
    parse_stat(&text)
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "unexpected format of /proc/PID/stat"))
}

fn parse_stat(text: &str) -> Option<ProcessStat> {
    // The second field is the command name in parentheses. It may contain anything, including parentheses.
    let (_, rest) = text.rsplit_once(") ")?;
    let fields: Vec<&str> = rest.split_ascii_whitespace().collect();
    Some(ProcessStat {
        state: fields.first()?.chars().next()?,
        parent: fields.get(1)?.parse().ok()?,
        group: fields.get(2)?.parse().ok()?,
        start_time: fields.get(19)?.parse().ok()?,
        cpu_ticks: fields.get(11)?.parse::<u64>().ok()?.saturating_add(fields.get(12)?.parse().ok()?),
    })
}

/// Returns the number of bytes that process `pid` has read from files and sockets, including the page cache.
///
/// # Errors
/// Fails if the process does not exist or may not be inspected, or if the kernel has no I/O accounting.
pub fn bytes_read(pid: u32) -> io::Result<u64> {
    let text = fs::read_to_string(path(&format!("{pid}/io"))?)?;
    let bytes = text.lines().find_map(|line| line.strip_prefix("rchar: ")?.parse().ok());
    bytes.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "unexpected format of /proc/PID/io"))
}

/// Returns the kernel's id of the current boot.
///
/// # Errors
/// Fails if the file in /proc cannot be read.
pub fn boot_id() -> io::Result<String> {
    let id = fs::read_to_string(path("sys/kernel/random/boot_id")?)?;
    Ok(id.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_pid_stat_parser_handles_a_command_name_with_parentheses() {
        let fields: Vec<String> = (3..=22).map(|n| n.to_string()).collect();
        let text = format!("7 (a) R 1 (b)) S {}", fields[1..].join(" "));
        let expected = ProcessStat { state: 'S', parent: 4, group: 5, start_time: 22, cpu_ticks: 14 + 15 };
        assert_eq!(parse_stat(&text), Some(expected));
        assert_eq!(parse_stat("7 (a"), None);
        assert!(stat(std::process::id()).unwrap().start_time > 0);
    }
}

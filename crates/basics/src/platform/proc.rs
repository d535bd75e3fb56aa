//! Reads the process information in /proc that several programs need. Every function fails unless the system is
//! Linux.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use procfs_core::FromRead;
use procfs_core::process::{Io, Stat};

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

/// Reads the status of process `pid`.
///
/// # Errors
/// Fails if the file cannot be read or parsed, for example because the process does not exist.
pub fn stat(pid: u32) -> io::Result<Stat> {
    parse(&format!("{pid}/stat"))
}

/// Returns the number of bytes that process `pid` has read from files and sockets, including the page cache.
///
/// # Errors
/// Fails if the process does not exist or may not be inspected, or if the kernel has no I/O accounting.
pub fn bytes_read(pid: u32) -> io::Result<u64> {
    Ok(parse::<Io>(&format!("{pid}/io"))?.rchar)
}

/// Returns the kernel's id of the current boot.
///
/// # Errors
/// Fails if the file in /proc cannot be read.
pub fn boot_id() -> io::Result<String> {
    let id = fs::read_to_string(path("sys/kernel/random/boot_id")?)?;
    Ok(id.trim().to_owned())
}

fn parse<T: FromRead>(entry: &str) -> io::Result<T> {
    let text = fs::read(path(entry)?)?;
    T::from_read(text.as_slice()).map_err(|err| io::Error::new(io::ErrorKind::InvalidData, err))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The supervisor concludes from this kind of error that a child has exited.
    #[test]
    fn status_of_a_missing_process_is_not_found() {
        assert!(stat(std::process::id()).unwrap().starttime > 0);
        assert_eq!(stat(u32::MAX).unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}

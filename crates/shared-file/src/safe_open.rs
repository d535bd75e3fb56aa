//! Opens files on the share safely. All access to the share's files goes through this module.
//!
//! Other machines write to the share, so a name may refer to anything: a symbolic link that escapes the directory, a
//! pipe that blocks its reader forever, or a file of several gigabytes.
//!
//! A path is therefore resolved only beneath the base directory, without following a symbolic link at any level.
//! Opening never blocks, and anything but a regular file is rejected with an error that names its type. The caller
//! opens the base directory, and may follow the links in the configured path to do so.

use std::fs::{File, OpenOptions};
use std::io::{self, Read as _};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use forest_basics::platform::fs::open_beneath;
use rustix::fs::{AtFlags, FileType, Mode, OFlags};
use rustix::io::Errno;

use crate::backend::MAX_SHARED_FILE_BYTES;

const BASE_OPEN_FLAGS: OFlags =
    OFlags::NONBLOCK.union(OFlags::NOCTTY).union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// The reason for refusing to read a path. It is returned inside an [`io::Error`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FileReadRefusalReason {
    /// The path is not a regular file. The value describes its type.
    #[error("expected a regular file, found {0}")]
    NotRegular(&'static str),
    /// The file is too large to be valid. The value is its size in bytes.
    #[error("{0} bytes exceed the limit of {MAX_SHARED_FILE_BYTES}")]
    TooLarge(u64),
}

impl FileReadRefusalReason {
    /// Extracts the reason for refusing to read a file from `err`, if it has one.
    #[must_use]
    pub fn from_io_error(err: &io::Error) -> Option<Self> {
        err.get_ref()?.downcast_ref().copied()
    }
}

impl From<FileReadRefusalReason> for io::Error {
    fn from(error: FileReadRefusalReason) -> Self {
        Self::other(error)
    }
}

/// Opens the regular file at `path` beneath `dir`. `mode` applies only if `flags` create the file.
///
/// # Errors
/// Returns the system error, or [`FileReadRefusalReason::NotRegular`] if the path is not a regular file.
pub fn open(dir: impl AsFd, path: &str, flags: OFlags, mode: Mode) -> io::Result<File> {
    let dir = dir.as_fd();
    let mode = if flags.contains(OFlags::CREATE) { mode } else { Mode::empty() };
    match open_beneath(dir, path, flags | BASE_OPEN_FLAGS, mode) {
        Ok(fd) => require_regular(File::from(fd)),
        Err(Errno::LOOP) => Err(FileReadRefusalReason::NotRegular("a symbolic link").into()),
        Err(Errno::ISDIR) => Err(FileReadRefusalReason::NotRegular("a directory").into()),
        // Some special files fail with these errors. `statat` is safe here, because the open just found no link in the
        // path.
        Err(errno @ (Errno::NXIO | Errno::NODEV | Errno::ACCESS | Errno::OPNOTSUPP)) => {
            let stat_result = rustix::fs::statat(dir, path, AtFlags::SYMLINK_NOFOLLOW);
            let special_type = stat_result
                .ok()
                .and_then(|stat| describe_special_file(FileType::from_raw_mode(stat.st_mode)));
            Err(special_type.map_or_else(
                || errno.into(),
                |description| FileReadRefusalReason::NotRegular(description).into(),
            ))
        }
        Err(errno) => Err(errno.into()),
    }
}

/// Opens the directory at `path` beneath `dir`.
///
/// # Errors
/// Returns the system error.
pub fn open_dir(dir: impl AsFd, path: &str) -> io::Result<OwnedFd> {
    let path = if path.is_empty() { "." } else { path };
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | BASE_OPEN_FLAGS;
    Ok(open_beneath(dir.as_fd(), path, flags, Mode::empty())?)
}

/// Reads the whole file at `path` beneath `dir`, opening it with the access mode `mode`.
///
/// # Errors
/// Fails like [`open`], or with [`FileReadRefusalReason::TooLarge`]. At most one byte more than the size limit is read.
pub fn read(dir: impl AsFd, path: &str, mode: OFlags) -> io::Result<Vec<u8>> {
    let file = open(dir, path, mode, Mode::empty())?;
    let size = file.metadata()?.len();
    let mut bytes = Vec::new();
    if size <= MAX_SHARED_FILE_BYTES {
        // The extra byte lets the read detect the end of the file without growing the buffer.
        bytes.reserve_exact(usize::try_from(size + 1).unwrap_or_default());
        file.take(MAX_SHARED_FILE_BYTES + 1).read_to_end(&mut bytes)?;
    }
    let size = size.max(bytes.len() as u64);
    if size > MAX_SHARED_FILE_BYTES { Err(FileReadRefusalReason::TooLarge(size).into()) } else { Ok(bytes) }
}

/// Opens a file whose full path comes from the configuration, such as a binary on the share, for reading.
///
/// Symbolic links are followed, because the operator chose the path. Opening still never blocks and accepts only a
/// regular file.
///
/// # Errors
/// Returns the system error, or [`FileReadRefusalReason::NotRegular`] if the path is not a regular file.
pub fn open_configured(path: &Path) -> io::Result<File> {
    let flags = i32::try_from((OFlags::NONBLOCK | OFlags::NOCTTY).bits()).unwrap_or_default();
    require_regular(OpenOptions::new().read(true).custom_flags(flags).open(path)?)
}

fn require_regular(file: File) -> io::Result<File> {
    match describe_special_file(FileType::from_raw_mode(rustix::fs::fstat(&file)?.st_mode)) {
        None => Ok(file),
        Some(description) => Err(FileReadRefusalReason::NotRegular(description).into()),
    }
}

/// Describes a file type, or returns `None` for a regular file.
fn describe_special_file(kind: FileType) -> Option<&'static str> {
    Some(match kind {
        FileType::RegularFile => return None,
        FileType::Directory => "a directory",
        FileType::Symlink => "a symbolic link",
        FileType::Fifo => "a pipe",
        FileType::Socket => "a socket",
        _ => "a device",
    })
}

#[cfg(test)]
mod tests;

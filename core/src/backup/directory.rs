//! Backup storage in a directory of a file system, such as the mounted share. No operation follows a symbolic link below
//! that directory.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, Dir, Mode, OFlags};
use rustix::io::Errno;

use super::{BackupError, BackupStorage};
use crate::platform::fs::sync_file;
use crate::reason::Reason;
use crate::registry::safe_open;
use crate::size::format_bytes;

const FILE_MODE: Mode = Mode::from_raw_mode(0o600);
const DIR_MODE: Mode = Mode::from_raw_mode(0o700);
/// Maximum number of names in a directory. A longer listing is an error, because a partial one could hide a manifest.
const MAX_LISTED_NAMES: usize = 100_000;
/// Backups leave this part of the file system free, within the two limits below.
const RESERVE_PERCENT: u64 = 5;
/// Enough for several copies of the largest possible registry.
const MIN_RESERVE_BYTES: u64 = 16_000_000;
/// Enough for the binaries of an upgrade.
const MAX_RESERVE_BYTES: u64 = 1_000_000_000;
/// Number of bytes after which the free space is read again, because others write to the file system too.
const SPACE_CHECK_INTERVAL_BYTES: u64 = 8 << 20;

/// An open directory that holds repositories.
#[derive(Debug)]
pub struct BackupDirectory {
    dir: OwnedFd,
    path: PathBuf,
}

impl BackupDirectory {
    /// Wraps the open directory `dir`, which messages call `path`.
    #[must_use]
    pub fn new(dir: OwnedFd, path: &Path) -> Self {
        Self { dir, path: path.to_owned() }
    }

    /// Opens the directory at `path`.
    ///
    /// # Errors
    /// Fails with `backup_storage` if it cannot be opened.
    pub fn at(path: &Path) -> Result<Self, BackupError> {
        let dir = rustix::fs::open(path, OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())
            .map_err(|errno| BackupError::io("open", &path.display().to_string(), &errno.into()))?;
        Ok(Self::new(dir, path))
    }

    pub(super) fn open_file(&self, path: &str, flags: OFlags) -> io::Result<File> {
        safe_open::open(&self.dir, path, flags, FILE_MODE)
    }

    /// Creates a file and any missing parents, and makes their names durable.
    pub(super) fn create_file(&self, path: &str, flags: OFlags) -> io::Result<File> {
        for (end, _) in path.match_indices('/') {
            let (parent, name) = self.open_parent(&path[..end])?;
            match rustix::fs::mkdirat(&parent, name, DIR_MODE) {
                Ok(()) => sync_dir(&parent)?,
                Err(Errno::EXIST) => {}
                Err(errno) => return Err(errno.into()),
            }
        }
        let file = self.open_file(path, OFlags::WRONLY | OFlags::CREATE | flags)?;
        sync_dir(&self.open_parent(path)?.0)?;
        Ok(file)
    }

    /// Durably gives a file another name in the same directory.
    pub(super) fn rename(&self, path: &str, new_name: &str) -> io::Result<()> {
        let (parent, name) = self.open_parent(path)?;
        rustix::fs::renameat(&parent, name, &parent, new_name)?;
        sync_dir(&parent)
    }

    fn open_parent<'a>(&self, path: &'a str) -> io::Result<(OwnedFd, &'a str)> {
        let (parent, name) = path.rsplit_once('/').unwrap_or(("", path));
        Ok((safe_open::open_dir(&self.dir, parent)?, name))
    }
}

fn sync_dir(dir: &OwnedFd) -> io::Result<()> {
    match rustix::fs::fsync(dir) {
        // Some network file systems cannot sync a directory.
        Ok(()) | Err(Errno::INVAL | Errno::NOSYS | Errno::NOTSUP) => Ok(()),
        Err(errno) => Err(errno.into()),
    }
}

impl BackupStorage for BackupDirectory {
    fn display_path(&self, path: &str) -> String {
        self.path.join(path).display().to_string()
    }

    fn list(&self, path: &str) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in Dir::new(safe_open::open_dir(&self.dir, path)?)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            if names.len() == MAX_LISTED_NAMES {
                return Err(io::Error::other(format!("it has more than {MAX_LISTED_NAMES} entries")));
            }
            if name != "." && name != ".." {
                names.push(name);
            }
        }
        Ok(names)
    }

    fn open(&self, path: &str) -> io::Result<Box<dyn Read + Send>> {
        Ok(Box::new(self.open_file(path, OFlags::RDONLY)?))
    }

    fn remove_file(&self, path: &str) -> io::Result<()> {
        let (parent, name) = self.open_parent(path)?;
        Ok(rustix::fs::unlinkat(parent, name, AtFlags::empty())?)
    }

    fn remove_empty_dir(&self, path: &str) -> io::Result<()> {
        let (parent, name) = self.open_parent(path)?;
        Ok(rustix::fs::unlinkat(parent, name, AtFlags::REMOVEDIR)?)
    }
}

/// A file of a backup in progress. It refuses to grow into the space that is reserved for the registry, and `flush` makes
/// it durable. Its errors wrap a [`BackupError`].
#[derive(Debug)]
pub struct ReserveKeepingFile {
    file: File,
    path: String,
    /// Number of bytes that may still be written. It never increases, because the free space that a file server reports
    /// does not count what this machine has yet to send.
    allowed_bytes: u64,
    bytes_until_check: u64,
}

impl ReserveKeepingFile {
    pub(super) fn new(file: File, path: String) -> Self {
        Self { file, path, allowed_bytes: u64::MAX, bytes_until_check: 0 }
    }

    fn claim_space(&mut self, bytes: u64) -> io::Result<()> {
        if bytes > self.bytes_until_check.min(self.allowed_bytes) {
            let stat = rustix::fs::fstatvfs(&self.file)?;
            let total = stat.f_blocks.saturating_mul(stat.f_frsize);
            let reserve = (total / 100 * RESERVE_PERCENT).clamp(MIN_RESERVE_BYTES, MAX_RESERVE_BYTES);
            // A file system that reports no size, as some FUSE mounts do, has no known limit.
            let free = if total == 0 { u64::MAX } else { stat.f_bavail.saturating_mul(stat.f_frsize) };
            self.allowed_bytes = self.allowed_bytes.min(free.saturating_sub(reserve));
            self.bytes_until_check = SPACE_CHECK_INTERVAL_BYTES;
            if bytes > self.allowed_bytes {
                let message = format!(
                    "there is no room for {}, because backups leave {} of the file system free",
                    self.path,
                    format_bytes(reserve)
                );
                return Err(BackupError::new(Reason::BackupTargetFull, message).into());
            }
        }
        self.allowed_bytes -= bytes;
        self.bytes_until_check = self.bytes_until_check.saturating_sub(bytes);
        Ok(())
    }
}

impl Write for ReserveKeepingFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let result = self.claim_space(bytes.len() as u64).and_then(|()| self.file.write_all(bytes));
        result.map_err(|err| BackupError::io("write", &self.path, &err))?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(sync_file(&self.file).map_err(|err| BackupError::io("write", &self.path, &err))?)
    }
}

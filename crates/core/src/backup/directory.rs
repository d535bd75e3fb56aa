//! Backup storage in a directory of a file system, such as the mounted share. No operation follows a symbolic link below
//! that directory.
//!
//! Agents run as root, and the operator who reads and deletes their backups may not. So a new file gets the owner and
//! group of its directory, and is open to all users who may write to that directory.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::{Path, PathBuf};

use forest_basics::fault::Fault;
use forest_basics::platform::fs::{can_sync_file_system, sync_file, sync_file_system};
use forest_basics::reason::Reason;
use forest_basics::size::format_bytes;
use forest_shared_file::safe_open;
use rustix::fs::{AtFlags, Dir, Gid, Mode, OFlags, Uid};
use rustix::io::Errno;

use super::{BackupStorage, FileSizes, StoredFileInfo, WritableBackupStorage};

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
    /// Whether one sync of the file system at the commit replaces those of all files and directories.
    defers_syncs: bool,
}

impl BackupDirectory {
    /// Wraps the open directory `dir`, which messages call `path`.
    #[must_use]
    pub fn new(dir: OwnedFd, path: &Path) -> Self {
        Self { defers_syncs: can_sync_file_system(dir.as_fd()), dir, path: path.to_owned() }
    }

    /// Opens the directory at `path`.
    ///
    /// # Errors
    /// Fails with `backup_storage` if it cannot be opened.
    pub fn at(path: &Path) -> Result<Self, Fault> {
        let dir = rustix::fs::open(path, OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())
            .map_err(|errno| Fault::backup_io("open", &path.display().to_string(), &errno.into()))?;
        Ok(Self::new(dir, path))
    }

    fn open_file(&self, path: &str, flags: OFlags) -> io::Result<File> {
        safe_open::open(&self.dir, path, flags, FILE_MODE)
    }

    /// Creates a file and any missing parents.
    fn create_file(&self, path: &str, flags: OFlags) -> io::Result<File> {
        for (end, _) in path.match_indices('/') {
            let (parent, name) = self.open_parent(&path[..end])?;
            match rustix::fs::mkdirat(&parent, name, DIR_MODE) {
                Ok(()) => self.adopt(&parent, &safe_open::open_dir(&parent, name)?, DIR_MODE)?,
                Err(Errno::EXIST) => {}
                Err(errno) => return Err(errno.into()),
            }
        }
        let file = self.open_file(path, OFlags::WRONLY | OFlags::CREATE | flags)?.into();
        self.adopt(&self.open_parent(path)?.0, &file, FILE_MODE)?;
        Ok(file.into())
    }

    /// Gives the new `entry` of `parent` its owner and group, and `owner_mode` to each class that may write to `parent`.
    fn adopt(&self, parent: &OwnedFd, entry: &OwnedFd, owner_mode: Mode) -> io::Result<()> {
        let stat = rustix::fs::fstat(parent)?;
        let own = rustix::fs::fstat(entry)?;
        let parent_mode = Mode::from_raw_mode(stat.st_mode);

        let mut mode = owner_mode;
        for (may_write, shift) in [(Mode::WGRP, 3), (Mode::WOTH, 6)] {
            if parent_mode.contains(may_write) {
                mode |= Mode::from_raw_mode(owner_mode.as_raw_mode() >> shift);
            }
        }
        if parent_mode.contains(Mode::SVTX) {
            // Only its owner may delete a file in such a directory, so only the owner may overwrite it.
            mode = if owner_mode == DIR_MODE { mode | Mode::SVTX } else { mode - Mode::WGRP - Mode::WOTH };
        }

        // An SMB mount has one owner and mode for all files, and only root can give a file away.
        if mode != owner_mode {
            let _ = rustix::fs::fchmod(entry, mode);
        }
        if (own.st_uid, own.st_gid) != (stat.st_uid, stat.st_gid) {
            let user = Some(Uid::from_raw(stat.st_uid));
            let group = Some(Gid::from_raw(stat.st_gid));
            let _ =
                rustix::fs::fchown(entry, user, group).or_else(|_| rustix::fs::fchown(entry, None, group));
        }

        if self.defers_syncs { Ok(()) } else { sync_dir(parent) }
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

    fn list_sizes(&self, path: &str) -> io::Result<FileSizes> {
        let dir = safe_open::open_dir(&self.dir, path)?;
        let mut sizes = FileSizes::new();
        for name in self.list(path)? {
            match rustix::fs::statat(&dir, name.as_str(), AtFlags::SYMLINK_NOFOLLOW) {
                Ok(stat) => drop(sizes.insert(name, stat.st_size.try_into().ok())),
                Err(Errno::NOENT) => {}
                Err(errno) => return Err(errno.into()),
            }
        }
        Ok(sizes)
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

impl WritableBackupStorage for BackupDirectory {
    fn create(&self, path: &str) -> io::Result<Box<dyn Write + Send>> {
        let file = self.create_file(path, OFlags::TRUNC)?;
        Ok(Box::new(ReserveKeepingFile::new(file, self.display_path(path), !self.defers_syncs)))
    }

    fn info(&self, path: &str) -> io::Result<StoredFileInfo> {
        let metadata = self.open_file(path, OFlags::RDONLY)?.metadata()?;
        Ok(StoredFileInfo { bytes: metadata.len(), modified: metadata.modified()? })
    }

    fn create_marker(&self, path: &str, content: &[u8]) -> io::Result<()> {
        let mut file = self.create_file(path, OFlags::EXCL)?;
        file.write_all(content).inspect_err(|_| drop(self.remove_file(path)))
    }

    /// The file is closed after each write, because an SMB server updates the modification time only then.
    fn rewrite_marker(&self, path: &str, content: &[u8]) -> io::Result<()> {
        let mut file = self.open_file(path, OFlags::WRONLY)?;
        file.write_all(content)?;
        file.set_len(content.len() as u64)
    }

    /// The marker becomes the manifest, so that one rename both checks it and publishes the backup.
    fn commit(&self, marker: &str, manifest: &str, content: &[u8]) -> io::Result<()> {
        if self.defers_syncs {
            sync_file_system(self.dir.as_fd())?;
        }
        let file = self.open_file(marker, OFlags::WRONLY | OFlags::TRUNC)?;
        let mut file = ReserveKeepingFile::new(file, self.display_path(marker), true);
        file.write_all(content)?;
        file.flush()?;
        drop(file);
        let (parent, name) = self.open_parent(marker)?;
        rustix::fs::renameat(&parent, name, &parent, self.open_parent(manifest)?.1)?;
        sync_dir(&parent)
    }
}

/// A file of a backup in progress. It refuses to grow into the space that is reserved for the registry. Its errors wrap a
/// [`Fault`].
struct ReserveKeepingFile {
    file: File,
    path: String,
    syncs_on_flush: bool,
    /// Number of bytes that may still be written. It never increases, because the free space that a file server reports
    /// does not count what this machine has yet to send.
    allowed_bytes: u64,
    bytes_until_check: u64,
}

impl ReserveKeepingFile {
    fn new(file: File, path: String, syncs_on_flush: bool) -> Self {
        Self { file, path, syncs_on_flush, allowed_bytes: u64::MAX, bytes_until_check: 0 }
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
                return Err(Fault::new(Reason::BackupTargetFull, message).into());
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
        result.map_err(|err| Fault::backup_io("write", &self.path, &err))?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.syncs_on_flush {
            sync_file(&self.file).map_err(|err| Fault::backup_io("write", &self.path, &err))?;
        }
        Ok(())
    }
}

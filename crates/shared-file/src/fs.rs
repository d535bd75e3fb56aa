//! The file system backend, for a plain directory or a mounted share.
//!
//! Every operation is relative to one directory descriptor that the caller has checked. Absolute paths are never used,
//! because the mountpoint of an unmounted share is an ordinary directory that must not be written to. New files have
//! mode 0600. A replaced file keeps its mode, and also its owner and group if permitted.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use forest_basics::platform;
use jiff::Timestamp;
use rustix::fs::{AtFlags, CWD, Dir, FileType, Gid, Mode, OFlags, RenameFlags, Stat, Uid};
use rustix::io::Errno;

use crate::backend::{
    BackendResult, DirectoryStorage, FileVersionTag, RegistryBackend, RegistryBackendError,
    RegistryBackendErrorKind, RegistryBackendOp, ReplaceFileRequest,
};
use crate::clock::Clock;
use crate::flock::{RegistryLeaseQueueHeadGuard, RegistryUpdateQueue};
use crate::safe_open::{self, FileReadRefusalReason};
use crate::timeouts::RegistryTimeouts;

/// The lock file on the share on which registry updaters queue. It is never renamed, replaced or removed.
pub(super) const QUEUE_LOCK_FILE: &str = ".registry.flock";

/// Maximum number of names read from a directory, because a share may be full of unrelated files. Registry files beyond
/// the limit are left alone, and so is a registry lease whose holder file is beyond it.
const MAX_LISTED_NAMES: usize = 10_000;

const FILE_MODE: Mode = Mode::from_raw_mode(0o600);
const DIR_MODE: Mode = Mode::from_raw_mode(0o700);

/// Name prefix of files that were moved aside to be replaced.
pub(super) const REPLACED_PREFIX: &str = ".registry.old.";

/// A registry backend for one directory of a file system.
#[derive(Debug)]
pub struct FsRegistryBackend {
    dir: OwnedFd,
    display_path: PathBuf,
    queue: Option<Arc<RegistryUpdateQueue>>,
    pub(crate) cifs: OnceLock<bool>,
}

impl FsRegistryBackend {
    /// Creates a registry backend for the open directory `dir`. `display_path` is its path in messages.
    ///
    /// `queue` is this machine's queue for the share, owned by the caller. Without it, updaters contend directly for
    /// the lease.
    #[must_use]
    pub fn new(dir: OwnedFd, display_path: &Path, queue: Option<Arc<RegistryUpdateQueue>>) -> Self {
        Self { dir, display_path: display_path.to_owned(), queue, cifs: OnceLock::new() }
    }

    /// Opens the directory that is currently at `path` as a registry backend.
    ///
    /// # Errors
    /// Returns [`RegistryBackendError`] if `path` cannot be opened as a directory.
    pub fn open(path: &Path, queue: Option<Arc<RegistryUpdateQueue>>) -> BackendResult<Self> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let dir =
            rustix::fs::openat(CWD, path, flags, Mode::empty()).map_err(|errno| RegistryBackendError {
                op: RegistryBackendOp::Open,
                path: path.display().to_string(),
                kind: classify_errno(errno),
                source: Box::new(io::Error::from(errno)),
            })?;
        Ok(Self::new(dir, path, queue))
    }

    /// Returns the temporary name of `target` while `staged` replaces it on CIFS. If such a file exists and the target
    /// does not, the lease holder died between the two renames.
    #[must_use]
    pub fn replaced_file_name(staged: &str, target: &str) -> String {
        format!(
            "{REPLACED_PREFIX}{}{}",
            staged.rsplit('/').next().unwrap_or_default(),
            temp_file_suffix(target)
        )
    }

    fn error(&self, op: RegistryBackendOp, path: &str, err: io::Error) -> RegistryBackendError {
        RegistryBackendError {
            op,
            path: self.display_path(path),
            kind: classify_io_error(&err),
            source: err.into(),
        }
    }

    fn open_file(&self, path: &str, flags: OFlags) -> io::Result<File> {
        safe_open::open(&self.dir, path, flags, FILE_MODE)
    }

    fn read_with_mode(&self, path: &str, mode: OFlags) -> BackendResult<(Vec<u8>, FileVersionTag)> {
        let bytes = safe_open::read(&self.dir, path, mode)
            .map_err(|err| self.error(RegistryBackendOp::Read, path, err))?;
        Ok((bytes, FileVersionTag::default()))
    }

    fn is_on_cifs(&self) -> bool {
        *self.cifs.get_or_init(|| platform::fs::is_on_cifs(self.dir.as_fd()))
    }

    /// Writes a file and syncs it. The sync reports any error that closing the file would.
    fn write_and_sync(&self, path: &str, flags: OFlags, bytes: &[u8]) -> io::Result<()> {
        let file = self.write(path, flags, bytes)?;
        // An empty file is only a placeholder and has no data to lose.
        if bytes.is_empty() { Ok(()) } else { platform::fs::sync_file(&file) }
    }

    fn write(&self, path: &str, flags: OFlags, bytes: &[u8]) -> io::Result<File> {
        let mut file = self.open_file(path, OFlags::WRONLY | flags)?;
        file.write_all(bytes)?;
        Ok(file)
    }

    fn rename(&self, from: &str, to: &str) -> Result<(), Errno> {
        rustix::fs::renameat(&self.dir, from, &self.dir, to)
    }

    fn rename_new(&self, from: &str, to: &str) -> Result<(), Errno> {
        match rustix::fs::renameat_with(&self.dir, from, &self.dir, to, RenameFlags::NOREPLACE) {
            // Some file systems do not support the flag. Directories do not need it, and files are moved to unique
            // names.
            Err(Errno::INVAL | Errno::NOSYS | Errno::NOTSUP) => self.rename(from, to),
            result => result,
        }
    }

    /// Replaces `target` with `staged`, atomically except on CIFS.
    ///
    /// If a rename is refused because the target is open, a CIFS client deletes the target and retries. The server then
    /// marks the name for deletion and removes whatever has that name when the last reader closes the old file, even
    /// the new file. The old file is therefore moved aside first, which is never refused. The name is missing briefly,
    /// or for longer if this process dies between the renames.
    fn replace(&self, staged: &str, target: &str) -> Result<(), Errno> {
        if !self.is_on_cifs() {
            return match self.rename(staged, target) {
                // A file cannot replace a directory that another program put there. Move the directory aside for later
                // cleanup.
                Err(Errno::ISDIR) => {
                    self.rename_new(target, &Self::replaced_file_name(staged, target))?;
                    self.rename(staged, target)
                }
                other => other,
            };
        }

        // A holder that has lost the lease no longer has its staged file, and must not move anything.
        rustix::fs::statat(&self.dir, staged, AtFlags::SYMLINK_NOFOLLOW)?;

        let old = Self::replaced_file_name(staged, target);
        let target_existed = match self.rename_new(target, &old) {
            Ok(()) => true,
            Err(Errno::NOENT) => false,
            // The response may have been lost after the rename took effect, so try to undo it.
            Err(err) => {
                let _ = self.rename_new(&old, target);
                return Err(err);
            }
        };
        let result = self.rename_new(staged, target);

        // On failure, move the old file back unless another file has taken its place.
        let is_old_obsolete = match result {
            Ok(()) => true,
            Err(_) => target_existed && self.rename_new(&old, target) == Err(Errno::EXIST),
        };
        if target_existed
            && is_old_obsolete
            && let Err(err) = rustix::fs::unlinkat(&self.dir, &old, AtFlags::empty())
        {
            tracing::debug!(%err, path = old, "failed to remove the old version of a replaced registry file");
        }
        result
    }

    /// Copies the target's owner, group and mode to the staged file, because other readers may depend on them. Failures
    /// are ignored, because the server may not store them or this process may lack the permission.
    fn copy_owner_and_mode(&self, staged: &str, target: &str) -> Result<(), Errno> {
        let stat_of = |path| rustix::fs::statat(&self.dir, path, AtFlags::SYMLINK_NOFOLLOW);
        // A target that is not a regular file came from another program and has no attributes worth keeping.
        let is_file = |stat: &Stat| FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile;
        let Some(desired) = stat_of(target).ok().filter(is_file) else {
            return Ok(());
        };
        let actual = stat_of(staged)?;

        if (actual.st_uid, actual.st_gid) != (desired.st_uid, desired.st_gid) {
            let user = Uid::from_raw(desired.st_uid);
            let group = Gid::from_raw(desired.st_gid);
            let chown_result =
                rustix::fs::chownat(&self.dir, staged, Some(user), Some(group), AtFlags::empty());
            if let Err(err) = chown_result {
                tracing::debug!(%err, target, "failed to preserve a replaced registry file's owner and group");
            }
        }

        let mode = Mode::from(desired.st_mode);
        if Mode::from(actual.st_mode) != mode
            && let Err(err) = rustix::fs::chmodat(&self.dir, staged, mode, AtFlags::empty())
        {
            tracing::debug!(%err, target, "failed to preserve a replaced registry file's mode");
        }
        Ok(())
    }

    /// Returns whether creating a directory failed because of its name. Samba reports "not found" for vetoed names.
    fn is_name_vetoed(&self, path: &str, errno: Errno) -> bool {
        errno == Errno::NOENT && path.starts_with('.') && !path.contains('/') && self.list("").is_ok()
    }
}

impl DirectoryStorage for FsRegistryBackend {
    fn display_path(&self, path: &str) -> String {
        self.display_path.join(path).display().to_string()
    }

    fn read(&self, path: &str) -> BackendResult<(Vec<u8>, FileVersionTag)> {
        self.read_with_mode(path, OFlags::RDONLY)
    }

    fn write_new(&self, path: &str, bytes: &[u8]) -> BackendResult<()> {
        self.write_and_sync(path, OFlags::CREATE | OFlags::EXCL, bytes)
            .map_err(|err| self.error(RegistryBackendOp::WriteNew, path, err))
    }

    fn mkdir(&self, path: &str) -> BackendResult<()> {
        let result = rustix::fs::mkdirat(&self.dir, path, DIR_MODE);
        result.map_err(|errno| RegistryBackendError {
            kind: if self.is_name_vetoed(path, errno) {
                RegistryBackendErrorKind::DotNamesRejected
            } else {
                classify_errno(errno)
            },
            ..self.error(RegistryBackendOp::Mkdir, path, errno.into())
        })
    }

    fn move_new(&self, from: &str, to: &str) -> BackendResult<()> {
        self.rename_new(from, to)
            .map_err(|errno| self.error(RegistryBackendOp::MoveNew, &format!("{from} to {to}"), errno.into()))
    }

    fn rmdir(&self, path: &str) -> BackendResult<()> {
        rustix::fs::unlinkat(&self.dir, path, AtFlags::REMOVEDIR)
            .map_err(|errno| self.error(RegistryBackendOp::Rmdir, path, errno.into()))
    }

    fn remove(&self, path: &str) -> BackendResult<()> {
        rustix::fs::unlinkat(&self.dir, path, AtFlags::empty())
            .map_err(|errno| self.error(RegistryBackendOp::Remove, path, errno.into()))
    }

    fn list(&self, path: &str) -> BackendResult<Vec<String>> {
        let names = || -> io::Result<Vec<String>> {
            let mut names = Vec::new();
            for entry in Dir::read_from(safe_open::open_dir(&self.dir, path)?)?.take(MAX_LISTED_NAMES) {
                let name = entry?.file_name().to_string_lossy().into_owned();
                if name != "." && name != ".." {
                    names.push(name);
                }
            }
            Ok(names)
        };
        names().map_err(|err| self.error(RegistryBackendOp::List, path, err))
    }

    fn modified(&self, path: &str) -> BackendResult<Timestamp> {
        let stat = rustix::fs::statat(self.dir.as_fd(), path, AtFlags::SYMLINK_NOFOLLOW)
            .map_err(|errno| self.error(RegistryBackendOp::Modified, path, errno.into()))?;
        Timestamp::from_second(stat.st_mtime)
            .map_err(|err| self.error(RegistryBackendOp::Modified, path, io::Error::other(err)))
    }
}

impl RegistryBackend for FsRegistryBackend {
    fn wait_in_queue(
        &self,
        clock: &dyn Clock,
        timeouts: &RegistryTimeouts,
        label: &str,
        should_stop: &mut dyn FnMut() -> bool,
    ) -> Option<RegistryLeaseQueueHeadGuard> {
        let open = || self.open_file(QUEUE_LOCK_FILE, OFlags::RDWR | OFlags::CREATE);
        self.queue.as_ref()?.wait_for_head(open, clock, timeouts, label, should_stop)
    }

    /// Opens the file read-write on CIFS, whereas ordinary readers open it read-only. A CIFS client reuses an open
    /// handle with the same name and mode, even if another machine has since replaced the file.
    fn read_latest(&self, path: &str) -> BackendResult<(Vec<u8>, FileVersionTag)> {
        if !self.is_on_cifs() {
            return self.read(path);
        }
        match self.read_with_mode(path, OFlags::RDWR) {
            Err(err)
                if matches!(
                    err.kind,
                    RegistryBackendErrorKind::Denied | RegistryBackendErrorKind::ReadOnly
                ) =>
            {
                self.read(path)
            }
            result => result,
        }
    }

    fn write_new_unsynced(&self, path: &str, bytes: &[u8]) -> BackendResult<()> {
        let result = self.write(path, OFlags::CREATE | OFlags::EXCL, bytes);
        result.map(drop).map_err(|err| self.error(RegistryBackendOp::WriteNew, path, err))
    }

    fn stage(&self, path: &str, bytes: &[u8]) -> BackendResult<()> {
        self.write_and_sync(path, OFlags::TRUNC, bytes)
            .map_err(|err| self.error(RegistryBackendOp::Stage, path, err))
    }

    fn publish(&self, request: &ReplaceFileRequest<'_>) -> BackendResult<()> {
        let ReplaceFileRequest { staged, target, .. } = *request;
        self.copy_owner_and_mode(staged, target)
            .and_then(|()| self.replace(staged, target))
            .map_err(|errno| self.error(RegistryBackendOp::Publish, target, errno.into()))
    }

    /// Syncs the parent directory, unless the file system does not support that.
    fn sync(&self, path: &str) -> BackendResult<()> {
        let parent = path.rsplit_once('/').map_or("", |(dir, _)| dir);
        let result = safe_open::open_dir(&self.dir, parent).and_then(|dir| Ok(rustix::fs::fsync(dir)?));
        match result {
            Err(err) if !is_unsupported(&err) => Err(self.error(RegistryBackendOp::Sync, parent, err)),
            _ => Ok(()),
        }
    }
}

/// Returns the name suffix of temporary files that belong to `target`.
pub(super) fn temp_file_suffix(target: &str) -> String {
    format!(".{}", target.replace('/', "_"))
}

fn is_unsupported(err: &io::Error) -> bool {
    matches!(Errno::from_io_error(err), Some(Errno::INVAL | Errno::NOSYS | Errno::NOTSUP | Errno::BADF))
}

fn classify_io_error(err: &io::Error) -> RegistryBackendErrorKind {
    match FileReadRefusalReason::from_io_error(err) {
        Some(FileReadRefusalReason::NotRegular(_)) => RegistryBackendErrorKind::NotRegularFile,
        Some(FileReadRefusalReason::TooLarge(_)) => RegistryBackendErrorKind::TooLarge,
        None => Errno::from_io_error(err).map_or(RegistryBackendErrorKind::Other, classify_errno),
    }
}

fn classify_errno(errno: Errno) -> RegistryBackendErrorKind {
    match errno {
        Errno::NOENT => RegistryBackendErrorKind::NotFound,
        Errno::EXIST => RegistryBackendErrorKind::Exists,
        Errno::NOTEMPTY => RegistryBackendErrorKind::NotEmpty,
        Errno::NOSPC | Errno::DQUOT => RegistryBackendErrorKind::StorageFull,
        Errno::ROFS => RegistryBackendErrorKind::ReadOnly,
        Errno::ACCESS | Errno::PERM => RegistryBackendErrorKind::Denied,
        // A network file system lost its connection or a response.
        Errno::IO
        | Errno::INTR
        | Errno::AGAIN
        | Errno::TIMEDOUT
        | Errno::HOSTDOWN
        | Errno::HOSTUNREACH
        | Errno::CONNRESET
        | Errno::CONNABORTED
        | Errno::NOTCONN
        | Errno::PIPE
        | Errno::STALE => RegistryBackendErrorKind::Ambiguous,
        _ => RegistryBackendErrorKind::Other,
    }
}

#[cfg(test)]
mod tests;

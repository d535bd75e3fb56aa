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

use jiff::Timestamp;
use rustix::fs::{AtFlags, CWD, Dir, FileType, Gid, Mode, OFlags, RenameFlags, Stat, Uid};
use rustix::io::Errno;

use super::beneath::{self, Unfit};
use super::clock::Clock;
use super::door::{Door, DoorError, Kind, Op, Publish, Tag};
use super::flock::{Queue, Turn};
use super::limits::Limits;

/// The queue's lock file on the share. It is never renamed, replaced or removed.
pub(super) const FLOCK: &str = ".registry.flock";

/// Maximum number of names read from a directory, because a share may be full of unrelated files. Registry files beyond
/// the limit are left alone, and so is a lease whose nonce file is beyond it.
const MOST_NAMES: usize = 10_000;

const FILE_MODE: Mode = Mode::from_raw_mode(0o600);
const DIR_MODE: Mode = Mode::from_raw_mode(0o700);

/// Name prefix of files that were moved aside to be replaced.
pub(super) const OLD: &str = ".registry.old.";

/// The statfs(2) magic numbers of the kernel's CIFS client, for SMB 1 and for later versions.
const CIFS: [u32; 2] = [0xff53_4d42, 0xfe53_4d42];

/// A registry backend for one directory of a file system.
#[derive(Debug)]
pub struct FsDoor {
    dir: OwnedFd,
    shown: PathBuf,
    queue: Option<Arc<Queue>>,
    pub(crate) cifs: OnceLock<bool>,
}

impl FsDoor {
    /// Creates a backend for the open directory `dir`. `display_path` is its path in messages.
    ///
    /// `queue` is this machine's queue for the share, owned by the caller. Without it, updaters contend directly for
    /// the lease.
    #[must_use]
    pub fn new(dir: OwnedFd, shown: &Path, queue: Option<Arc<Queue>>) -> Self {
        Self { dir, shown: shown.to_owned(), queue, cifs: OnceLock::new() }
    }

    /// Opens the directory that is currently at `path`.
    ///
    /// # Errors
    /// Returns [`DoorError`] if `path` cannot be opened as a directory.
    pub fn open(path: &Path, queue: Option<Arc<Queue>>) -> Result<Self, DoorError> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let dir = rustix::fs::openat(CWD, path, flags, Mode::empty()).map_err(|errno| DoorError {
            op: Op::Open,
            path: path.display().to_string(),
            kind: kind(errno),
            source: Box::new(io::Error::from(errno)),
        })?;
        Ok(Self::new(dir, path, queue))
    }

    /// Returns the temporary name of `target` while `staged` replaces it on CIFS. If such a file exists and the target
    /// does not, the lease holder died between the two renames.
    #[must_use]
    pub fn aside(staged: &str, target: &str) -> String {
        format!("{OLD}{}{}", staged.rsplit('/').next().unwrap_or_default(), old_suffix(target))
    }

    fn error(&self, op: Op, path: &str, err: io::Error) -> DoorError {
        DoorError { op, path: self.shown(path), kind: kind_of(&err), source: err.into() }
    }

    fn file(&self, path: &str, flags: OFlags) -> io::Result<File> {
        beneath::open(&self.dir, path, flags, FILE_MODE)
    }

    fn whole(&self, path: &str, mode: OFlags) -> Result<(Vec<u8>, Tag), DoorError> {
        let bytes = beneath::read(&self.dir, path, mode).map_err(|err| self.error(Op::Read, path, err))?;
        Ok((bytes, Tag::default()))
    }

    fn on_cifs(&self) -> bool {
        let asked = || rustix::fs::fstatfs(&self.dir).is_ok_and(|found| is_cifs(found.f_type));
        *self.cifs.get_or_init(asked)
    }

    /// Writes a file and syncs it. The sync reports any error that closing the file would.
    fn fill(&self, path: &str, flags: OFlags, bytes: &[u8]) -> io::Result<()> {
        let file = self.write(path, flags, bytes)?;
        // An empty file is only a placeholder and has no data to lose.
        if bytes.is_empty() { Ok(()) } else { file.sync_all() }
    }

    fn write(&self, path: &str, flags: OFlags, bytes: &[u8]) -> io::Result<File> {
        let mut file = self.file(path, OFlags::WRONLY | flags)?;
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
            moved => moved,
        }
    }

    /// Replaces `target` with `staged`, atomically except on CIFS.
    ///
    /// If a rename is refused because the target is open, a CIFS client deletes the target and retries. The server then
    /// marks the name for deletion and removes whatever has that name when the last reader closes the old file, even
    /// the new file. The old file is therefore moved aside first, which is never refused. The name is missing briefly,
    /// or for longer if this process dies between the renames.
    fn replace(&self, staged: &str, target: &str) -> Result<(), Errno> {
        if !self.on_cifs() {
            return match self.rename(staged, target) {
                // A file cannot replace a directory that another program put there. Move the directory aside for later
                // cleanup.
                Err(Errno::ISDIR) => {
                    self.rename_new(target, &Self::aside(staged, target))?;
                    self.rename(staged, target)
                }
                renamed => renamed,
            };
        }
        // A holder that has lost the lease no longer has its staged file, and must not move anything.
        rustix::fs::statat(&self.dir, staged, AtFlags::SYMLINK_NOFOLLOW)?;
        let old = Self::aside(staged, target);
        let stood = match self.rename_new(target, &old) {
            Ok(()) => true,
            Err(Errno::NOENT) => false,
            // The response may have been lost after the rename took effect, so try to undo it.
            Err(err) => {
                let _ = self.rename_new(&old, target);
                return Err(err);
            }
        };
        let replaced = self.rename_new(staged, target);
        // On failure, move the old file back unless another document has taken its place.
        let gone = match replaced {
            Ok(()) => true,
            Err(_) => stood && self.rename_new(&old, target) == Err(Errno::EXIST),
        };
        if stood
            && gone
            && let Err(err) = rustix::fs::unlinkat(&self.dir, &old, AtFlags::empty())
        {
            tracing::debug!(%err, path = old, "failed to remove the replaced file");
        }
        replaced
    }

    /// Copies the target's owner, group and mode to the staged file, because other readers may depend on them. Failures
    /// are ignored, because the server may not store them or this process may lack the permission.
    fn keep_access(&self, staged: &str, target: &str) -> Result<(), Errno> {
        let look = |path| rustix::fs::statat(&self.dir, path, AtFlags::SYMLINK_NOFOLLOW);
        // A target that is not a regular file came from another program and has no attributes worth keeping.
        let is_file = |stat: &Stat| FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile;
        let Some(due) = look(target).ok().filter(is_file) else {
            return Ok(());
        };
        let found = look(staged)?;
        if (found.st_uid, found.st_gid) != (due.st_uid, due.st_gid) {
            let (user, group) = (Uid::from_raw(due.st_uid), Gid::from_raw(due.st_gid));
            let given = rustix::fs::chownat(&self.dir, staged, Some(user), Some(group), AtFlags::empty());
            if let Err(err) = given {
                tracing::debug!(%err, target, "failed to preserve the file's owner and group");
            }
        }
        let mode = Mode::from(due.st_mode);
        if Mode::from(found.st_mode) != mode
            && let Err(err) = rustix::fs::chmodat(&self.dir, staged, mode, AtFlags::empty())
        {
            tracing::debug!(%err, target, "failed to preserve the file's mode");
        }
        Ok(())
    }
}

impl FsDoor {
    /// Returns whether creating a directory failed because of its name. Samba reports "not found" for vetoed names.
    fn vetoes(&self, path: &str, errno: Errno) -> bool {
        errno == Errno::NOENT && path.starts_with('.') && !path.contains('/') && self.list("").is_ok()
    }
}

impl Door for FsDoor {
    fn queue(
        &self,
        clock: &dyn Clock,
        limits: &Limits,
        label: &str,
        settled: &mut dyn FnMut() -> bool,
    ) -> Option<Turn> {
        let open = || self.file(FLOCK, OFlags::RDWR | OFlags::CREATE);
        self.queue.as_ref()?.stand(open, clock, limits, label, settled)
    }

    fn shown(&self, path: &str) -> String {
        self.shown.join(path).display().to_string()
    }

    fn read(&self, path: &str) -> Result<(Vec<u8>, Tag), DoorError> {
        self.whole(path, OFlags::RDONLY)
    }

    /// Opens the file read-write on CIFS, whereas ordinary readers open it read-only. A CIFS client reuses an open
    /// handle with the same name and mode, even if another machine has since replaced the file.
    fn read_anew(&self, path: &str) -> Result<(Vec<u8>, Tag), DoorError> {
        if !self.on_cifs() {
            return self.read(path);
        }
        match self.whole(path, OFlags::RDWR) {
            Err(err) if matches!(err.kind, Kind::Denied | Kind::ReadOnly) => self.read(path),
            read => read,
        }
    }

    fn write_new(&self, path: &str, bytes: &[u8]) -> Result<(), DoorError> {
        self.fill(path, OFlags::CREATE | OFlags::EXCL, bytes)
            .map_err(|err| self.error(Op::WriteNew, path, err))
    }

    fn write_word(&self, path: &str, bytes: &[u8]) -> Result<(), DoorError> {
        let written = self.write(path, OFlags::CREATE | OFlags::EXCL, bytes);
        written.map(drop).map_err(|err| self.error(Op::WriteNew, path, err))
    }

    fn mkdir(&self, path: &str) -> Result<(), DoorError> {
        let made = rustix::fs::mkdirat(&self.dir, path, DIR_MODE);
        made.map_err(|errno| DoorError {
            kind: if self.vetoes(path, errno) { Kind::NoDotNames } else { kind(errno) },
            ..self.error(Op::Mkdir, path, errno.into())
        })
    }

    fn move_new(&self, from: &str, to: &str) -> Result<(), DoorError> {
        self.rename_new(from, to)
            .map_err(|errno| self.error(Op::MoveNew, &format!("{from} to {to}"), errno.into()))
    }

    fn rmdir(&self, path: &str) -> Result<(), DoorError> {
        rustix::fs::unlinkat(&self.dir, path, AtFlags::REMOVEDIR)
            .map_err(|errno| self.error(Op::Rmdir, path, errno.into()))
    }

    fn remove(&self, path: &str) -> Result<(), DoorError> {
        rustix::fs::unlinkat(&self.dir, path, AtFlags::empty())
            .map_err(|errno| self.error(Op::Remove, path, errno.into()))
    }

    fn list(&self, path: &str) -> Result<Vec<String>, DoorError> {
        let names = || -> io::Result<Vec<String>> {
            let mut names = Vec::new();
            for entry in Dir::read_from(beneath::open_dir(&self.dir, path)?)?.take(MOST_NAMES) {
                let name = entry?.file_name().to_string_lossy().into_owned();
                if name != "." && name != ".." {
                    names.push(name);
                }
            }
            Ok(names)
        };
        names().map_err(|err| self.error(Op::List, path, err))
    }

    fn modified(&self, path: &str) -> Result<Timestamp, DoorError> {
        let stat = rustix::fs::statat(self.dir.as_fd(), path, AtFlags::SYMLINK_NOFOLLOW)
            .map_err(|errno| self.error(Op::Modified, path, errno.into()))?;
        Timestamp::from_second(stat.st_mtime)
            .map_err(|err| self.error(Op::Modified, path, io::Error::other(err)))
    }

    fn stage(&self, path: &str, bytes: &[u8]) -> Result<(), DoorError> {
        self.fill(path, OFlags::TRUNC, bytes).map_err(|err| self.error(Op::Stage, path, err))
    }

    fn publish(&self, publish: &Publish<'_>) -> Result<(), DoorError> {
        let Publish { staged, target, .. } = *publish;
        self.keep_access(staged, target)
            .and_then(|()| self.replace(staged, target))
            .map_err(|errno| self.error(Op::Publish, target, errno.into()))
    }

    /// Syncs the parent directory, unless the file system does not support that.
    fn sync(&self, path: &str) -> Result<(), DoorError> {
        let parent = path.rsplit_once('/').map_or("", |(dir, _)| dir);
        let synced = beneath::open_dir(&self.dir, parent).and_then(|dir| Ok(rustix::fs::fsync(dir)?));
        match synced {
            Err(err) if !unsupported(&err) => Err(self.error(Op::Sync, parent, err)),
            _ => Ok(()),
        }
    }
}

/// Returns the name suffix of temporary files that belong to `target`.
pub(super) fn old_suffix(target: &str) -> String {
    format!(".{}", target.replace('/', "_"))
}

/// Returns whether `magic` identifies CIFS. Its integer type depends on the platform, but the value has 32 bits.
fn is_cifs(magic: impl TryInto<i64>) -> bool {
    let magic = magic.try_into().unwrap_or_default();
    CIFS.iter().any(|known| magic & 0xffff_ffff == i64::from(*known))
}

fn unsupported(err: &io::Error) -> bool {
    matches!(Errno::from_io_error(err), Some(Errno::INVAL | Errno::NOSYS | Errno::NOTSUP | Errno::BADF))
}

fn kind_of(err: &io::Error) -> Kind {
    match Unfit::of(err) {
        Some(Unfit::NoFile(_)) => Kind::NoFile,
        Some(Unfit::TooBig(_)) => Kind::TooBig,
        None => Errno::from_io_error(err).map_or(Kind::Other, kind),
    }
}

fn kind(errno: Errno) -> Kind {
    match errno {
        Errno::NOENT => Kind::NotFound,
        Errno::EXIST => Kind::Exists,
        Errno::NOTEMPTY => Kind::NotEmpty,
        Errno::NOSPC | Errno::DQUOT => Kind::Full,
        Errno::ROFS => Kind::ReadOnly,
        Errno::ACCESS | Errno::PERM => Kind::Denied,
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
        | Errno::STALE => Kind::Ambiguous,
        _ => Kind::Other,
    }
}

#[cfg(test)]
mod tests;

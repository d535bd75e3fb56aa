//! Directories held as descriptors, because a path can resolve differently a moment later and a descriptor cannot.
//!
//! I/O on a share is relative to a descriptor whose mount has been verified. When nothing is mounted, the mountpoint is
//! an ordinary local directory and must never be written to. Everything here blocks if the file system hangs, so run it
//! on an [`IoWorker`](super::io_worker::IoWorker).

use std::fs;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use rustix::fs::{AtFlags, CWD, Dir, Mode, OFlags, ResolveFlags, StatxFlags};
use rustix::io::Errno;

use super::errno;
use super::mountinfo::{self, MountinfoEntry};
use crate::atomic_file::create_private_dir;

const OPEN_DIR_FLAGS: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// Error from finding, opening or probing a directory.
#[derive(Debug, thiserror::Error)]
pub enum ShareDirError {
    /// Nothing is mounted at the path, or another mount hides it.
    #[error("nothing is mounted at {path}")]
    NotMounted {
        /// The mountpoint.
        path: PathBuf,
    },
    /// A system call failed.
    #[error("failed to {operation} {path}")]
    Io {
        /// The operation that failed, such as "open".
        operation: &'static str,
        /// The path on which it failed.
        path: PathBuf,
        /// The kernel's error.
        source: Errno,
    },
}

impl ShareDirError {
    /// Converts the error into a fault whose reason code follows from the kernel's error.
    pub fn into_fault(self) -> Fault {
        let Self::Io { source, .. } = self else {
            return Fault::new(Reason::ShareNotMounted, self.to_string());
        };
        let reason = match source {
            Errno::ACCESS | Errno::PERM => Reason::SharePermission,
            Errno::NOENT | Errno::NOTDIR => Reason::ShareNotFound,
            errno if errno::is_dead(errno) => Reason::ShareDead,
            _ => Reason::ShareMountFailed,
        };
        Fault::new(reason, format!("{self}: {}", errno::name(source)))
    }
}

/// An open directory on the share or on a local file system.
#[derive(Debug)]
pub struct ShareDir {
    fd: OwnedFd,
    path: PathBuf,
}

impl ShareDir {
    /// Opens the root of the mount at `mountpoint`, whatever its type, and verifies its mount id.
    ///
    /// # Errors
    /// Fails if nothing is mounted there or the directory cannot be opened.
    pub fn open_mountpoint(mountpoint: &Path) -> Result<Self, ShareDirError> {
        let mount = mount_at(mountpoint)?;
        Self::open_mount(mountpoint, &mount)
    }

    /// Opens the root of `mount`, which was observed at `mountpoint`.
    ///
    /// # Errors
    /// Fails if that mount is no longer there or the directory cannot be opened.
    pub(super) fn open_mount(mountpoint: &Path, mount: &MountinfoEntry) -> Result<Self, ShareDirError> {
        let dir = Self::open(mountpoint)?;
        // The mount id is local to the kernel, so this does not contact the share's server.
        let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
        let stat = rustix::fs::statx(&dir.fd, "", flags, StatxFlags::MNT_ID)
            .map_err(|source| io_error("find the mount of", mountpoint, source))?;
        if stat.stx_mask & StatxFlags::MNT_ID.bits() == 0 || stat.stx_mnt_id != mount.id {
            return Err(ShareDirError::NotMounted { path: dir.path });
        }
        Ok(dir)
    }

    /// Opens the local directory `path`. Creates it and its parents with mode 0700 if they are missing.
    ///
    /// # Errors
    /// Fails if the directory cannot be created or opened.
    pub fn open_local(path: &Path) -> Result<Self, ShareDirError> {
        create(path)?;
        Self::open(path)
    }

    fn open(path: &Path) -> Result<Self, ShareDirError> {
        let fd = rustix::fs::openat(CWD, path, OPEN_DIR_FLAGS, Mode::empty())
            .map_err(|source| io_error("open", path, source))?;
        Ok(Self { fd, path: path.to_owned() })
    }

    /// Opens the subdirectory `relative` without leaving this directory or crossing a mount.
    ///
    /// # Errors
    /// Fails if it cannot be opened, and with `EXDEV` if the path would escape.
    pub fn open_subdir(&self, relative: &Path) -> Result<Self, ShareDirError> {
        let path = self.path.join(relative);
        let name = if relative.as_os_str().is_empty() { Path::new(".") } else { relative };
        let resolve_flags = ResolveFlags::BENEATH | ResolveFlags::NO_XDEV | ResolveFlags::NO_MAGICLINKS;
        let fd = rustix::fs::openat2(&self.fd, name, OPEN_DIR_FLAGS, Mode::empty(), resolve_flags)
            .map_err(|source| io_error("open", &path, source))?;
        Ok(Self { fd, path })
    }

    /// Returns the path at which the directory was opened, for use in messages.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Checks that the file system responds, with a `statfs` and one directory read.
    ///
    /// # Errors
    /// Returns the kernel's error for the call that failed.
    pub fn probe(&self) -> Result<(), ShareDirError> {
        rustix::fs::fstatfs(&self.fd).map_err(|source| io_error("statfs", &self.path, source))?;
        let list_error = |source| io_error("list", &self.path, source);
        let mut entries = Dir::read_from(&self.fd).map_err(list_error)?;
        entries.read().transpose().map_err(list_error)?;
        Ok(())
    }
}

impl AsFd for ShareDir {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

impl From<ShareDir> for OwnedFd {
    fn from(dir: ShareDir) -> Self {
        dir.fd
    }
}

/// Returns the mount that is visible at `mountpoint`.
///
/// # Errors
/// Fails if there is none or `/proc` cannot be read.
pub(super) fn mount_at(mountpoint: &Path) -> Result<MountinfoEntry, ShareDirError> {
    let table = "/proc/self/mountinfo";
    let text = fs::read(table).map_err(|err| io_error("read", Path::new(table), to_errno(&err)))?;
    let mounts = mountinfo::parse(&text);
    mountinfo::topmost(&mounts, &canonical_path(mountpoint))
        .cloned()
        .ok_or_else(|| ShareDirError::NotMounted { path: mountpoint.to_owned() })
}

/// Creates `path` with mode 0700 if it is missing.
pub(super) fn create(path: &Path) -> Result<(), ShareDirError> {
    create_private_dir(path).map_err(|err| io_error(err.action, path, to_errno(&err.source)))
}

/// Resolves symlinks, because mountinfo lists only canonical paths. This accesses the file systems along the path, but
/// not the one mounted at its end.
fn canonical_path(path: &Path) -> PathBuf {
    fs::canonicalize(path).unwrap_or_else(|_| path.to_owned())
}

fn to_errno(err: &io::Error) -> Errno {
    Errno::from_io_error(err).unwrap_or(Errno::IO)
}

fn io_error(operation: &'static str, path: &Path, source: Errno) -> ShareDirError {
    let path = path.to_owned();
    ShareDirError::Io { operation, path, source }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt, symlink};

    use super::*;

    #[test]
    fn local_directory_used_in_place_of_a_network_share_is_created_with_mode_0700() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a/b");
        let local = ShareDir::open_local(&path).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o700);
        local.probe().unwrap();
        ShareDir::open_local(&path).unwrap();
    }

    #[test]
    fn opening_the_share_mountpoint_fails_if_nothing_is_mounted_there() {
        let dir = tempfile::tempdir().unwrap();
        let err = ShareDir::open_mountpoint(dir.path()).unwrap_err();
        assert!(matches!(&err, ShareDirError::NotMounted { path } if path == dir.path()));
        assert_eq!(err.into_fault().reason, Reason::ShareNotMounted);
    }

    #[test]
    fn share_directory_is_opened_only_if_its_kernel_mount_id_is_the_expected_one() {
        let mut proc = mount_at(Path::new("/proc")).unwrap();
        let dir = ShareDir::open_mountpoint(Path::new("/proc")).unwrap();
        dir.probe().unwrap();
        proc.id += 1;
        let other = ShareDir::open_mount(Path::new("/proc"), &proc);
        assert!(matches!(other, Err(ShareDirError::NotMounted { .. })));
    }

    #[test]
    fn share_mountpoint_can_be_opened_through_a_symlink() {
        let dir = tempfile::tempdir().unwrap();
        let link = dir.path().join("link");
        symlink("/proc", &link).unwrap();
        assert_eq!(ShareDir::open_mountpoint(&link).unwrap().path(), link);
    }

    #[test]
    fn opening_a_share_subdirectory_cannot_escape_the_share_or_cross_into_another_mount() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("in/deep")).unwrap();
        symlink("/", dir.path().join("in/out")).unwrap();
        let inside = ShareDir::open_local(&dir.path().join("in")).unwrap();
        assert_eq!(inside.open_subdir(Path::new("deep")).unwrap().path(), dir.path().join("in/deep"));
        inside.open_subdir(Path::new("")).unwrap().probe().unwrap();
        for escaping_path in ["..", "out", "/"] {
            let err = inside.open_subdir(Path::new(escaping_path)).unwrap_err();
            assert!(matches!(err, ShareDirError::Io { source: Errno::XDEV, .. }), "{escaping_path}: {err:?}");
        }
        let root = ShareDir::open_local(Path::new("/")).unwrap();
        assert!(root.open_subdir(Path::new("proc")).is_err(), "should not cross into another mount");
    }
}

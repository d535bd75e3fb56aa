//! The inodes known to the kernel. Each is held open, so that it stays valid across renames and removals.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use fuser::{FileAttr, FileType, INodeNo};
use rustix::fs::{AtFlags, CWD, Mode, OFlags, Stat};
use rustix::io::Errno;

/// Flags for a descriptor that refers to a file without opening it for I/O.
const PATH_ONLY_FLAGS: OFlags = OFlags::PATH.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// The inode table. The backing directory is the root, and other inodes are kept until the kernel forgets them.
pub(super) struct InodeTable {
    root: Arc<OwnedFd>,
    entries: Mutex<HashMap<u64, InodeEntry>>,
}

struct InodeEntry {
    fd: Arc<OwnedFd>,
    /// The FUSE lookup count.
    lookups: u64,
}

impl InodeTable {
    pub(super) fn new(backing: &Path) -> Result<Self, Errno> {
        let root = rustix::fs::openat(CWD, backing, PATH_ONLY_FLAGS | OFlags::DIRECTORY, Mode::empty())?;
        Ok(Self { root: Arc::new(root), entries: Mutex::default() })
    }

    /// Returns the `O_PATH` descriptor of `ino`.
    pub(super) fn get(&self, ino: INodeNo) -> Result<Arc<OwnedFd>, Errno> {
        if ino == INodeNo::ROOT {
            return Ok(Arc::clone(&self.root));
        }
        self.lock().get(&ino.0).map(|node| Arc::clone(&node.fd)).ok_or(Errno::STALE)
    }

    /// Looks up `name` and increments its lookup count.
    pub(super) fn look_up(&self, parent: INodeNo, name: &OsStr) -> Result<FileAttr, Errno> {
        let fd = rustix::fs::openat(self.get(parent)?, name, PATH_ONLY_FLAGS, Mode::empty())?;
        let attr = read_attr(&fd)?;
        let new_entry = || InodeEntry { fd: Arc::new(fd), lookups: 0 };
        self.lock().entry(attr.ino.0).or_insert_with(new_entry).lookups += 1;
        Ok(attr)
    }

    pub(super) fn forget(&self, ino: INodeNo, lookups: u64) {
        let mut entries = self.lock();
        if let Some(node) = entries.get_mut(&ino.0) {
            node.lookups = node.lookups.saturating_sub(lookups);
            if node.lookups == 0 {
                entries.remove(&ino.0);
            }
        }
    }

    pub(super) fn attr(&self, ino: INodeNo) -> Result<FileAttr, Errno> {
        let mut attr = read_attr(self.get(ino)?.as_ref())?;
        attr.ino = ino;
        Ok(attr)
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<u64, InodeEntry>> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn read_attr(fd: &OwnedFd) -> Result<FileAttr, Errno> {
    let stat = rustix::fs::statat(fd, "", AtFlags::EMPTY_PATH)?;
    Ok(to_attr(&stat))
}

/// Maps a backing inode number to a FUSE one. It adds 1, because FUSE reserves inode 1 for the root.
pub(super) fn fuse_inode(ino: u64) -> INodeNo {
    INodeNo(ino.wrapping_add(1))
}

pub(super) fn file_type(mode: u32) -> FileType {
    use rustix::fs::FileType as Kind;
    match Kind::from_raw_mode(mode) {
        Kind::Directory => FileType::Directory,
        Kind::Symlink => FileType::Symlink,
        Kind::Fifo => FileType::NamedPipe,
        Kind::Socket => FileType::Socket,
        Kind::CharacterDevice => FileType::CharDevice,
        Kind::BlockDevice => FileType::BlockDevice,
        _ => FileType::RegularFile,
    }
}

fn to_attr(stat: &Stat) -> FileAttr {
    FileAttr {
        ino: fuse_inode(stat.st_ino),
        size: u64::try_from(stat.st_size).unwrap_or(0),
        blocks: u64::try_from(stat.st_blocks).unwrap_or(0),
        atime: to_system_time(stat.st_atime, stat.st_atime_nsec),
        mtime: to_system_time(stat.st_mtime, stat.st_mtime_nsec),
        ctime: to_system_time(stat.st_ctime, stat.st_ctime_nsec),
        crtime: UNIX_EPOCH,
        kind: file_type(stat.st_mode),
        perm: u16::try_from(stat.st_mode & 0o7777).unwrap_or(0),
        nlink: u32::try_from(stat.st_nlink).unwrap_or(u32::MAX),
        uid: stat.st_uid,
        gid: stat.st_gid,
        rdev: u32::try_from(stat.st_rdev).unwrap_or(0),
        blksize: u32::try_from(stat.st_blksize).unwrap_or(4096),
        flags: 0,
    }
}

fn to_system_time(seconds: i64, nanos: u64) -> SystemTime {
    let nanos = u32::try_from(nanos).unwrap_or(0);
    UNIX_EPOCH + Duration::new(u64::try_from(seconds).unwrap_or(0), nanos)
}

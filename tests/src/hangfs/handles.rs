//! Open file and directory handles. A directory handle holds the listing from the time it was opened.

use std::collections::HashMap;
use std::ffi::OsString;
use std::fs::File;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use fuser::{FileHandle, FileType, INodeNo};
use rustix::fs::{CWD, Dir, Mode, OFlags};
use rustix::io::Errno;

use super::nodes;

/// A directory entry.
pub(super) type ListedEntry = (INodeNo, FileType, OsString);

#[derive(Clone)]
pub(super) enum FuseOpenHandle {
    File(Arc<File>),
    Dir(Arc<Vec<ListedEntry>>),
}

/// The FUSE file system's open file and directory handles, indexed by number.
#[derive(Default)]
pub(super) struct FuseHandleTable {
    open: Mutex<HashMap<u64, FuseOpenHandle>>,
    next_number: AtomicU64,
}

impl FuseHandleTable {
    pub(super) fn add(&self, handle: FuseOpenHandle) -> FileHandle {
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        self.lock().insert(number, handle);
        FileHandle(number)
    }

    pub(super) fn file(&self, handle: FileHandle) -> Result<Arc<File>, Errno> {
        match self.lock().get(&handle.0) {
            Some(FuseOpenHandle::File(file)) => Ok(Arc::clone(file)),
            _ => Err(Errno::BADF),
        }
    }

    pub(super) fn dir(&self, handle: FileHandle) -> Result<Arc<Vec<ListedEntry>>, Errno> {
        match self.lock().get(&handle.0) {
            Some(FuseOpenHandle::Dir(entries)) => Ok(Arc::clone(entries)),
            _ => Err(Errno::BADF),
        }
    }

    pub(super) fn close(&self, handle: FileHandle) {
        self.lock().remove(&handle.0);
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<u64, FuseOpenHandle>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Opens the file that the `O_PATH` descriptor `node` refers to.
pub(super) fn reopen(node: &OwnedFd, flags: OFlags) -> Result<OwnedFd, Errno> {
    let path = format!("/proc/self/fd/{}", node.as_raw_fd());
    rustix::fs::openat(CWD, path, flags | OFlags::CLOEXEC, Mode::empty())
}

/// Lists the entries of the directory `node`.
pub(super) fn list(node: &OwnedFd) -> Result<Vec<ListedEntry>, Errno> {
    let fd = reopen(node, OFlags::RDONLY | OFlags::DIRECTORY)?;
    let entry = |dir_entry: Result<rustix::fs::DirEntry, Errno>| {
        let dir_entry = dir_entry?;
        let kind = nodes::file_type(dir_entry.file_type().as_raw_mode());
        let name = OsString::from_vec(dir_entry.file_name().to_bytes().to_vec());
        Ok((nodes::fuse_inode(dir_entry.ino()), kind, name))
    };
    Dir::new(fd)?.map(entry).collect()
}

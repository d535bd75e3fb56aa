//! The FUSE request handlers, which forward each request to the backing directory unless a fault is injected.

use std::ffi::OsStr;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use fuser::{
    Errno, FileAttr, FileHandle, Filesystem, FopenFlags, Generation, INodeNo, LockOwner, OpenFlags, Owner,
    RenameFlags, ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyOpen,
    ReplyStatfs, ReplyWrite, Request, SecurityContext, SetAttr, WriteFlags,
};
use rustix::fs::{AtFlags, Mode, OFlags, StatVfs};
use rustix::io::Errno as SysErrno;

use super::gate::{FilesystemFaultMode, FilesystemFaultSwitch};
use super::handles::{self, FuseHandleTable, FuseOpenHandle};
use super::nodes::InodeTable;

/// A zero TTL disables the kernel's entry and attribute caches.
const TTL: Duration = Duration::ZERO;
const GENERATION: Generation = Generation(0);
/// Makes reads and writes bypass the page cache.
const DIRECT: FopenFlags = FopenFlags::FOPEN_DIRECT_IO;

type SysResult<T> = Result<T, SysErrno>;

pub(super) struct PassthroughFuseFilesystem {
    gate: Arc<FilesystemFaultSwitch>,
    nodes: InodeTable,
    handles: FuseHandleTable,
}

impl PassthroughFuseFilesystem {
    pub(super) fn new(backing: &Path, gate: Arc<FilesystemFaultSwitch>) -> Result<Self, SysErrno> {
        Ok(Self { gate, nodes: InodeTable::new(backing)?, handles: FuseHandleTable::default() })
    }

    fn open_file(&self, ino: INodeNo, flags: i32) -> SysResult<FileHandle> {
        let fd = handles::reopen(&*self.nodes.get(ino)?, access_mode(flags))?;
        Ok(self.handles.add(FuseOpenHandle::File(Arc::new(File::from(fd)))))
    }

    fn make_file(
        &self,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        flags: i32,
    ) -> SysResult<(FileAttr, FileHandle)> {
        let flags =
            access_mode(flags) | OFlags::CREATE | (to_open_flags(flags) & OFlags::EXCL) | OFlags::CLOEXEC;
        let fd = rustix::fs::openat(self.nodes.get(parent)?, name, flags, Mode::from_raw_mode(mode))?;
        let handle = self.handles.add(FuseOpenHandle::File(Arc::new(File::from(fd))));
        Ok((self.nodes.look_up(parent, name)?, handle))
    }

    fn make_dir(&self, parent: INodeNo, name: &OsStr, mode: u32) -> SysResult<FileAttr> {
        if self.gate.state() == FilesystemFaultMode::Vetoing && name.as_encoded_bytes().starts_with(b".") {
            return Err(SysErrno::NOENT);
        }
        rustix::fs::mkdirat(self.nodes.get(parent)?, name, Mode::from_raw_mode(mode))?;
        self.nodes.look_up(parent, name)
    }

    fn remove(&self, parent: INodeNo, name: &OsStr, flags: AtFlags) -> SysResult<()> {
        rustix::fs::unlinkat(self.nodes.get(parent)?, name, flags)
    }

    fn rename_to(&self, from: (INodeNo, &OsStr), to: (INodeNo, &OsStr), flags: RenameFlags) -> SysResult<()> {
        let flags = rustix::fs::RenameFlags::from_bits_retain(flags.bits());
        rustix::fs::renameat_with(self.nodes.get(from.0)?, from.1, self.nodes.get(to.0)?, to.1, flags)
    }

    /// Changes of times and owners are ignored.
    fn set_attr(&self, ino: INodeNo, change: &SetAttr) -> SysResult<FileAttr> {
        let node = self.nodes.get(ino)?;
        if let Some(size) = change.size {
            rustix::fs::ftruncate(handles::reopen(&node, OFlags::WRONLY)?, size)?;
        }
        if let Some(mode) = change.mode {
            let fd = handles::reopen(&node, OFlags::RDONLY)?;
            rustix::fs::fchmod(fd, Mode::from_raw_mode(mode.bits().into()))?;
        }
        self.nodes.attr(ino)
    }

    fn read_at(&self, handle: FileHandle, offset: u64, size: u32) -> SysResult<Vec<u8>> {
        let file = self.handles.file(handle)?;
        let mut data = vec![0; usize::try_from(size).unwrap_or(0)];
        let mut filled = 0;
        while filled < data.len() {
            let at = offset + u64::try_from(filled).unwrap_or(0);
            match file.read_at(&mut data[filled..], at).map_err(|err| to_sys_errno(&err))? {
                0 => break,
                more => filled += more,
            }
        }
        data.truncate(filled);
        Ok(data)
    }

    fn write_at(&self, handle: FileHandle, offset: u64, data: &[u8]) -> SysResult<u32> {
        let file = self.handles.file(handle)?;
        file.write_all_at(data, offset).map_err(|err| to_sys_errno(&err))?;
        u32::try_from(data.len()).map_err(|_| SysErrno::INVAL)
    }

    fn sync(&self, handle: FileHandle) -> SysResult<()> {
        self.handles.file(handle)?.sync_all().map_err(|err| to_sys_errno(&err))
    }

    fn sync_dir(&self, ino: INodeNo) -> SysResult<()> {
        let fd = handles::reopen(&*self.nodes.get(ino)?, OFlags::RDONLY | OFlags::DIRECTORY)?;
        rustix::fs::fsync(fd)
    }

    fn statvfs(&self) -> SysResult<StatVfs> {
        let fd = handles::reopen(&*self.nodes.get(INodeNo::ROOT)?, OFlags::RDONLY)?;
        rustix::fs::fstatvfs(fd)
    }
}

fn to_creation_mode(mode: fuser::Mode, umask: fuser::Mode) -> u32 {
    (mode - umask).bits().into()
}

fn to_open_flags(flags: i32) -> OFlags {
    OFlags::from_bits_retain(flags.cast_unsigned())
}

/// Keeps only the access mode. Offsets are absolute, so `O_APPEND` must not reach the backing file, and the kernel has
/// already done any truncation.
fn access_mode(flags: i32) -> OFlags {
    to_open_flags(flags) & OFlags::ACCMODE
}

fn to_sys_errno(err: &std::io::Error) -> SysErrno {
    SysErrno::from_io_error(err).unwrap_or(SysErrno::IO)
}

fn to_fuse_errno(errno: SysErrno) -> Errno {
    Errno::from_i32(errno.raw_os_error())
}

/// Checks for an injected fault, runs a FUSE operation and replies with its result.
macro_rules! respond {
    ($self:ident, $reply:ident, $operation:expr, $value:pat => $on_success:expr) => {
        match $self.gate.check_fault().and_then(|()| $operation) {
            Ok($value) => $on_success,
            Err(errno) => $reply.error(to_fuse_errno(errno)),
        }
    };
}

impl Filesystem for PassthroughFuseFilesystem {
    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        respond!(self, reply, self.nodes.look_up(parent, name), attr => reply.entry(&TTL, &attr, GENERATION));
    }

    fn forget(&self, _: &Request, ino: INodeNo, lookups: u64) {
        self.nodes.forget(ino, lookups);
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        respond!(self, reply, self.nodes.attr(ino), attr => reply.attr(&TTL, &attr));
    }

    fn setattr(
        &self,
        _: &Request,
        ino: INodeNo,
        change: SetAttr,
        _: Option<FileHandle>,
        _: bool,
        reply: ReplyAttr,
    ) {
        respond!(self, reply, self.set_attr(ino, &change), attr => reply.attr(&TTL, &attr));
    }

    fn mkdir(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: fuser::Mode,
        umask: fuser::Mode,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let mode = to_creation_mode(mode, umask);
        respond!(self, reply, self.make_dir(parent, name, mode), attr => reply.entry(&TTL, &attr, GENERATION));
    }

    fn unlink(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        respond!(self, reply, self.remove(parent, name, AtFlags::empty()), () => reply.ok());
    }

    fn rmdir(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        respond!(self, reply, self.remove(parent, name, AtFlags::REMOVEDIR), () => reply.ok());
    }

    fn rename(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        newparent: INodeNo,
        newname: &OsStr,
        flags: RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let operation = || self.rename_to((parent, name), (newparent, newname), flags);
        respond!(self, reply, operation(), () => reply.ok());
    }

    fn create(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: fuser::Mode,
        umask: fuser::Mode,
        flags: OpenFlags,
        _: bool,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let mode = to_creation_mode(mode, umask);
        respond!(self, reply, self.make_file(parent, name, mode, flags.0),
            (attr, handle) => reply.created(&TTL, &attr, GENERATION, handle, DIRECT));
    }

    fn open(&self, _: &Request, ino: INodeNo, flags: OpenFlags, _: bool, reply: ReplyOpen) {
        respond!(self, reply, self.open_file(ino, flags.0), handle => reply.opened(handle, DIRECT));
    }

    fn read(
        &self,
        _: &Request,
        _: INodeNo,
        handle: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        respond!(self, reply, self.read_at(handle, offset, size), data => reply.data(&data));
    }

    fn write(
        &self,
        _: &Request,
        _: INodeNo,
        handle: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        respond!(self, reply, self.write_at(handle, offset, data), size => reply.written(size));
    }

    fn flush(&self, _: &Request, _: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        respond!(self, reply, Ok(()), () => reply.ok());
    }

    fn fsync(&self, _: &Request, _: INodeNo, handle: FileHandle, _: bool, reply: ReplyEmpty) {
        respond!(self, reply, self.sync(handle), () => reply.ok());
    }

    fn release(
        &self,
        _: &Request,
        _: INodeNo,
        handle: FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _: bool,
        reply: ReplyEmpty,
    ) {
        self.handles.close(handle);
        reply.ok();
    }

    fn opendir(&self, _: &Request, ino: INodeNo, _: OpenFlags, reply: ReplyOpen) {
        let operation = || handles::list(&*self.nodes.get(ino)?);
        respond!(self, reply, operation(), entries =>
            reply.opened(self.handles.add(FuseOpenHandle::Dir(Arc::new(entries))), FopenFlags::empty()));
    }

    fn readdir(&self, _: &Request, _: INodeNo, handle: FileHandle, offset: u64, mut reply: ReplyDirectory) {
        respond!(self, reply, self.handles.dir(handle), entries => {
            for (next, (ino, kind, name)) in (1..).zip(entries.iter()).skip(usize::try_from(offset).unwrap_or(0)) {
                if reply.add(*ino, next, *kind, name) {
                    break;
                }
            }
            reply.ok();
        });
    }

    fn releasedir(&self, _: &Request, _: INodeNo, handle: FileHandle, _: OpenFlags, reply: ReplyEmpty) {
        self.handles.close(handle);
        reply.ok();
    }

    fn fsyncdir(&self, _: &Request, ino: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        respond!(self, reply, self.sync_dir(ino), () => reply.ok());
    }

    fn statfs(&self, request: &Request, _: INodeNo, reply: ReplyStatfs) {
        self.gate.hold(request.pid());
        let narrow = |value: u64| u32::try_from(value).unwrap_or(u32::MAX);
        respond!(self, reply, self.statvfs(), stat => reply.statfs(
            stat.f_blocks, stat.f_bfree, stat.f_bavail, stat.f_files, stat.f_ffree,
            narrow(stat.f_bsize), narrow(stat.f_namemax), narrow(stat.f_frsize),
        ));
    }
}

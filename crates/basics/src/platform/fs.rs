//! The file system calls that differ between operating systems.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::fs::{AtFlags, FileType, Mode, OFlags};
use rustix::io::Errno;

/// Opens `path` beneath `dir`. `flags` must contain `NOFOLLOW`.
///
/// # Errors
/// Fails with `ELOOP` if any component is a symbolic link, and with `EXDEV` if the path leaves `dir`.
pub fn open_beneath(dir: BorrowedFd<'_>, path: &str, flags: OFlags, mode: Mode) -> Result<OwnedFd, Errno> {
    // Android must not even try `openat2`, because its seccomp filter kills the process instead of returning an error.
    #[cfg(target_os = "linux")]
    if super::is_linux() {
        use rustix::fs::ResolveFlags;

        let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_MAGICLINKS;
        match rustix::fs::openat2(dir, path, flags, mode, resolve) {
            // Kernels before 5.6 have no `openat2`, and some sandboxes deny system calls that they do not know.
            // It gives up on a `..` with `EAGAIN` if anything on the machine is renamed or mounted at that moment.
            Err(Errno::NOSYS | Errno::PERM | Errno::AGAIN) => {}
            result => return result,
        }
    }
    open_by_components(dir, path, flags, mode)
}

/// The portable implementation of [`open_beneath`], which opens one component at a time.
///
/// # Errors
/// Fails like [`open_beneath`].
pub fn open_by_components(
    dir: BorrowedFd<'_>,
    path: &str,
    flags: OFlags,
    mode: Mode,
) -> Result<OwnedFd, Errno> {
    if path.starts_with('/') || path.split('/').any(|part| part == "..") {
        return Err(Errno::XDEV);
    }
    let (parents, name) = path.rsplit_once('/').unwrap_or(("", path));
    let mut current_dir: Option<OwnedFd> = None;
    for part in parents.split('/').filter(|part| !part.is_empty()) {
        current_dir = Some(open_subdirectory(current_dir.as_ref().map_or(dir, AsFd::as_fd), part)?);
    }
    rustix::fs::openat(current_dir.as_ref().map_or(dir, AsFd::as_fd), name, flags, mode)
}

fn open_subdirectory(parent: BorrowedFd<'_>, name: &str) -> Result<OwnedFd, Errno> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let is_link = || {
        rustix::fs::statat(parent, name, AtFlags::SYMLINK_NOFOLLOW)
            .is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode) == FileType::Symlink)
    };
    match rustix::fs::openat(parent, name, flags, Mode::empty()) {
        // With these flags, a link is reported like any other file that is not a directory.
        Err(Errno::NOTDIR) if is_link() => Err(Errno::LOOP),
        result => result,
    }
}

/// Makes the contents of a file or directory durable, also on a network file system.
///
/// # Errors
/// Returns the system error.
pub fn sync_file(file: &File) -> io::Result<()> {
    file.sync_all().or_else(|err| match Errno::from_io_error(&err) {
        // On macOS, `sync_all` uses F_FULLFSYNC, which only some file systems implement; see fcntl(2).
        Some(Errno::NOTSUP | Errno::NOTTY | Errno::INVAL) => Ok(rustix::fs::fsync(file)?),
        _ => Err(err),
    })
}

/// Returns whether [`sync_file_system`] makes every file near `dir` durable, and reports any failed write. On a network
/// file system, only the sync of each file does.
#[must_use]
pub fn can_sync_file_system(dir: BorrowedFd<'_>) -> bool {
    #[cfg(target_os = "linux")]
    if super::is_linux() {
        // The magic numbers of ext4, XFS, Btrfs, tmpfs and overlayfs, from statfs(2).
        const LOCAL_TYPES: [i128; 5] = [0xEF53, 0x5846_5342, 0x9123_683E, 0x0102_1994, 0x794C_7630];
        return rustix::fs::fstatfs(dir).is_ok_and(|statfs| LOCAL_TYPES.contains(&statfs.f_type.into()));
    }
    let _ = dir;
    false
}

/// Makes everything on the file system of `dir` durable, provided that [`can_sync_file_system`] says so.
///
/// # Errors
/// Returns the system error.
pub fn sync_file_system(dir: BorrowedFd<'_>) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    // The descriptor may have been opened with `O_PATH`, which cannot be synced.
    return Ok(rustix::fs::syncfs(rustix::fs::openat(
        dir,
        ".",
        OFlags::RDONLY | OFlags::CLOEXEC,
        Mode::empty(),
    )?)?);
    #[cfg(not(target_os = "linux"))]
    Ok(rustix::fs::fsync(dir)?)
}

/// Returns whether `dir` is on a mounted CIFS (SMB) share.
#[cfg(target_os = "macos")]
#[must_use]
pub fn is_on_cifs(dir: BorrowedFd<'_>) -> bool {
    rustix::fs::fstatfs(dir)
        .is_ok_and(|statfs| statfs.f_fstypename.map(i8::cast_unsigned).starts_with(b"smbfs\0"))
}

/// Returns whether `dir` is on a mounted CIFS (SMB) share.
#[cfg(not(target_os = "macos"))]
#[must_use]
pub fn is_on_cifs(dir: BorrowedFd<'_>) -> bool {
    rustix::fs::fstatfs(dir).is_ok_and(|statfs| is_cifs(statfs.f_type))
}

/// Returns whether `magic` identifies CIFS. Its integer type depends on the platform, but the value has 32 bits.
#[cfg(not(target_os = "macos"))]
#[must_use]
pub fn is_cifs(magic: impl TryInto<i64>) -> bool {
    /// The statfs(2) magic numbers of the kernel's CIFS client, for SMB 1 and for later versions.
    const CIFS_MAGIC_NUMBERS: [u32; 2] = [0xff53_4d42, 0xfe53_4d42];

    let magic = magic.try_into().unwrap_or_default();
    CIFS_MAGIC_NUMBERS.iter().any(|cifs_magic| magic & 0xffff_ffff == i64::from(*cifs_magic))
}

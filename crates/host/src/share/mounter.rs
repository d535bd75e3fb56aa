//! The system calls of the share step, behind a trait so that tests can fake them. Every method may block indefinitely
//! on a hung share, so call them on an I/O worker.

use std::fs;
use std::path::Path;

use rustix::io::Errno;
use rustix::mount::UnmountFlags;

use super::cifs::CifsMountArgs;
use super::dir::{self, ShareDir, ShareDirError};
use super::mountinfo::MountinfoEntry;

/// The kernel operations needed to mount and probe the share.
pub trait MountSyscalls: Send + Sync {
    /// Returns the mount that is visible at `mountpoint`.
    ///
    /// # Errors
    /// Fails if there is none or the mount table cannot be read.
    fn mount_at(&self, mountpoint: &Path) -> Result<MountinfoEntry, ShareDirError>;

    /// Checks that `mount`, which was observed at `mountpoint`, responds.
    ///
    /// # Errors
    /// Fails if that mount is no longer there, or returns an error.
    fn probe(&self, mountpoint: &Path, mount: &MountinfoEntry) -> Result<(), ShareDirError>;

    /// Creates the mountpoint directory if it is missing.
    ///
    /// # Errors
    /// Fails if the directory cannot be created.
    fn create_mountpoint(&self, mountpoint: &Path) -> Result<(), ShareDirError>;

    /// Calls `mount(2)`.
    ///
    /// # Errors
    /// Returns the kernel's error.
    fn mount(&self, request: &CifsMountArgs) -> Result<(), Errno>;

    /// Unmounts lazily with `umount2(2)`, which does not wait for a dead server.
    ///
    /// # Errors
    /// Returns the kernel's error.
    fn detach(&self, mountpoint: &Path) -> Result<(), Errno>;

    /// Returns whether the kernel has cifs loaded or available as a module. Returns `true` if that cannot be
    /// determined.
    fn has_cifs(&self) -> bool;
}

/// The implementation of the mount operations that makes real system calls.
#[derive(Debug, Clone, Copy, Default)]
pub struct KernelMounter;

impl MountSyscalls for KernelMounter {
    fn mount_at(&self, mountpoint: &Path) -> Result<MountinfoEntry, ShareDirError> {
        dir::mount_at(mountpoint)
    }

    fn probe(&self, mountpoint: &Path, mount: &MountinfoEntry) -> Result<(), ShareDirError> {
        ShareDir::open_mount(mountpoint, mount)?.probe()
    }

    fn create_mountpoint(&self, mountpoint: &Path) -> Result<(), ShareDirError> {
        dir::create(mountpoint)
    }

    fn mount(&self, request: &CifsMountArgs) -> Result<(), Errno> {
        // The kernel loads the cifs module automatically.
        rustix::mount::mount(
            request.source.as_str(),
            &request.target,
            "cifs",
            request.flags,
            request.expose_data(),
        )
    }

    fn detach(&self, mountpoint: &Path) -> Result<(), Errno> {
        rustix::mount::unmount(mountpoint, UnmountFlags::DETACH)
    }

    fn has_cifs(&self) -> bool {
        let filesystems = fs::read_to_string("/proc/filesystems").unwrap_or_default();
        let release = rustix::system::uname().release().to_string_lossy().into_owned();
        let modules = fs::read_to_string(format!("/lib/modules/{release}/modules.dep")).ok();
        is_cifs_available(&filesystems, modules.as_deref())
    }
}

/// Returns whether cifs may be available, given the contents of `/proc/filesystems` and, if it is readable,
/// `modules.dep`.
fn is_cifs_available(filesystems: &str, modules: Option<&str>) -> bool {
    let loaded = filesystems.lines().any(|line| line.split_whitespace().next_back() == Some("cifs"));
    let is_cifs = |line: &str| {
        let path = line.split(':').next().unwrap_or_default();
        path.rsplit('/').next().is_some_and(|file| file.starts_with("cifs.ko"))
    };
    loaded || modules.is_none_or(|text| text.lines().any(is_cifs))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernel_cifs_support_is_assumed_if_loaded_installed_as_a_module_or_undeterminable() {
        let loaded = "nodev\tproc\n\text4\nnodev\tcifs\n";
        let without = "nodev\tproc\n\text4\n";
        let module = "kernel/fs/smb/client/cifs.ko.xz: kernel/fs/netfs/netfs.ko.xz\n";
        let other = "kernel/fs/ext4.ko: kernel/fs/smb/client/cifs.ko\nkernel/fs/cifs_old.ko:\n";
        assert!(is_cifs_available(loaded, None));
        assert!(is_cifs_available(loaded, Some("")));
        assert!(is_cifs_available(without, Some(module)));
        assert!(is_cifs_available(without, None));
        assert!(!is_cifs_available(without, Some("")));
        assert!(!is_cifs_available(without, Some(other)));
    }
}

//! A FUSE file system that mirrors a directory and hangs or fails on demand, like a network share.
//!
//! Nothing is cached, so every access reaches the file system. While it hangs, requests block as they do with an
//! unreachable server, and the blocked processes can be killed. `fail_with` makes every request fail with one errno,
//! like a dead share. flock(2) is handled locally by the kernel. Requires root and `/dev/fuse`, but neither libfuse nor
//! fusermount.
//!
//! Only the process that serves the file system cannot be killed while it hangs. Run `umount -f` on the mountpoint to
//! release that process.

mod gate;
mod handles;
mod mirror;
mod nodes;

use std::ffi::CString;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};

use anyhow::Context;
use fuser::{BackgroundSession, Config, Session, SessionACL};
use rustix::fs::{CWD, Mode, OFlags};
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};

use gate::{FilesystemFaultMode, FilesystemFaultSwitch};
use mirror::PassthroughFuseFilesystem;

/// A mounted FUSE file system that tests can make hang or fail. On drop, all blocked requests fail with EIO and it is
/// unmounted.
pub struct HangingFuseFilesystem {
    mountpoint: PathBuf,
    gate: Arc<FilesystemFaultSwitch>,
    /// A descriptor of the root directory, which stays usable if the file system is unmounted externally.
    root: Arc<OwnedFd>,
    hold_thread: Mutex<Option<JoinHandle<()>>>,
    _session: BackgroundSession,
}

impl HangingFuseFilesystem {
    /// Mounts a mirror of the directory `backing` at the directory `mountpoint`.
    ///
    /// # Errors
    /// Fails if `backing` cannot be opened or FUSE cannot be mounted (no root, or no `/dev/fuse`).
    pub fn mount(backing: &Path, mountpoint: &Path) -> anyhow::Result<Self> {
        let mountpoint = mountpoint
            .canonicalize()
            .with_context(|| format!("failed to resolve mountpoint {}", mountpoint.display()))?;
        let gate = Arc::new(FilesystemFaultSwitch::default());
        let mirror = PassthroughFuseFilesystem::new(backing, Arc::clone(&gate))
            .with_context(|| format!("failed to open {}", backing.display()))?;
        let mut config = Config::default();
        config.acl = SessionACL::All;
        config.n_threads = Some(1);
        let device = mount_fuse(&mountpoint)
            .with_context(|| format!("failed to mount a FUSE file system at {}", mountpoint.display()))?;
        let serve = || -> anyhow::Result<_> {
            let session = Session::from_fd(mirror, device, SessionACL::All, config)?.spawn()?;
            let root = rustix::fs::openat(CWD, &mountpoint, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
            Ok((session, root))
        };
        let result = serve().with_context(|| format!("failed to serve {}", mountpoint.display()));
        if result.is_err() {
            let _ = unmount(&mountpoint, UnmountFlags::DETACH);
        }
        let (session, root) = result?;
        Ok(Self { mountpoint, gate, root: Arc::new(root), hold_thread: Mutex::default(), _session: session })
    }

    /// Returns the mountpoint.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.mountpoint
    }

    /// Blocks all requests to the FUSE file system from now on.
    pub fn hang(&self) {
        if self.gate.state() == FilesystemFaultMode::Hanging {
            return;
        }
        self.set_state(FilesystemFaultMode::Serving);
        let gate = Arc::clone(&self.gate);
        let root = Arc::clone(&self.root);
        let hold = thread::spawn(move || {
            gate.set(FilesystemFaultMode::Holding(rustix::thread::gettid()));
            // This call blocks until the state changes again. Its result is irrelevant.
            let _ = rustix::fs::fstatfs(&root);
        });
        self.gate.wait_until_hanging();
        *self.lock() = Some(hold);
    }

    /// Fails all requests to the FUSE file system with `errno` from now on, including blocked ones.
    pub fn fail_with(&self, errno: i32) {
        self.set_state(FilesystemFaultMode::Failing(errno));
    }

    /// Makes creating a directory whose name starts with a dot fail with ENOENT, like Samba with `veto files = /.*/`.
    pub fn veto_dot_names(&self) {
        self.set_state(FilesystemFaultMode::Vetoing);
    }

    /// Resumes serving file system requests, including blocked ones.
    pub fn resume(&self) {
        self.set_state(FilesystemFaultMode::Serving);
    }

    fn set_state(&self, state: FilesystemFaultMode) {
        self.gate.set(state);
        let hold = self.lock().take();
        if let Some(hold) = hold {
            // The thread cannot panic.
            let _ = hold.join();
        }
    }

    fn lock(&self) -> MutexGuard<'_, Option<JoinHandle<()>>> {
        self.hold_thread.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for HangingFuseFilesystem {
    fn drop(&mut self) {
        self.fail_with(rustix::io::Errno::IO.raw_os_error());
        // Unmount lazily, so that an open file does not keep the mount. An error means that it is already unmounted.
        let _ = unmount(&self.mountpoint, UnmountFlags::DETACH);
    }
}

/// Mounts a FUSE file system and returns the descriptor from which its requests are read. The fuser crate's own mount
/// is not used, because on drop it would unmount whatever is mounted underneath.
fn mount_fuse(mountpoint: &Path) -> anyhow::Result<OwnedFd> {
    let device = rustix::fs::openat(CWD, "/dev/fuse", OFlags::RDWR | OFlags::CLOEXEC, Mode::empty())
        .context("failed to open /dev/fuse")?;
    let data = CString::new(format!(
        "fd={},rootmode=40000,user_id={},group_id={},allow_other,default_permissions",
        device.as_raw_fd(),
        rustix::process::geteuid().as_raw(),
        rustix::process::getegid().as_raw(),
    ))?;
    let flags = MountFlags::NOSUID | MountFlags::NODEV;
    mount("hangfs", mountpoint, "fuse", flags, data.as_c_str())?;
    Ok(device)
}

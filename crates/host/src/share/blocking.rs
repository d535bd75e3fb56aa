//! The blocking operations of the share step, which run on its I/O workers. They may never return if the share hangs.

use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use forest_basics::error::format_chain;
use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use rustix::io::Errno;

use super::cifs::CifsMountArgs;
use super::dir::ShareDirError;
use super::errno;
use super::mounter::MountSyscalls;
use super::mountinfo::MountinfoEntry;
use super::settings::ShareSettings;

pub(super) enum ShareMountState {
    Absent,
    /// A file system is mounted and responds.
    Alive(ShareProbeResult),
    /// A file system is mounted but returns an error.
    Failing(MountinfoEntry, Errno),
}

/// Finds the mount at `mountpoint` and probes it.
pub(super) fn probe_mount(mounter: &dyn MountSyscalls, mountpoint: &Path) -> Result<ShareMountState, Fault> {
    let Some(mount) = current_mount(mounter, mountpoint)? else {
        return Ok(ShareMountState::Absent);
    };
    let start = Instant::now();
    Ok(match mounter.probe(mountpoint, &mount) {
        Ok(()) => ShareMountState::Alive(ShareProbeResult { mount, latency: start.elapsed() }),
        Err(ShareDirError::NotMounted { .. }) => ShareMountState::Absent,
        Err(ShareDirError::Io { source, .. }) => ShareMountState::Failing(mount, source),
    })
}

/// Detaches `dead_mount` if it is still mounted, then mounts `request`. Any other mount that has appeared at the
/// mountpoint is left alone, and the next check evaluates it.
pub(super) fn mount(
    mounter: &dyn MountSyscalls,
    share: &ShareSettings,
    address: SocketAddr,
    request: &CifsMountArgs,
    dead_mount: Option<&MountinfoEntry>,
) -> Result<(), Fault> {
    let mountpoint = &share.mountpoint;
    if let Some(existing) = current_mount(mounter, mountpoint)? {
        let is_dead = dead_mount.is_some_and(|dead| dead.id == existing.id && dead.source == existing.source);
        if !is_dead {
            return Ok(());
        }

        tracing::warn!(source = request.source, mountpoint = %mountpoint.display(), "detaching the dead share");
        mounter.detach(mountpoint).map_err(|errno| {
            let message = format!(
                "failed to detach the dead {} from {}: {}",
                request.source,
                mountpoint.display(),
                errno::name(errno)
            );
            Fault::new(Reason::ShareMountFailed, message)
        })?;
        if current_mount(mounter, mountpoint)?.is_some() {
            return Ok(());
        }
    }

    mounter
        .create_mountpoint(mountpoint)
        .map_err(|err| Fault::new(Reason::ShareMountFailed, format_chain(&err)))?;
    match mounter.mount(request) {
        // `forest-agent remount` wakes the agent when it detaches the share, so both may mount it at the same time.
        Err(Errno::BUSY) if current_mount(mounter, mountpoint)?.is_some() => return Ok(()),
        result => result.map_err(|errno| errno::mount_fault(share, address, errno))?,
    }
    tracing::info!(source = request.source, mountpoint = %mountpoint.display(), %address, "mounted the share");
    Ok(())
}

pub(super) fn detach(mounter: &dyn MountSyscalls, mountpoint: &Path) -> Result<(), Fault> {
    mounter.detach(mountpoint).map_err(|errno| {
        Fault::new(Reason::ShareMountFailed, format!("failed to detach {}: {errno}", mountpoint.display()))
    })
}

fn current_mount(mounter: &dyn MountSyscalls, mountpoint: &Path) -> Result<Option<MountinfoEntry>, Fault> {
    match mounter.mount_at(mountpoint) {
        Ok(mount) => Ok(Some(mount)),
        Err(ShareDirError::NotMounted { .. }) => Ok(None),
        Err(err) => Err(err.into_fault()),
    }
}

/// Result of a successful probe of the mounted share.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShareProbeResult {
    /// The mount that responded.
    pub mount: MountinfoEntry,
    /// The time that the probe took.
    pub latency: Duration,
}

impl ShareProbeResult {
    /// Describes the mounted share's source and the mountpoint.
    pub fn describe(&self) -> String {
        format!("{} is mounted at {}", self.mount.source, self.mount.mountpoint.display())
    }
}

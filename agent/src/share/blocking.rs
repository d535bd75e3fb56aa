//! The blocking operations of the share step, which run on its I/O workers. They may never return if the share hangs.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Instant;

use forest_core::reason::Reason;
use rustix::io::Errno;

use super::cifs::MountRequest;
use super::dir::DirError;
use super::errno;
use super::mount::ShareProbe;
use super::mounter::MountSyscalls;
use super::mountinfo::MountEntry;
use crate::config::ShareSettings;
use crate::fault::{Fault, format_chain};

pub(super) enum MountState {
    Absent,
    /// A file system is mounted and responds.
    Alive(ShareProbe),
    /// A file system is mounted but returns an error.
    Failing(MountEntry, Errno),
}

/// Finds the mount at `mountpoint` and probes it.
pub(super) fn probe_mount(mounter: &dyn MountSyscalls, mountpoint: &Path) -> Result<MountState, Fault> {
    let Some(mount) = current_mount(mounter, mountpoint)? else {
        return Ok(MountState::Absent);
    };
    let start = Instant::now();
    Ok(match mounter.probe(mountpoint, &mount) {
        Ok(()) => MountState::Alive(ShareProbe { mount, latency: start.elapsed() }),
        Err(DirError::NotMounted { .. }) => MountState::Absent,
        Err(DirError::Io { source, .. }) => MountState::Failing(mount, source),
    })
}

/// Detaches `dead_mount` if it is still mounted, then mounts `request`. Any other mount that has appeared at the
/// mountpoint is left alone, and the next check evaluates it.
pub(super) fn mount(
    mounter: &dyn MountSyscalls,
    share: &ShareSettings,
    address: SocketAddr,
    request: &MountRequest,
    dead_mount: Option<&MountEntry>,
) -> Result<(), Fault> {
    let mountpoint = &share.mountpoint;
    if let Some(existing) = current_mount(mounter, mountpoint)? {
        if dead_mount
            .is_none_or(|dead_mount| dead_mount.id != existing.id || dead_mount.source != existing.source)
        {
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
    mounter.create_mountpoint(mountpoint).map_err(|err| {
        let message = format_chain(&err);
        Fault::new(Reason::ShareMountFailed, message)
    })?;
    mounter.mount(request).map_err(|errno| errno::mount_fault(share, address, errno))?;
    tracing::info!(source = request.source, mountpoint = %mountpoint.display(), %address, "mounted the share");
    Ok(())
}

fn current_mount(mounter: &dyn MountSyscalls, mountpoint: &Path) -> Result<Option<MountEntry>, Fault> {
    match mounter.mount_at(mountpoint) {
        Ok(mount) => Ok(Some(mount)),
        Err(DirError::NotMounted { .. }) => Ok(None),
        Err(err) => Err(err.into_fault()),
    }
}

//! The share step: checks that the share is mounted and responds, and mounts it if necessary.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use forest_basics::error::format_chain;
use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::secret::Secret;
use rustix::io::Errno;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::blocking::{self, ShareMountState, ShareProbeResult};
use super::cifs::{self, CifsMountArgs};
use super::dir::{ShareDir, ShareDirError};
use super::io_worker::{IoWorker, IoWorkerError};
use super::mounter::{KernelMounter, MountSyscalls};
use super::mountinfo::MountinfoEntry;
use super::resolve::{self, HostResolver, SystemResolver};
use super::settings::ShareSettings;
use super::{errno, password};

/// Timeouts for probing, resolving and mounting the share.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShareTimeouts {
    /// Timeout for probing or opening the mounted share.
    pub probe: Duration,
    /// Timeout for resolving the server's name.
    pub resolve: Duration,
    /// Timeout for connecting to one of the server's addresses.
    pub connect: Duration,
    /// Timeout for one `mount(2)`. A slower call is not lost, because the next check finds its mount.
    pub mount: Duration,
}

impl Default for ShareTimeouts {
    fn default() -> Self {
        Self {
            probe: Duration::from_secs(5),
            resolve: Duration::from_secs(5),
            connect: Duration::from_secs(5),
            mount: Duration::from_secs(20),
        }
    }
}

/// The reconcile step that keeps the share mounted. Probes, name lookups and mounts each have their own I/O worker,
/// which runs one call at a time.
pub struct ShareMountStep {
    share: Arc<ShareSettings>,
    mounter: Arc<dyn MountSyscalls>,
    resolver: Arc<dyn HostResolver>,
    timeouts: ShareTimeouts,
    probe_worker: IoWorker,
    resolve_worker: IoWorker,
    mount_worker: IoWorker,
}

impl ShareMountStep {
    /// Creates the step with the kernel's mounts, the system's resolver and the default timeouts. It does no I/O.
    pub fn new(share: ShareSettings) -> Self {
        Self::with_deps(share, Arc::new(KernelMounter), Arc::new(SystemResolver), ShareTimeouts::default())
    }

    /// Creates the share-mounting step with custom system calls, resolver and timeouts.
    pub fn with_deps(
        share: ShareSettings,
        mounter: Arc<dyn MountSyscalls>,
        resolver: Arc<dyn HostResolver>,
        timeouts: ShareTimeouts,
    ) -> Self {
        Self {
            share: Arc::new(share),
            mounter,
            resolver,
            timeouts,
            probe_worker: IoWorker::new("share-probe"),
            resolve_worker: IoWorker::new("share-resolve"),
            mount_worker: IoWorker::new("share-mount"),
        }
    }

    /// Checks that a file system is mounted at the mountpoint and responds.
    ///
    /// # Errors
    /// Fails with `share_not_mounted`, `share_hung`, `share_dead` or `share_permission`. If the mount hangs because its
    /// server cannot be reached, fails with `share_unreachable` or `share_name_not_resolved`.
    pub async fn check(&self) -> Result<ShareProbeResult, Fault> {
        match self.observe_mount().await {
            Ok(ShareMountState::Alive(probe)) => Ok(probe),
            Ok(ShareMountState::Absent) => Err(self.not_mounted_fault()),
            Ok(ShareMountState::Failing(mount, errno)) => Err(errno::probe_fault(&mount, errno)),
            Err(fault) if fault.reason == Reason::ShareHung => Err(self.diagnose_hang(fault).await),
            Err(fault) => Err(fault),
        }
    }

    /// Diagnoses why the agent's own mount of the share hangs. An unreachable server is reported as the cause, because
    /// it needs a different fix from a server that is reachable but unresponsive.
    async fn diagnose_hang(&self, hung: Fault) -> Fault {
        if !self.is_mounted().await {
            return hung;
        }
        let max_wait = self.timeouts.resolve + self.timeouts.connect;
        let cause = match timeout(max_wait, self.check_reachable()).await {
            Ok(Ok(())) => return hung,
            Ok(Err(cause)) => cause,
            Err(_) => self.unreachable_fault(&[format!("timed out after {max_wait:?}")]),
        };
        Fault { message: format!("{}: {}", hung.message, cause.message), ..cause }
    }

    /// Returns whether the agent's own mount of the share is present. Reads only the mount table, never the share.
    async fn is_mounted(&self) -> bool {
        let description = "reading the mount table";
        let lookup = self.run_on(&self.mount_worker, description, self.timeouts.connect, |mounter, share| {
            Ok(mounter.mount_at(&share.mountpoint).ok())
        });
        matches!(lookup.await, Ok(Some(mount)) if self.is_configured_share(&mount))
    }

    /// Detaches the agent's own mount of the share, dead or not, and removes its directory. Returns whether the mount
    /// was present. Any other mount is left alone.
    ///
    /// # Errors
    /// Fails with `share_mount_failed` and the kernel's error if the unmount fails.
    pub async fn detach(&self) -> Result<bool, Fault> {
        if !self.is_mounted().await {
            return Ok(false);
        }
        self.run_on(&self.mount_worker, "detaching the share", self.timeouts.mount, |mounter, share| {
            blocking::detach(mounter, &share.mountpoint)?;
            // A failure to remove the directory is ignored, because it may not be empty.
            let _ = std::fs::remove_dir(&share.mountpoint);
            Ok(true)
        })
        .await
    }

    /// Detaches every CIFS mount at the mountpoint, dead or not, including those that the agent did not create.
    ///
    /// # Errors
    /// Fails with `share_mount_failed` and the kernel's error if an unmount fails.
    pub async fn detach_all(&self) -> Result<(), Fault> {
        self.run_on(&self.mount_worker, "detaching the share", self.timeouts.mount, |mounter, share| {
            while mounter.mount_at(&share.mountpoint).is_ok_and(|mount| is_cifs(&mount)) {
                blocking::detach(mounter, &share.mountpoint)?;
            }
            Ok(())
        })
        .await
    }

    /// Checks that at least one of the SMB server's addresses accepts a connection.
    async fn check_reachable(&self) -> Result<(), Fault> {
        let mut failures = Vec::new();
        for address in self.resolve_addresses().await? {
            match self.connect(address).await {
                Ok(()) => return Ok(()),
                Err(cause) => failures.push(cause.to_string()),
            }
        }
        Err(self.unreachable_fault(&failures))
    }

    /// Mounts the share if nothing is mounted, or remounts it if the agent's own mount is dead and the server is
    /// reachable. Then checks the share again. Any other mount is left alone.
    ///
    /// # Errors
    /// Each kind of failure has its own reason code (see `errno::mount_fault`).
    pub async fn apply(&self) -> Result<ShareProbeResult, Fault> {
        let dead_mount = match self.observe_mount().await? {
            ShareMountState::Alive(probe) => return Ok(probe),
            ShareMountState::Absent => None,
            ShareMountState::Failing(mount, errno)
                if errno::is_dead(errno) && self.is_configured_share(&mount) =>
            {
                Some(mount)
            }
            ShareMountState::Failing(mount, errno) => return Err(self.manual_fix_fault(&mount, errno)),
        };

        self.mount(dead_mount).await?;
        self.check().await
    }

    /// Checks the prerequisites of [`Self::apply`] without mounting: the password, kernel support, name resolution and
    /// the port.
    ///
    /// # Errors
    /// Returns the first failure.
    pub async fn preflight(&self) -> Result<(), Fault> {
        self.read_password().await?;
        let description = "checking for CIFS support";
        let has_cifs = self.run_on(&self.mount_worker, description, self.timeouts.probe, |mounter, _| {
            Ok(mounter.has_cifs())
        });
        if !has_cifs.await?
            && let Some(address) = self.resolve_addresses().await?.first()
        {
            return Err(errno::mount_fault(&self.share, *address, Errno::NODEV));
        }
        self.check_reachable().await
    }

    /// Opens the directory `subdir` under the share's root as a descriptor with a verified mount. An empty path opens
    /// the root.
    ///
    /// # Errors
    /// Fails if nothing is mounted, the share hangs or the directory cannot be opened.
    pub async fn open(&self, subdir: &Path) -> Result<ShareDir, Fault> {
        let description = format!("opening {}", self.share.mountpoint.join(subdir).display());
        let subdir = subdir.to_owned();
        self.run_on(&self.probe_worker, &description, self.timeouts.probe, move |_, share| {
            let root = ShareDir::open_mountpoint(&share.mountpoint).map_err(ShareDirError::into_fault)?;
            if subdir.as_os_str().is_empty() {
                return Ok(root);
            }
            root.open_subdir(&subdir).map_err(ShareDirError::into_fault)
        })
        .await
    }

    async fn observe_mount(&self) -> Result<ShareMountState, Fault> {
        let description = format!("probing {}", self.share.mountpoint.display());
        self.run_on(&self.probe_worker, &description, self.timeouts.probe, |mounter, share| {
            blocking::probe_mount(mounter, &share.mountpoint)
        })
        .await
    }

    /// Tries to mount the share from each address of the SMB server in turn. `dead_mount` is the agent's own mount,
    /// which is detached only once the server accepts a connection.
    async fn mount(&self, dead_mount: Option<MountinfoEntry>) -> Result<(), Fault> {
        let password = self.read_password().await?;

        let mut failures = Vec::new();
        for address in self.resolve_addresses().await? {
            if let Err(cause) = self.connect(address).await {
                failures.push(cause.to_string());
                continue;
            }

            let request = CifsMountArgs::new(&self.share, address, &password)?;
            let description = format!("mounting {} at {}", request.source, request.target.display());
            let dead_mount = dead_mount.clone();
            let attempt =
                self.run_on(&self.mount_worker, &description, self.timeouts.mount, move |mounter, share| {
                    blocking::mount(mounter, share, address, &request, dead_mount.as_ref())
                });
            match attempt.await {
                Err(fault) if fault.reason == Reason::ShareUnreachable => failures.push(fault.message),
                result => return result,
            }
        }

        Err(self.unreachable_fault(&failures))
    }

    async fn read_password(&self) -> Result<Secret, Fault> {
        let path = self.share.password_file.clone();
        let description = format!("reading {}", path.display());
        self.run_on(&self.mount_worker, &description, self.timeouts.probe, move |_, _| password::read(&path))
            .await
    }

    async fn resolve_addresses(&self) -> Result<Vec<SocketAddr>, Fault> {
        let resolver = Arc::clone(&self.resolver);
        let port = cifs::smb_port(&self.share);
        resolve::resolve_host(&self.resolve_worker, resolver, &self.share.host, port, self.timeouts.resolve)
            .await
    }

    /// Tests the SMB server's TCP port before mounting, because the kernel's own attempt takes much longer to fail and
    /// reports less.
    async fn connect(&self, address: SocketAddr) -> anyhow::Result<()> {
        match timeout(self.timeouts.connect, TcpStream::connect(address)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(err)) => Err(anyhow!("{address}: {err}")),
            Err(_) => Err(anyhow!("{address}: timed out after {:?}", self.timeouts.connect)),
        }
    }

    /// Runs `job` on `worker`, and waits for at most `max_wait`.
    async fn run_on<T: Send + 'static>(
        &self,
        worker: &IoWorker,
        description: &str,
        max_wait: Duration,
        job: impl FnOnce(&dyn MountSyscalls, &ShareSettings) -> Result<T, Fault> + Send + 'static,
    ) -> Result<T, Fault> {
        let mounter = Arc::clone(&self.mounter);
        let share = Arc::clone(&self.share);
        worker.run(description, max_wait, move || job(mounter.as_ref(), &share)).await.map_err(|err| {
            let is_hung = matches!(err, IoWorkerError::Hung { .. });
            let reason = if is_hung { Reason::ShareHung } else { Reason::ShareMountFailed };
            Fault::new(reason, format!("{}: {}", cifs::mount_source(&self.share), format_chain(&err)))
        })?
    }

    /// Returns whether `mount` is the configured share.
    pub fn is_configured_share(&self, mount: &MountinfoEntry) -> bool {
        let source = cifs::mount_source(&self.share);
        is_cifs(mount) && mount.source.trim_end_matches('/') == source.trim_end_matches('/')
    }

    fn not_mounted_fault(&self) -> Fault {
        let mountpoint = self.share.mountpoint.display();
        let message =
            format!("nothing is mounted at {mountpoint} (expected {})", cifs::mount_source(&self.share));
        Fault::new(Reason::ShareNotMounted, message)
    }

    fn manual_fix_fault(&self, mount: &MountinfoEntry, errno: Errno) -> Fault {
        let fault = errno::probe_fault(mount, errno);
        let advice = if self.is_configured_share(mount) {
            format!("grant user {} read and write access to the share", self.share.username)
        } else {
            "unmount the file system manually, because the agent did not mount it".to_owned()
        };
        let mountpoint = mount.mountpoint.display();
        fault.with_remedy(format!(
            "{advice} (after `umount -l {mountpoint}`, the agent mounts the share again)"
        ))
    }

    fn unreachable_fault(&self, failures: &[String]) -> Fault {
        let port = cifs::smb_port(&self.share);
        let message = format!(
            "failed to connect to {} for share {} (user {}): {}",
            self.share.host,
            cifs::mount_source(&self.share),
            self.share.username,
            failures.join("; ")
        );
        Fault::new(Reason::ShareUnreachable, message)
            .with_remedy(format!("allow outbound TCP port {port} to the server, and enable SMB on it"))
    }
}

fn is_cifs(mount: &MountinfoEntry) -> bool {
    matches!(mount.fstype.as_str(), "cifs" | "smb3")
}

#[cfg(test)]
mod tests;

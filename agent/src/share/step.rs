//! The share step: checks that the share is mounted and responds, and mounts it if necessary.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use forest_core::reason::Reason;
use forest_core::secret::Secret;
use rustix::io::Errno;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::blocking::{self, Seen};
use super::cifs::{self, Request};
use super::dir::{DirError, ShareDir};
use super::lane::{Lane, LaneError};
use super::mounter::{Kernel, Mounter};
use super::mountinfo::Mount;
use super::resolve::{self, Resolver, SystemResolver};
use super::{errno, password};
use crate::fault::{Fault, chain};
use crate::settings::Share;

/// Timeouts of the step's operations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Timeout for probing or opening the mounted share.
    pub look: Duration,
    pub resolve: Duration,
    pub connect: Duration,
    /// Timeout for one `mount(2)`. A slower call is not lost, because the next check finds its mount.
    pub mount: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            look: Duration::from_secs(5),
            resolve: Duration::from_secs(5),
            connect: Duration::from_secs(5),
            mount: Duration::from_secs(20),
        }
    }
}

/// Result of a successful probe of the mounted share.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Look {
    pub mount: Mount,
    pub latency: Duration,
}

impl Look {
    /// Describes the source and the mountpoint.
    pub fn in_words(&self) -> String {
        format!("{} is mounted at {}", self.mount.source, self.mount.mountpoint.display())
    }
}

/// The share step. Probes, name lookups and mounts each have their own I/O worker, which runs one call at a time.
pub struct ShareStep {
    share: Arc<Share>,
    kernel: Arc<dyn Mounter>,
    resolver: Arc<dyn Resolver>,
    limits: Limits,
    looks: Lane,
    names: Lane,
    mounts: Lane,
}

impl ShareStep {
    pub fn new(share: Share) -> Self {
        Self::with(share, Arc::new(Kernel), Arc::new(SystemResolver), Limits::default())
    }

    /// Creates the step with custom system calls, resolver and timeouts.
    pub fn with(share: Share, kernel: Arc<dyn Mounter>, resolver: Arc<dyn Resolver>, limits: Limits) -> Self {
        Self {
            share: Arc::new(share),
            kernel,
            resolver,
            limits,
            looks: Lane::new("share-probe"),
            names: Lane::new("share-resolve"),
            mounts: Lane::new("share-mount"),
        }
    }

    /// Checks that a file system is mounted at the mountpoint and responds.
    ///
    /// # Errors
    /// Fails with `share_not_mounted`, `share_hung`, `share_dead` or `share_permission`. If the mount hangs because its
    /// server cannot be reached, fails with `share_unreachable` or `share_name_not_resolved`.
    pub async fn look(&self) -> Result<Look, Fault> {
        match self.see().await {
            Ok(Seen::Alive(look)) => Ok(look),
            Ok(Seen::Absent) => Err(self.not_mounted()),
            Ok(Seen::Failing(mount, errno)) => Err(errno::look_fault(&mount, errno)),
            Err(fault) if fault.reason == Reason::ShareHung => Err(self.behind(fault).await),
            Err(fault) => Err(fault),
        }
    }

    /// Diagnoses why the agent's own mount hangs. An unreachable server is reported as the cause, because it needs a
    /// different fix from a server that is reachable but unresponsive.
    async fn behind(&self, hung: Fault) -> Fault {
        if !self.stands().await {
            return hung;
        }
        let patience = self.limits.resolve + self.limits.connect;
        let cause = match timeout(patience, self.reach()).await {
            Ok(Ok(())) => return hung,
            Ok(Err(cause)) => cause,
            Err(_) => self.unreachable(&[format!("timed out after {patience:?}")]),
        };
        Fault { message: format!("{}: {}", hung.message, cause.message), ..cause }
    }

    /// Returns whether the agent's own mount is present. Reads only the mount table, never the share.
    async fn stands(&self) -> bool {
        let (kernel, mountpoint) = (Arc::clone(&self.kernel), self.share.mountpoint.clone());
        let job = move || kernel.mount_at(&mountpoint);
        let mounted = self.mounts.run("reading the mount table", self.limits.connect, job).await;
        matches!(mounted, Ok(Ok(mount)) if self.is_ours(&mount))
    }

    /// Detaches the agent's own mount, dead or not, and removes its directory. Returns whether the mount was present.
    /// Any other mount is left alone.
    ///
    /// # Errors
    /// Fails with `share_mount_failed` and the kernel's error if the unmount fails.
    pub async fn detach(&self) -> Result<bool, Fault> {
        if !self.stands().await {
            return Ok(false);
        }
        let (kernel, mountpoint) = (Arc::clone(&self.kernel), self.share.mountpoint.clone());
        let job = move || kernel.detach(&mountpoint).map(|()| std::fs::remove_dir(&mountpoint));
        let done = self.mounts.run("detaching the share", self.limits.mount, job).await;
        match done.map_err(|err| self.lane_fault(&err))? {
            // A failure to remove the directory is ignored, because it may not be empty.
            Ok(_) => Ok(true),
            Err(errno) => {
                let message = format!("failed to detach {}: {errno}", self.share.mountpoint.display());
                Err(Fault::new(Reason::ShareMountFailed, message))
            }
        }
    }

    /// Detaches every CIFS mount at the mountpoint, dead or not, including those that the agent did not create.
    ///
    /// # Errors
    /// Fails with `share_mount_failed` and the kernel's error if an unmount fails.
    pub async fn detach_all(&self) -> Result<(), Fault> {
        let (kernel, mountpoint) = (Arc::clone(&self.kernel), self.share.mountpoint.clone());
        let job = move || {
            while let Ok(mount) = kernel.mount_at(&mountpoint)
                && is_cifs(&mount)
            {
                kernel.detach(&mountpoint)?;
            }
            Ok(())
        };
        let done = self.mounts.run("detaching the share", self.limits.mount, job).await;
        done.map_err(|err| self.lane_fault(&err))?.map_err(|errno: Errno| {
            let message = format!("failed to detach {}: {errno}", self.share.mountpoint.display());
            Fault::new(Reason::ShareMountFailed, message)
        })
    }

    /// Checks that at least one of the server's addresses accepts a connection.
    async fn reach(&self) -> Result<(), Fault> {
        let mut refused = Vec::new();
        for address in self.addresses().await? {
            match self.connect(address).await {
                Ok(()) => return Ok(()),
                Err(why) => refused.push(why),
            }
        }
        Err(self.unreachable(&refused))
    }

    /// Mounts the share if nothing is mounted, or remounts it if the agent's own mount is dead and the server is
    /// reachable. Then checks the share again. Any other mount is left alone.
    ///
    /// # Errors
    /// Each kind of failure has its own reason code (see [`errno::mount_reason`]).
    pub async fn act(&self) -> Result<Look, Fault> {
        let dead = match self.see().await? {
            Seen::Alive(look) => return Ok(look),
            Seen::Absent => None,
            Seen::Failing(mount, errno) if errno::is_dead(errno) && self.is_ours(&mount) => Some(mount),
            Seen::Failing(mount, errno) => return Err(self.left_alone(&mount, errno)),
        };
        self.mount(dead).await?;
        self.look().await
    }

    /// Checks the prerequisites of [`Self::act`] without mounting: the password, kernel support, name resolution and
    /// the port.
    ///
    /// # Errors
    /// Returns the first failure.
    pub async fn preflight(&self) -> Result<(), Fault> {
        self.password().await?;
        let kernel = Arc::clone(&self.kernel);
        let known = self.mounts.run("checking for CIFS support", self.limits.look, move || kernel.has_cifs()).await;
        let known = known.map_err(|err| self.lane_fault(&err))?;
        let mut refused = Vec::new();
        for address in self.addresses().await? {
            if !known {
                return Err(errno::mount_fault(&self.share, address, Errno::NODEV));
            }
            match self.connect(address).await {
                Ok(()) => return Ok(()),
                Err(why) => refused.push(why),
            }
        }
        Err(self.unreachable(&refused))
    }

    /// Opens the directory `subdir` under the share's root as a descriptor with a verified mount. An empty path opens the
    /// root.
    ///
    /// # Errors
    /// Fails if nothing is mounted, the share hangs or the directory cannot be opened.
    pub async fn open(&self, below: &Path) -> Result<ShareDir, Fault> {
        let mountpoint = self.share.mountpoint.clone();
        let what = format!("opening {}", mountpoint.join(below).display());
        let below = below.to_owned();
        let open = move || {
            let root = ShareDir::mounted(&mountpoint)?;
            if below.as_os_str().is_empty() {
                return Ok(root);
            }
            root.below(&below)
        };
        let opened: Result<_, DirError> =
            self.looks.run(&what, self.limits.look, open).await.map_err(|err| self.lane_fault(&err))?;
        opened.map_err(DirError::into_fault)
    }

    async fn see(&self) -> Result<Seen, Fault> {
        let (kernel, share) = (Arc::clone(&self.kernel), Arc::clone(&self.share));
        let what = format!("probing {}", self.share.mountpoint.display());
        self.looks
            .run(&what, self.limits.look, move || blocking::see(kernel.as_ref(), &share.mountpoint))
            .await
            .map_err(|err| self.lane_fault(&err))?
    }

    /// Tries to mount from each address in turn. `dead_mount` is the agent's own mount, which is detached only once the
    /// server accepts a connection.
    async fn mount(&self, dead: Option<Mount>) -> Result<(), Fault> {
        let password = self.password().await?;
        let mut refused = Vec::new();
        for address in self.addresses().await? {
            if let Err(why) = self.connect(address).await {
                refused.push(why);
                continue;
            }
            match self.mount_from(address, &password, dead.clone()).await {
                Err(fault) if fault.reason == Reason::ShareUnreachable => refused.push(fault.message),
                result => return result,
            }
        }
        Err(self.unreachable(&refused))
    }

    async fn mount_from(
        &self,
        address: SocketAddr,
        password: &Secret,
        dead: Option<Mount>,
    ) -> Result<(), Fault> {
        let request = Request::new(&self.share, address, password)?;
        let (kernel, share) = (Arc::clone(&self.kernel), Arc::clone(&self.share));
        let what = format!("mounting {} at {}", request.source, share.mountpoint.display());
        let job = move || blocking::mount(kernel.as_ref(), &share, address, &request, dead.as_ref());
        self.mounts.run(&what, self.limits.mount, job).await.map_err(|err| self.lane_fault(&err))?
    }

    async fn password(&self) -> Result<Secret, Fault> {
        let path = self.share.password_file.clone();
        let what = format!("reading {}", path.display());
        self.mounts
            .run(&what, self.limits.look, move || password::read(&path))
            .await
            .map_err(|err| self.lane_fault(&err))?
    }

    async fn addresses(&self) -> Result<Vec<SocketAddr>, Fault> {
        let resolver = Arc::clone(&self.resolver);
        let port = cifs::port(&self.share);
        resolve::addresses(&self.names, resolver, &self.share.host, port, self.limits.resolve).await
    }

    /// Tests the TCP port first, because the kernel's own attempt takes much longer to fail and reports less.
    async fn connect(&self, address: SocketAddr) -> Result<(), String> {
        match timeout(self.limits.connect, TcpStream::connect(address)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(err)) => Err(format!("{address}: {err}")),
            Err(_) => Err(format!("{address}: timed out after {:?}", self.limits.connect)),
        }
    }

    fn lane_fault(&self, err: &LaneError) -> Fault {
        let reason = match err {
            LaneError::Hung { .. } => Reason::ShareHung,
            LaneError::Panicked { .. } | LaneError::Thread { .. } => Reason::ShareMountFailed,
        };
        let message = format!("{}: {}", cifs::source(&self.share), chain(err));
        Fault::new(reason, message)
    }

    /// Returns whether `mount` is the configured share.
    pub fn is_ours(&self, mount: &Mount) -> bool {
        let source = cifs::source(&self.share);
        is_cifs(mount) && mount.source.trim_end_matches('/') == source.trim_end_matches('/')
    }

    fn not_mounted(&self) -> Fault {
        let mountpoint = self.share.mountpoint.display();
        let message =
            format!("nothing is mounted at {mountpoint} (expected {})", cifs::source(&self.share));
        Fault::new(Reason::ShareNotMounted, message)
    }

    fn left_alone(&self, mount: &Mount, errno: Errno) -> Fault {
        let fault = errno::look_fault(mount, errno);
        let advice = if self.is_ours(mount) {
            format!("grant user {} read and write access to the share", self.share.username)
        } else {
            "unmount it manually, because the agent did not mount it".to_owned()
        };
        let mountpoint = mount.mountpoint.display();
        fault.advise(format!("{advice} (after `umount -l {mountpoint}`, the agent mounts the share again)"))
    }

    fn unreachable(&self, refused: &[String]) -> Fault {
        let port = cifs::port(&self.share);
        let message = format!(
            "failed to connect to {} for share {} (user {}): {}",
            self.share.host,
            cifs::source(&self.share),
            self.share.username,
            refused.join("; ")
        );
        Fault::new(Reason::ShareUnreachable, message)
            .advise(format!("allow outbound TCP port {port} to the server, and enable SMB on it"))
    }
}

fn is_cifs(mount: &Mount) -> bool {
    matches!(mount.fstype.as_str(), "cifs" | "smb3")
}

#[cfg(test)]
mod tests;

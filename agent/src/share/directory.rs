//! Opens the directory that holds the forest's files: on a mounted share, at a member, or on the local disk.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use forest_basics::error::format_chain;
use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_host::share::io_worker::IoWorker;
use forest_host::share::{ShareDir, ShareDirError, ShareMountStep, mount_helper};
use forest_shared_file::RegistryBackendErrorKind;
use rustix::io::Errno;

use super::client::READ_TIMEOUT;
use super::{BuiltInShare, ShareClient};
use crate::host::blocking::hung_fault;
use crate::host::opened_share::OpenedShare;
use crate::host::share_volume::ShareVolumeChecker;

/// Timeout for opening or creating a local directory.
const LOCAL_DIR_TIMEOUT: Duration = Duration::from_secs(3);

/// The place of the registry's directory.
#[derive(Clone)]
pub enum ShareDirectory {
    /// The directory is on a share that the agent mounts.
    Mounted {
        share: Arc<ShareMountStep>,
        /// The directory, relative to the mount point.
        relative_dir: PathBuf,
        /// Socket of the mount helper, or `None` if this process mounts the share itself.
        helper_socket: Option<PathBuf>,
    },
    /// A member keeps the directory.
    BuiltIn { share: BuiltInShare, io_worker: Arc<IoWorker> },
    /// The directory is a local path.
    Local {
        path: PathBuf,
        volume: ShareVolumeChecker,
        /// The I/O worker that accesses the directory, because a local path can hang too.
        io_worker: Arc<IoWorker>,
    },
}

/// The result of an attempt to open the directory.
pub enum DirectoryState {
    Available(AvailableDirectory),
    /// The directory is not there, and [`ShareDirectory::provide`] can change that.
    Missing(Fault),
}

pub struct AvailableDirectory {
    pub dir: Arc<OpenedShare>,
    /// A short status for people.
    pub detail: String,
    /// The response time of a share that is not local.
    pub latency: Option<Duration>,
    /// The mount point of a local directory, if it is known. The daemon [records](ShareVolumeChecker::record) it.
    pub mountpoint: Option<PathBuf>,
}

impl ShareDirectory {
    /// Returns the directory of the node that `client` belongs to. With `helper_socket`, the mount helper mounts the share
    /// instead of this process.
    pub fn new(client: &ShareClient, helper_socket: Option<&Path>) -> Self {
        let settings = &client.settings;
        let io_worker = Arc::clone(&client.read_worker);
        if settings.has_built_in_share {
            return Self::BuiltIn { share: client.built_in_share.clone(), io_worker };
        }

        let dir = settings.registry.parent().unwrap_or(Path::new("/"));
        match &settings.share {
            Some(share) => Self::Mounted {
                share: Arc::new(ShareMountStep::new(share.clone())),
                relative_dir: dir.strip_prefix(&share.mountpoint).unwrap_or(Path::new("")).to_owned(),
                helper_socket: helper_socket.map(Path::to_owned),
            },
            None => {
                Self::Local { path: dir.to_owned(), volume: ShareVolumeChecker::new(settings), io_worker }
            }
        }
    }

    /// Tries to open the directory, and changes nothing.
    ///
    /// # Errors
    /// Fails if neither mounting the share nor creating the directory would help.
    pub async fn inspect(&self) -> Result<DirectoryState, Fault> {
        match self {
            Self::Mounted { share, relative_dir, .. } => inspect_mounted(share, relative_dir).await,
            Self::BuiltIn { share, io_worker } => inspect_built_in(share.clone(), io_worker).await,
            Self::Local { path, volume, io_worker } => {
                inspect_local(path.clone(), volume.clone(), io_worker).await
            }
        }
    }

    /// Mounts the share or creates the local directory, and returns a description of what was done.
    ///
    /// # Errors
    /// Fails if that is refused or times out.
    pub async fn provide(self) -> Result<String, Fault> {
        match self {
            Self::Mounted { helper_socket: Some(socket), .. } => mount_helper::request_mount(&socket).await,
            Self::Mounted { share, .. } => share.apply().await.map(|status| status.describe()),
            // It is never reported as missing, because only an operator moves the share.
            Self::BuiltIn { .. } => Ok(String::new()),
            Self::Local { path, io_worker, .. } => {
                let operation = format!("creating {}", path.display());
                let display_path = path.display().to_string();
                let result = io_worker
                    .run(&operation, LOCAL_DIR_TIMEOUT, move || ShareDir::open_local(&path).map(drop))
                    .await;
                result.map_err(|err| hung_fault(&err))?.map_err(|err| unreadable_fault(&err))?;
                Ok(format!("created directory {display_path}"))
            }
        }
    }

    /// Opens the directory for a command, and changes nothing. Returns `None` if a local one does not exist yet.
    ///
    /// # Errors
    /// Fails if the share is not mounted or the directory cannot be opened.
    pub async fn find(&self) -> Result<Option<Arc<OpenedShare>>, Fault> {
        match self.inspect().await? {
            DirectoryState::Available(available) => Ok(Some(available.dir)),
            DirectoryState::Missing(fault) if matches!(self, Self::Mounted { .. }) => Err(fault),
            DirectoryState::Missing(_) => Ok(None),
        }
    }

    /// Opens the directory like [`Self::find`], but creates a missing local one.
    pub async fn open(&self) -> Result<Arc<OpenedShare>, Fault> {
        if let Some(dir) = self.find().await? {
            return Ok(dir);
        }

        self.clone().provide().await?;
        let dir = self.find().await?;
        dir.ok_or_else(|| Fault::new(Reason::RegistryMissing, "the registry directory no longer exists"))
    }
}

async fn inspect_mounted(share: &Arc<ShareMountStep>, relative_dir: &Path) -> Result<DirectoryState, Fault> {
    let status = match share.check().await {
        Ok(status) => status,
        // Mounting does not help a share that hangs or denies access.
        Err(fault) if matches!(fault.reason, Reason::ShareNotMounted | Reason::ShareDead) => {
            return Ok(DirectoryState::Missing(fault));
        }
        Err(fault) => return Err(fault),
    };

    let mount = &status.mount;
    Ok(DirectoryState::Available(AvailableDirectory {
        dir: Arc::new(OpenedShare::Directory(share.open(relative_dir).await?)),
        detail: format!("{} is mounted at {} and responding", mount.source, mount.mountpoint.display()),
        latency: Some(status.latency),
        mountpoint: None,
    }))
}

async fn inspect_built_in(share: BuiltInShare, io_worker: &IoWorker) -> Result<DirectoryState, Fault> {
    let started_at = Instant::now();
    let result = io_worker.run("reaching the built-in share", READ_TIMEOUT, move || share.check()).await;
    let detail = result.map_err(|err| hung_fault(&err))?.map_err(|failure| {
        let is_moving = failure.kind == RegistryBackendErrorKind::Moving;
        let reason = if is_moving { Reason::ShareMoving } else { Reason::ShareHostUnreachable };
        // The message has the host's address, which is not for untrusted callers.
        Fault::new(reason, failure.to_string()).with_public_message(reason.meaning().trim())
    })?;

    Ok(DirectoryState::Available(AvailableDirectory {
        dir: Arc::new(OpenedShare::BuiltIn),
        detail,
        latency: Some(started_at.elapsed()),
        mountpoint: None,
    }))
}

async fn inspect_local(
    path: PathBuf,
    volume: ShareVolumeChecker,
    io_worker: &IoWorker,
) -> Result<DirectoryState, Fault> {
    let operation = format!("opening {}", path.display());
    let open = move || {
        let mountpoint = volume.check()?;

        // `ShareDir::open_local` would create the directory.
        if std::fs::metadata(&path).is_err_and(|err| err.kind() == io::ErrorKind::NotFound) {
            let fault = Fault::new(
                Reason::RegistryMissing,
                format!("directory {} does not exist yet", path.display()),
            );
            return Ok(DirectoryState::Missing(
                fault.with_remedy("wait for the agent to create the directory"),
            ));
        }

        let dir = ShareDir::open_local(&path).map_err(|err| unreadable_fault(&err))?;
        Ok(DirectoryState::Available(AvailableDirectory {
            dir: Arc::new(OpenedShare::Directory(dir)),
            detail: path.display().to_string(),
            latency: None,
            mountpoint,
        }))
    };
    io_worker.run(&operation, LOCAL_DIR_TIMEOUT, open).await.map_err(|err| hung_fault(&err))?
}

fn unreadable_fault(err: &ShareDirError) -> Fault {
    let fault = Fault::new(Reason::RegistryUnreadable, format_chain(err));
    match err {
        ShareDirError::Io { source: Errno::ACCESS | Errno::PERM, .. } => fault.mark_needs_root(),
        _ => fault,
    }
}

//! Step `share`: ensures that the registry's directory is available, on the mounted share, at a member or locally.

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

use crate::host::blocking::{ensure_dir_creatable, hung_fault, run_blocking};
use crate::host::opened_share::OpenedShare;
use crate::host::share_volume::ShareVolumeChecker;
use crate::node::{ObservedNodeState, ObservedStateUpdate};
use crate::reconciler::steps::{ReconcileStep, ReconcileStepCheckOutcome, ReconcileStepSyncStatus};
use crate::share::client::READ_TIMEOUT;
use crate::share::{BuiltInShare, NodeRegistrar};

/// Timeout for opening or creating a local directory.
const LOCAL_DIR_TIMEOUT: Duration = Duration::from_secs(3);

/// The reconcile step that makes the registry's directory available, on a mounted share or on the local disk.
#[derive(Clone)]
pub enum ShareReconcileStep {
    /// The registry's directory is on a share that the agent mounts.
    Mounted {
        share: Arc<ShareMountStep>,
        /// The registry's directory, relative to the mount point.
        relative_dir: PathBuf,
        /// Socket of the mount helper, or `None` if this process mounts the share itself.
        helper_socket: Option<PathBuf>,
    },
    /// A member keeps the registry's directory.
    BuiltIn { share: BuiltInShare, io_worker: Arc<IoWorker> },
    /// The registry's directory is a local path.
    Local {
        path: PathBuf,
        volume: ShareVolumeChecker,
        /// The I/O worker that accesses the directory, because a local path can hang too.
        io_worker: Arc<IoWorker>,
    },
}

impl NodeRegistrar {
    /// Opens the registry's directory outside a reconcile pass, and changes nothing. Returns `None` if no share is
    /// configured and the directory does not exist yet.
    ///
    /// # Errors
    /// Fails if the share is not mounted or the directory cannot be opened.
    pub async fn find_dir(&self) -> Result<Option<Arc<OpenedShare>>, Fault> {
        let outcome = self.dir_step(None).check(None).await;
        match outcome.result? {
            ReconcileStepSyncStatus::Drifted(fault) if self.settings.share.is_some() => Err(fault),
            ReconcileStepSyncStatus::Drifted(_) => Ok(None),
            ReconcileStepSyncStatus::InSync(_) => {
                Ok(outcome.updates.into_iter().find_map(|update| match update {
                    ObservedStateUpdate::ShareDir(dir, _) => Some(dir),
                    _ => None,
                }))
            }
        }
    }

    /// Opens the registry's directory like [`Self::find_dir`], but creates a missing local directory.
    pub async fn open_dir(&self) -> Result<Arc<OpenedShare>, Fault> {
        if let Some(dir) = self.find_dir().await? {
            return Ok(dir);
        }
        self.dir_step(None).apply(None).await?;
        let dir = self.find_dir().await?;
        dir.ok_or_else(|| Fault::new(Reason::RegistryMissing, "the registry directory no longer exists"))
    }

    /// Returns the step that makes the registry's directory available. With `helper_socket`, the mount helper mounts
    /// the share instead of this process.
    pub(super) fn dir_step(&self, helper_socket: Option<&Path>) -> ShareReconcileStep {
        let io_worker = Arc::clone(&self.read_worker);
        if self.settings.has_built_in_share {
            return ShareReconcileStep::BuiltIn { share: self.built_in_share.clone(), io_worker };
        }
        let dir = self.settings.registry.parent().unwrap_or(Path::new("/"));
        match &self.settings.share {
            Some(share) => ShareReconcileStep::Mounted {
                share: Arc::new(ShareMountStep::new(share.clone())),
                relative_dir: dir.strip_prefix(&share.mountpoint).unwrap_or(Path::new("")).to_owned(),
                helper_socket: helper_socket.map(Path::to_owned),
            },
            None => ShareReconcileStep::Local {
                path: dir.to_owned(),
                volume: ShareVolumeChecker::new(&self.settings),
                io_worker,
            },
        }
    }
}

impl ReconcileStep for ShareReconcileStep {
    type Inputs = Option<Arc<OpenedShare>>;

    fn select_inputs(observed: &ObservedNodeState) -> Self::Inputs {
        observed.share.dir.clone()
    }

    async fn preflight(self, dir: Self::Inputs, is_drifted: bool) -> Result<(), Fault> {
        match (self, is_drifted, dir) {
            (Self::Mounted { share, .. }, true, _) => share.preflight().await,
            (_, false, Some(dir)) => {
                run_blocking(move || match &*dir {
                    OpenedShare::Directory(dir) => ensure_dir_creatable(dir.path(), Reason::RegistryReadOnly),
                    OpenedShare::BuiltIn => Ok(()),
                })
                .await
            }
            _ => Ok(()),
        }
    }

    async fn check(self, _: Self::Inputs) -> ReconcileStepCheckOutcome {
        match self {
            Self::Mounted { share, relative_dir, .. } => check_mounted(share, relative_dir).await,
            Self::BuiltIn { share, io_worker } => check_built_in(share, io_worker).await,
            Self::Local { path, volume, io_worker } => check_local(path, volume, io_worker).await,
        }
    }

    async fn apply(self, _: Self::Inputs) -> Result<String, Fault> {
        match self {
            Self::Mounted { helper_socket: Some(socket), .. } => mount_helper::request_mount(&socket).await,
            Self::Mounted { share, .. } => share.apply().await.map(|status| status.describe()),
            // Its check reports no drift, because only an operator moves the share.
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
}

async fn check_mounted(share: Arc<ShareMountStep>, relative_dir: PathBuf) -> ReconcileStepCheckOutcome {
    let status = match share.check().await {
        Ok(status) => status,
        Err(fault) => {
            // Report drift only if mounting can fix it. Mounting does not help a share that hangs or denies access.
            let can_remount = matches!(fault.reason, Reason::ShareNotMounted | Reason::ShareDead);
            let result = if can_remount { Ok(ReconcileStepSyncStatus::Drifted(fault)) } else { Err(fault) };
            return unavailable(result);
        }
    };

    match share.open(&relative_dir).await {
        Ok(dir) => {
            let detail = format!(
                "{} is mounted at {} and responding",
                status.mount.source,
                status.mount.mountpoint.display()
            );
            available(detail, OpenedShare::Directory(dir), Some(status.latency))
        }
        Err(fault) => unavailable(Err(fault)),
    }
}

async fn check_built_in(share: BuiltInShare, io_worker: Arc<IoWorker>) -> ReconcileStepCheckOutcome {
    let started_at = Instant::now();
    let checked = share.clone();
    let status =
        match io_worker.run("reaching the built-in share", READ_TIMEOUT, move || checked.check()).await {
            Err(err) => Err(hung_fault(&err)),
            Ok(result) => result.map_err(|failure| {
                let is_moving = failure.kind == RegistryBackendErrorKind::Moving;
                let reason = if is_moving { Reason::ShareMoving } else { Reason::ShareHostUnreachable };
                // The message has the host's address, which is not for untrusted callers.
                Fault::new(reason, failure.to_string()).with_public_message(reason.meaning().trim())
            }),
        };

    let outcome = match status {
        Ok(detail) => available(detail, OpenedShare::BuiltIn, Some(started_at.elapsed())),
        Err(fault) => unavailable(Err(fault)),
    };
    outcome.with_persist(move || {
        share.delete_earlier_generations();
        Ok(Vec::new())
    })
}

async fn check_local(
    path: PathBuf,
    volume: ShareVolumeChecker,
    io_worker: Arc<IoWorker>,
) -> ReconcileStepCheckOutcome {
    let operation = format!("opening {}", path.display());
    let display_path = path.display().to_string();
    let checker = volume.clone();
    let open = move || {
        let mountpoint = checker.check()?;
        match std::fs::metadata(&path) {
            // `ShareDir::open_local` would create the directory, and a check must not write.
            Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(None),
            _ => Ok(Some((ShareDir::open_local(&path).map_err(|err| unreadable_fault(&err))?, mountpoint))),
        }
    };

    let opened = match io_worker.run(&operation, LOCAL_DIR_TIMEOUT, open).await {
        Ok(opened) => opened,
        Err(err) => return unavailable(Err(hung_fault(&err))),
    };
    match opened {
        Ok(Some((dir, mountpoint))) => {
            available(display_path, OpenedShare::Directory(dir), None).with_persist(move || {
                // A full state directory must not make the share unavailable.
                if let Some(Err(fault)) = mountpoint.map(|mountpoint| volume.record(mountpoint)) {
                    tracing::debug!("failed to record the share's mount point: {fault}");
                }
                Ok(Vec::new())
            })
        }
        Ok(None) => {
            let fault =
                Fault::new(Reason::RegistryMissing, format!("directory {display_path} does not exist yet"));
            let fault = fault.with_remedy("wait for the agent to create the directory");
            unavailable(Ok(ReconcileStepSyncStatus::Drifted(fault)))
        }
        Err(fault) => unavailable(Err(fault)),
    }
}

/// Returns the outcome of a check that has opened `dir`.
fn available(detail: String, dir: OpenedShare, latency: Option<Duration>) -> ReconcileStepCheckOutcome {
    let update = ObservedStateUpdate::ShareDir(Arc::new(dir), latency);
    ReconcileStepCheckOutcome::new(Ok(ReconcileStepSyncStatus::InSync(detail)), vec![update])
}

/// Returns the outcome of a check that could not open the directory.
fn unavailable(result: Result<ReconcileStepSyncStatus, Fault>) -> ReconcileStepCheckOutcome {
    ReconcileStepCheckOutcome::new(result, vec![ObservedStateUpdate::ShareDirUnavailable])
}

fn unreadable_fault(err: &ShareDirError) -> Fault {
    let fault = Fault::new(Reason::RegistryUnreadable, format_chain(err));
    match err {
        ShareDirError::Io { source: Errno::ACCESS | Errno::PERM, .. } => fault.mark_needs_root(),
        _ => fault,
    }
}

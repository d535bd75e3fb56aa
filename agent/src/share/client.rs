//! The node's client of the share. Its parts register the node, update the other files, and verify what was read.

mod conflicts;
mod duplicate_id;
pub(crate) mod files;
pub(crate) mod queue_lock;
pub(crate) mod registration;
pub(crate) mod verified;

use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use forest_basics::error::format_chain;
use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::registry::Registry;
use forest_host::share::io_worker::IoWorker;
use forest_shared_file::remote::RemoteBackend;
use forest_shared_file::{
    FileReadError, FsRegistryBackend, ParsedFile, RegistryBackend, RegistryTimeouts, RegistryUpdateQueue,
    SharedFilePaths, SystemClock,
};
use parking_lot::Mutex;

use self::duplicate_id::DuplicateNodeIdDetector;
use self::verified::VerifiedShareState;
use super::{BuiltInShare, ShareDirectory};
use crate::config::AgentSettings;
use crate::host::blocking::hung_fault;
use crate::host::instance::instance_digest;
use crate::host::opened_share::OpenedShare;
use crate::membership::leave::removal_delay::NodeRemovalDelay;

/// Timeout for reading the registry. It includes two seconds of retries after a torn read.
pub(crate) const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// One node's client of the share, in the daemon or in a command. Clones share its I/O workers and what it has verified.
#[derive(Debug, Clone)]
pub struct ShareClient {
    /// Lets a command keep this node registered at the end of a leave.
    pub removal_delay: NodeRemovalDelay,
    /// It is used only if agent.yaml selects it.
    pub built_in_share: BuiltInShare,
    pub(crate) settings: Arc<AgentSettings>,
    instance: Arc<str>,
    pub(crate) timeouts: RegistryTimeouts,
    queue: Arc<RegistryUpdateQueue>,
    pub(crate) read_worker: Arc<IoWorker>,
    pub(crate) update_worker: Arc<IoWorker>,
    duplicate_detector: Arc<Mutex<DuplicateNodeIdDetector>>,
    /// Whether this node's registry entry has been in sync at any time since this process started.
    pub(crate) was_in_sync: Arc<AtomicBool>,
    verified: Arc<Mutex<VerifiedShareState>>,
}

/// The result of one read of the registry's directory. Nothing in it has been verified.
pub struct RegistryRead {
    pub file: Result<ParsedFile<Registry>, FileReadError>,
    /// The names of the corrupt copies that were moved aside.
    pub quarantined: Vec<String>,
}

impl ShareClient {
    /// Creates this node's client. All its reads share one I/O worker, so a hung share blocks only one thread.
    pub fn new(settings: Arc<AgentSettings>, timeouts: RegistryTimeouts) -> Self {
        Self {
            removal_delay: NodeRemovalDelay::default(),
            built_in_share: BuiltInShare::new(Arc::clone(&settings)),
            instance: instance_digest(&settings.state_dir).into(),
            queue: Arc::new(RegistryUpdateQueue::new(queue_lock::lock_path(&settings))),
            settings,
            timeouts,
            read_worker: Arc::new(IoWorker::new("registry-read")),
            update_worker: Arc::new(IoWorker::new("registry-update")),
            duplicate_detector: Arc::default(),
            was_in_sync: Arc::default(),
            verified: Arc::default(),
        }
    }

    /// Returns the registry's directory, for a command. The daemon takes the opened one from its observed state.
    pub fn directory(&self) -> ShareDirectory {
        ShareDirectory::new(self, None)
    }

    /// Waits up to `timeout` for the update that is in progress, and returns whether none is running any more.
    pub async fn wait_until_idle(&self, timeout: Duration) -> bool {
        self.update_worker.wait_until_idle(timeout).await
    }

    pub(crate) fn files(&self) -> SharedFilePaths {
        if self.settings.has_built_in_share {
            return SharedFilePaths::default();
        }
        SharedFilePaths::new(&self.settings.registry.file_name().unwrap_or_default().to_string_lossy())
    }

    pub(crate) fn backend(&self, dir: &OpenedShare) -> Result<Box<dyn RegistryBackend>, Fault> {
        let OpenedShare::Directory(dir) = dir else {
            return Ok(Box::new(RemoteBackend(self.built_in_share.clone())));
        };
        let fd = dir.as_fd().try_clone_to_owned().map_err(|err| {
            Fault::new(Reason::RegistryUnreadable, format!("failed to open {}: {err}", dir.path().display()))
        })?;
        Ok(Box::new(FsRegistryBackend::new(fd, dir.path(), Some(Arc::clone(&self.queue)))))
    }

    /// Runs `work`, which reads or verifies `file`, on the thread that may block on the share.
    pub(crate) async fn run_read<T: Send + 'static>(
        &self,
        file: &str,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Fault> {
        self.read_worker
            .run(&format!("reading {file}"), READ_TIMEOUT, work)
            .await
            .map_err(|err| hung_fault(&err))
    }

    /// Reads the registry without verifying it, and lists the quarantined corrupt copies next to it.
    ///
    /// # Errors
    /// Fails with `registry_hung` on a timeout, or if the directory cannot be opened. Read errors are in
    /// [`RegistryRead::file`].
    pub async fn read(&self, dir: &OpenedShare) -> Result<RegistryRead, Fault> {
        let backend = self.backend(dir)?;
        let files = self.files();
        let timeouts = self.timeouts.clone();
        let read = move || RegistryRead {
            file: forest_shared_file::read(&*backend, &SystemClock, &timeouts, &files),
            quarantined: forest_shared_file::list_quarantined(&*backend, &files).unwrap_or_default(),
        };
        self.run_read(&self.settings.registry.to_string_lossy(), read).await
    }
}

/// Converts a registry read error to a fault that includes the registry's path, with a remedy if permission was denied.
pub fn read_fault(settings: &AgentSettings, err: &FileReadError) -> Fault {
    let mut message = format_chain(err);
    let path = settings.registry.display().to_string();
    // Only some errors name the file, and it should be named once.
    if !message.contains(&path) {
        message = format!("{path}: {message}");
    }
    let fault = Fault::new(err.reason(), message);
    let denied = matches!(err, FileReadError::Unreadable(err) if err.kind == forest_shared_file::RegistryBackendErrorKind::Denied);
    if denied { fault.mark_needs_root() } else { fault }
}

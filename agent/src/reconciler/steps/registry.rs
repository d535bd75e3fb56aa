//! Step `registry`: ensures that the registry is intact and has an up-to-date entry for this node.

pub(super) mod queue_lock;
pub(super) mod verified;

use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use forest_basics::error::format_chain;
use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::cluster_record::{self, ClusterRecordFile};
use forest_core::registry::{
    self, ComputedNodeRegistration, NodeLivenessResults, NodePorts, NodeRegistration, RegistrationError,
    Registry, RegistryEntryAction, RegistryNodeEntry, VerifiedRegistry, register,
};
use forest_host::share::io_worker::IoWorker;
use forest_shared_file::remote::RemoteBackend;
use forest_shared_file::{
    FileReadError, FileUpdateError, FileUpdateOptions, FileUpdateOutcome, FsRegistryBackend, ParsedFile,
    ProcessIdentity, RegistryBackend, RegistryTimeouts, RegistryUpdateQueue, SharedFile as _,
    SharedFilePaths, SystemClock,
};
use jiff::Timestamp;
use serde_json::Value;

use self::duplicate_id::DuplicateNodeIdDetector;
use self::verified::{ShareVerifier, VerifiedShareState, no_document_fault};
use super::BuiltInShare;
use super::blocking::{hung_fault, run_blocking};
use super::registry_cache::{RegistryCache, read_cached_record};
use crate::config::AgentSettings;
use crate::host::opened_share::OpenedShare;
use crate::membership::leave::removal_delay::NodeRemovalDelay;
use crate::membership::removal_marker;
use crate::node::{
    AcceptedDocument, NodeAddresses, ObservedNodeState, ObservedRegistry, ObservedShare, ObservedStateUpdate,
};
use crate::reconciler::steps::{ReconcileStep, ReconcileStepCheckOutcome, ReconcileStepSyncStatus};
use crate::servers::engine::downgrade_guard;

mod conflicts;
mod duplicate_id;

/// Timeout for reading the registry. It includes two seconds of retries after a torn read.
pub(super) const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum rounds of probing the nodes of conflicting registry entries for liveness. New conflicts may appear between
/// rounds.
const MAX_PROBE_ROUNDS: usize = 4;

/// One node's client for reading the registry and registering in it. Used by both the daemon and `forest-agent
/// register`.
#[derive(Debug, Clone)]
pub struct NodeRegistrar {
    /// Lets a command keep this node registered at the end of a leave.
    pub removal_delay: NodeRemovalDelay,
    /// It is used only if agent.yaml selects it.
    pub built_in_share: BuiltInShare,
    pub(super) settings: Arc<AgentSettings>,
    instance: Arc<str>,
    pub(super) timeouts: RegistryTimeouts,
    queue: Arc<RegistryUpdateQueue>,
    pub(super) read_worker: Arc<IoWorker>,
    pub(super) update_worker: Arc<IoWorker>,
    duplicate_detector: Arc<Mutex<DuplicateNodeIdDetector>>,
    /// Whether this node's registry entry has been in sync at any time since this process started.
    was_in_sync: Arc<AtomicBool>,
    verified: Arc<Mutex<VerifiedShareState>>,
}

/// The result of registering this node in the registry.
#[derive(Debug, Clone)]
pub struct AppliedNodeRegistration {
    pub action: RegistryEntryAction,
    pub entry: Value,
    /// Description of any repair that was made to the registry.
    pub repair: Option<String>,
}

/// What one read of the registry's directory found. Nothing in it has been verified.
pub struct RegistryRead {
    pub file: Result<ParsedFile<Registry>, FileReadError>,
    /// The names of the corrupt copies that were moved aside.
    pub quarantined: Vec<String>,
}

/// The reason why this node's entry must not be written.
#[derive(Debug, thiserror::Error)]
enum RegistrationRefusal {
    #[error(transparent)]
    ByRegistry(RegistrationError),
    #[error(transparent)]
    BySignedDocument(Fault),
}

enum RegistrationAttempt {
    Registered(AppliedNodeRegistration),
    /// These entries conflict with this node's, so their nodes must be probed first.
    NeedsProbe(Vec<RegistryNodeEntry>),
}

impl NodeRegistrar {
    /// Creates this node's registry client. All its reads share one I/O worker, so a hung share blocks only one thread.
    pub fn new(settings: Arc<AgentSettings>, timeouts: RegistryTimeouts) -> Self {
        Self {
            removal_delay: NodeRemovalDelay::default(),
            built_in_share: BuiltInShare::new(Arc::clone(&settings)),
            instance: super::instance_digest(&settings.state_dir).into(),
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

    /// Waits up to `timeout` for the update that is in progress, and returns whether none is running any more.
    pub async fn wait_until_idle(&self, timeout: Duration) -> bool {
        self.update_worker.wait_until_idle(timeout).await
    }

    pub(super) fn files(&self) -> SharedFilePaths {
        if self.settings.has_built_in_share {
            return SharedFilePaths::default();
        }
        SharedFilePaths::new(&self.settings.registry.file_name().unwrap_or_default().to_string_lossy())
    }

    pub(super) fn backend(&self, dir: &OpenedShare) -> Result<Box<dyn RegistryBackend>, Fault> {
        let OpenedShare::Directory(dir) = dir else {
            return Ok(Box::new(RemoteBackend(self.built_in_share.clone())));
        };
        let fd = dir.as_fd().try_clone_to_owned().map_err(|err| {
            Fault::new(Reason::RegistryUnreadable, format!("failed to open {}: {err}", dir.path().display()))
        })?;
        Ok(Box::new(FsRegistryBackend::new(fd, dir.path(), Some(Arc::clone(&self.queue)))))
    }

    /// Runs `work`, which reads or verifies `file`, on the thread that may block on the share.
    pub(super) async fn run_read<T: Send + 'static>(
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

    /// Returns the change that registering would make to `registry`, after probing any conflicting entries.
    ///
    /// # Errors
    /// Fails with `removed`, `id_conflict` or `address_conflict` if the node cannot register.
    pub async fn plan(
        &self,
        registry: &Registry,
        addresses: &NodeAddresses,
    ) -> Result<ComputedNodeRegistration, Fault> {
        let mut registration = self.registration(addresses).await?;
        for _ in 0..MAX_PROBE_ROUNDS {
            match register(registry, &registration) {
                Err(RegistrationError::NeedsProbe(entries)) => {
                    self.probe_entries(entries, &mut registration.probes).await;
                }
                result => return result.map_err(|err| registration_fault(&err)),
            }
        }
        Err(probe_limit_fault())
    }

    /// Writes this node's registry entry under the registry's write lease, and restores anything from `cached` that the
    /// registry has lost. A missing registry is created only if the directory is certainly the right one.
    ///
    /// # Errors
    /// Fails if the registration is refused or the update fails. No data is lost in that case.
    pub async fn register(
        &self,
        dir: &OpenedShare,
        addresses: &NodeAddresses,
        cached: Option<Arc<Registry>>,
    ) -> Result<AppliedNodeRegistration, Fault> {
        let mut registration = self.registration(addresses).await?;
        let mut unresponsive = Vec::new();
        for _ in 0..MAX_PROBE_ROUNDS {
            registration.now = Timestamp::now();
            match self.try_register(dir, registration.clone(), cached.clone()).await? {
                RegistrationAttempt::Registered(registered) => {
                    self.duplicate_detector().record_overwritten(
                        unresponsive,
                        &addresses.address.to_string(),
                        Instant::now(),
                    );
                    return Ok(registered);
                }
                RegistrationAttempt::NeedsProbe(entries) => {
                    let same_id = entries.iter().filter(|entry| entry.id == self.settings.node.as_str());
                    unresponsive.extend(same_id.map(|entry| entry.ip.clone()));
                    self.probe_entries(entries, &mut registration.probes).await;
                }
            }
        }
        Err(probe_limit_fault())
    }

    /// Repairs a corrupt registry without registering. Used before the cluster record is known.
    async fn repair(&self, dir: &OpenedShare) -> Result<String, Fault> {
        let outcome = self.update_unverified(dir, |_| Ok(None)).await?;
        Ok(repair_summary(&outcome).unwrap_or_else(|| "the registry is unchanged".to_owned()))
    }

    /// Applies `change` to the verified registry under its write lease, and signs this node's entry if it changes. A
    /// missing registry is not created.
    ///
    /// # Errors
    /// Fails if the update fails or times out. No data is lost in that case.
    pub async fn apply_change(
        &self,
        dir: &OpenedShare,
        change: impl Fn(&Registry, &AcceptedDocument) -> Option<Registry> + Send + 'static,
    ) -> Result<(), Fault> {
        let mut verifier = self.verifier(dir).await?;
        let change = move |file: &Registry| {
            let view = verifier.verify_registry(file);
            verifier.require_writable()?;
            Ok(verifier.sign_registry(&view, change(&view.registry, &verifier.document)))
        };
        self.update_unverified(dir, change).await.map(drop)
    }

    async fn update_unverified(
        &self,
        dir: &OpenedShare,
        change: impl FnMut(&Registry) -> Result<Option<Registry>, Fault> + Send + 'static,
    ) -> Result<FileUpdateOutcome, Fault> {
        let options = FileUpdateOptions { files: self.files(), ..FileUpdateOptions::default() };
        self.update_file(dir, options, None, change).await
    }

    /// Makes one attempt to write this node's registry entry.
    async fn try_register(
        &self,
        dir: &OpenedShare,
        registration: NodeRegistration,
        cached: Option<Arc<Registry>>,
    ) -> Result<RegistrationAttempt, Fault> {
        let verifier = self.verifier(dir).await?;
        verifier.require_writable()?;

        let job = RegistrationJob {
            backend: self.backend(dir)?,
            timeouts: self.timeouts.clone(),
            files: self.files(),
            settings: Arc::clone(&self.settings),
            owner: ProcessIdentity::current(&format!("forest-agent {}", self.settings.node)),
            verifier,
            registration,
            cached,
        };
        let operation = format!("updating {}", self.settings.registry.display());
        // The update has its own timeout, and handling corrupt content takes additional time.
        let job_timeout = 2 * self.timeouts.overall + 4 * self.timeouts.stale_after;
        let finished = self.update_worker.run(&operation, job_timeout, move || job.run()).await;

        match finished.map_err(|err| hung_fault(&err))? {
            Ok(registered) => Ok(RegistrationAttempt::Registered(registered)),
            Err(FileUpdateError::Change(refusal)) => match refusal {
                RegistrationRefusal::ByRegistry(RegistrationError::NeedsProbe(entries)) => {
                    Ok(RegistrationAttempt::NeedsProbe(entries))
                }
                RegistrationRefusal::ByRegistry(err) => Err(registration_fault(&err)),
                RegistrationRefusal::BySignedDocument(fault) => Err(fault),
            },
            Err(err) => Err(Fault::new(err.reason().unwrap_or(Reason::RegistryWrite), format_chain(&err))),
        }
    }

    /// Returns this node's registration, before any conflicting entry has been probed.
    async fn registration(&self, addresses: &NodeAddresses) -> Result<NodeRegistration, Fault> {
        let settings = Arc::clone(&self.settings);
        let version_record =
            run_blocking(move || Ok(downgrade_guard::read_version_record(&settings))).await?;

        let listen = self.settings.listen;
        Ok(NodeRegistration {
            forest: self.settings.forest.clone(),
            node: self.settings.node.clone(),
            address: addresses.address,
            source_addresses: addresses.source_addresses.to_vec(),
            instance: self.instance.to_string(),
            ports: NodePorts {
                cluster: listen.cluster.port(),
                monitor: listen.monitor.port(),
                health: listen.health.port(),
            },
            engine_version: version_record.map(|record| record.newest),
            accepted_downgrade: version_record.and_then(|record| record.accepted),
            now: Timestamp::now(),
            probes: NodeLivenessResults::default(),
        })
    }
}

/// The part of a registration that blocks on the share, and therefore runs on a worker thread.
struct RegistrationJob {
    settings: Arc<AgentSettings>,
    cached: Option<Arc<Registry>>,
    backend: Box<dyn RegistryBackend>,
    timeouts: RegistryTimeouts,
    files: SharedFilePaths,
    verifier: ShareVerifier,
    registration: NodeRegistration,
    owner: ProcessIdentity,
}

/// What a registration has computed so far. An update computes its change again each time that it reads the file.
struct RegistrationProgress {
    action: RegistryEntryAction,
    /// The registry as the latest computation would leave it.
    latest: Registry,
}

impl RegistrationJob {
    fn run(mut self) -> Result<AppliedNodeRegistration, FileUpdateError<RegistrationRefusal>> {
        let options = FileUpdateOptions {
            create_missing: self.may_create_registry(),
            files: self.files,
            intent: self.verifier.intent(&self.registration),
        };

        let mut progress =
            RegistrationProgress { action: RegistryEntryAction::None, latest: Registry::empty() };
        let outcome = forest_shared_file::update_with_cache(
            &*self.backend,
            &SystemClock,
            &self.owner,
            &self.timeouts,
            &options,
            self.cached.as_deref(),
            |file: &Registry| progress.compute_change(file, &self.registration, &mut self.verifier),
        )?;

        let RegistrationProgress { action, latest } = progress;
        let latest = self.verifier.remember_registry(&latest);
        let entry =
            latest.entry_json(&self.settings.forest, &self.settings.node).cloned().unwrap_or_default();

        let was_repaired = action == RegistryEntryAction::None && outcome != FileUpdateOutcome::Unchanged;
        let repair = match repair_summary(&outcome) {
            None if was_repaired => Some("restored lost registry data from this node's cache".to_owned()),
            summary => summary,
        };
        Ok(AppliedNodeRegistration { action, entry, repair })
    }

    /// The agent creates the registry in a local directory and on the built-in share. On a mounted share the CLI does, so a
    /// missing one there may mean that the directory is wrong.
    fn may_create_registry(&self) -> bool {
        if self.settings.share.is_none() {
            return true;
        }
        self.cached.is_some() && is_forest_directory(&*self.backend, &self.settings, &self.timeouts)
    }
}

impl RegistrationProgress {
    /// Returns `file` with this node's signed entry, or `None` if nothing is to be written.
    fn compute_change(
        &mut self,
        file: &Registry,
        registration: &NodeRegistration,
        verifier: &mut ShareVerifier,
    ) -> Result<Option<Registry>, RegistrationRefusal> {
        let view = verifier.verify_registry(file);
        let change = register(&view.registry, registration).map_err(RegistrationRefusal::ByRegistry)?;
        // Verification may have found a newer signed document, which no longer lets this node write.
        verifier.require_writable().map_err(RegistrationRefusal::BySignedDocument)?;

        // Keep the earlier action if a retry finds nothing to do, because the change was then made by or for this update.
        if change.action != RegistryEntryAction::None {
            self.action = change.action;
        }

        let next = verifier.sign_registry(&view, change.registry);
        self.latest = next.clone().unwrap_or(view.registry);
        Ok(next)
    }
}

/// Returns whether the registry directory has the same bootstrap id as this node's cached record, which proves that it
/// is the forest's.
fn is_forest_directory(
    backend: &dyn RegistryBackend,
    settings: &AgentSettings,
    timeouts: &RegistryTimeouts,
) -> bool {
    let files = cluster_record::file_paths(&settings.forest);
    let bootstrap_id = |file: &ClusterRecordFile| file.record().map(|record| record.bootstrap_id.clone());
    let shared = forest_shared_file::read::<ClusterRecordFile>(backend, &SystemClock, timeouts, &files);
    let shared = shared.ok().and_then(|parsed| bootstrap_id(&parsed.value));
    shared.is_some() && shared == read_cached_record(&settings.state_dir).as_ref().and_then(bootstrap_id)
}

fn repair_summary(outcome: &FileUpdateOutcome) -> Option<String> {
    let FileUpdateOutcome::Committed { restored: Some(restored) } = outcome else {
        return None;
    };
    Some(match &restored.quarantined {
        Some(name) => format!(
            "restored the corrupt registry from its last good copy; the corrupt file was saved as {name}"
        ),
        None => "restored the missing registry from its last good copy".to_owned(),
    })
}

/// Remedy that gives a cloned machine its own identity.
const CLONED_MACHINE_REMEDY: &str = "shut down one of the two machines, or give the clone its own identity: on the clone, stop \
     forest-agent, run `rm /etc/machine-id && systemd-machine-id-setup`, empty state_dir and \
     engine.data_dir, and set a different node_id in agent.yaml";

fn registration_fault(err: &RegistrationError) -> Fault {
    // Hide the message from untrusted callers, because it contains other nodes' ids and addresses.
    let fault = Fault::new(err.reason(), err.to_string()).with_public_message(err.reason().meaning().trim());
    match err {
        RegistrationError::CloneRunning(_) => fault.with_remedy(CLONED_MACHINE_REMEDY),
        _ => fault,
    }
}

fn probe_limit_fault() -> Fault {
    let message = "failed to register: the registry entries with this node's id or address are too many to probe, \
         or keep changing";
    Fault::new(Reason::EntryDrifted, message)
}

/// The reconcile step that keeps this node's registry entry up to date.
#[derive(Clone)]
pub struct RegistryEntryReconcileStep {
    pub registrar: NodeRegistrar,
    pub cache: RegistryCache,
}

impl RegistryEntryReconcileStep {
    /// Verifies `file` and adds it to what the node knows. The verifier is handed back, possibly with a newer document.
    async fn verify(
        &self,
        file: Registry,
        mut verifier: ShareVerifier,
    ) -> Result<(VerifiedRegistry, ShareVerifier), Fault> {
        // This restores what is not signed, such as the records of the forests.
        let repaired = self.cache.registry_with_own_entry().and_then(|cached| file.repaired_from(&cached));
        let has_lost_keys = repaired.is_some();

        let work = move || {
            let mut view = verifier.verify_registry(&repaired.unwrap_or(file));
            view.has_lost_data |= has_lost_keys;
            view.registry = verifier.remember_registry(&view.registry);
            (view, verifier)
        };
        self.registrar.run_read(&self.registrar.files().file, work).await
    }

    /// Decides whether a node that has not been removed must write to the registry.
    async fn compare(
        &self,
        view: &VerifiedRegistry,
        verifier: ShareVerifier,
        share: &ObservedShare,
        addresses: &NodeAddresses,
    ) -> Result<ReconcileStepSyncStatus, Fault> {
        if share.admitted().is_none() {
            return Err(no_document_fault());
        }

        let settings = &self.registrar.settings;
        let status = if view.needs_repair() && share.is_bootstrapped() {
            ReconcileStepSyncStatus::Drifted(repair_fault(settings, view))
        } else {
            let identity = verifier.document.key.public_key().identity();
            check_entry(&self.registrar, &view.registry, addresses, identity, share.is_bootstrapped()).await?
        };
        if matches!(status, ReconcileStepSyncStatus::Drifted(_)) {
            verifier.require_writable()?;
            return Ok(status);
        }

        if let Some(fault) = tampering_fault(settings, view) {
            return Err(fault);
        }
        // The plain entries of an open forest stay in the file, so they are reported for exactly as long as they exist.
        if let Some(message) = view.describe_unsigned_entries() {
            return Err(Fault::new(Reason::EntryUnsigned, message));
        }
        Ok(status)
    }
}

impl ReconcileStep for RegistryEntryReconcileStep {
    type Inputs = (ObservedShare, Option<NodeAddresses>);

    fn select_inputs(observed: &ObservedNodeState) -> Self::Inputs {
        (observed.share.clone(), observed.network.addresses.clone())
    }

    async fn check(self, (share, addresses): Self::Inputs) -> ReconcileStepCheckOutcome {
        let registrar = &self.registrar;
        let (Some(dir), Some(addresses)) = (&share.dir, addresses) else {
            return Err(Fault::new(
                Reason::EntryMissing,
                "the share directory or the node's address is not available yet",
            ))
            .into();
        };

        // The verifier is created before the read. Otherwise a concurrent change would make the file look like a replay.
        let verifier = match &share.document {
            Some(document) => {
                registrar.follow(document);
                registrar.verifier(dir).await
            }
            None => Err(no_document_fault()),
        };
        let RegistryRead { file, quarantined } = match registrar.read(dir).await {
            Ok(read_result) => read_result,
            Err(fault) => return Err(fault).into(),
        };
        let mut updates = vec![ObservedStateUpdate::QuarantinedFiles(quarantined)];
        let file = match file {
            Ok(file) => file.value,
            Err(err) => {
                let result = check_from_read_error(&registrar.settings, &err, share.is_bootstrapped());
                return ReconcileStepCheckOutcome::new(result, updates);
            }
        };

        // A node that cannot verify the registry yet still reports the read errors above.
        let verification = match verifier {
            Ok(verifier) => self.verify(file, verifier).await,
            Err(fault) => Err(fault),
        };
        let (view, verifier) = match verification {
            Ok(parts) => parts,
            Err(fault) => return ReconcileStepCheckOutcome::new(Err(fault), updates),
        };

        let settings = &registrar.settings;
        self.cache.update(view.registry.clone());
        let tombstone = own_signed_tombstone(settings, &view.registry);
        let removed_at = self.cache.removal_time(tombstone.clone()).await;
        let observed = ObservedRegistry::new(settings, view.registry.clone(), Some(Instant::now()));
        updates.extend([
            ObservedStateUpdate::Registry(Arc::new(observed)),
            ObservedStateUpdate::Removed(removed_at.clone()),
            ObservedStateUpdate::Tampering(registrar.track_tampering(tampering_fault(settings, &view))),
        ]);

        let result = match removed_at {
            Some(since) => Err(removal_marker::removed_fault(settings, &since)),
            None => self.compare(&view, verifier, &share, &addresses).await,
        };
        ReconcileStepCheckOutcome::new(result, updates).with_persist(move || {
            self.cache.persist(view.registry.render().as_bytes(), tombstone.as_deref());
            Ok(Vec::new())
        })
    }

    async fn apply(self, (share, addresses): Self::Inputs) -> Result<String, Fault> {
        let registrar = self.registrar;
        let cached = self.cache.registry_with_own_entry();
        let (Some(dir), Some(addresses)) = (&share.dir, addresses) else {
            return Err(Fault::new(
                Reason::EntryMissing,
                "the share directory or the node's address is no longer available",
            ));
        };
        if !share.is_bootstrapped() {
            return registrar.repair(dir).await;
        }

        let registered = match registrar.register(dir, &addresses, cached).await {
            Err(fault) if fault.reason == Reason::IdConflict => {
                registrar.report_clone(dir, &addresses).await?;
                return Err(fault);
            }
            registered => registered?,
        };

        let repair_note = registered.repair.map(|repair| format!("; {repair}")).unwrap_or_default();
        Ok(format!(
            "updated this node's entry in {} (action: {}){repair_note}",
            registrar.settings.registry.display(),
            registered.action.as_str()
        ))
    }
}

/// Returns the time of this node's removal. Without a signed tombstone, it is back as soon as it is admitted again.
fn own_signed_tombstone(settings: &AgentSettings, registry: &Registry) -> Option<String> {
    if !registry.has_signed_tombstone(&settings.forest, &settings.node) {
        return None;
    }
    registry.tombstone(&settings.forest, &settings.node)
}

fn tampering_fault(settings: &AgentSettings, view: &VerifiedRegistry) -> Option<Fault> {
    if view.tampering.is_empty() {
        return None;
    }

    let path = settings.registry.display();
    let message = format!("ignored what no member has signed in {path}: {}", view.tampering.join(", "));
    Some(Fault::new(Reason::ShareTampered, message))
}

fn repair_fault(settings: &AgentSettings, view: &VerifiedRegistry) -> Fault {
    let path = settings.registry.display();
    tampering_fault(settings, view).unwrap_or_else(|| {
        if view.has_lost_data {
            let message = format!("{path} has lost data: something was deleted, or an old copy was restored");
            return Fault::new(Reason::RegistryRolledBack, message);
        }
        Fault::new(Reason::EntryDrifted, format!("{path} has entries or tombstones that no longer apply"))
    })
}

/// Checks this node's entry in `registry`, which its key `identity` must have signed.
async fn check_entry(
    registrar: &NodeRegistrar,
    registry: &Registry,
    addresses: &NodeAddresses,
    identity: &str,
    is_bootstrapped: bool,
) -> Result<ReconcileStepSyncStatus, Fault> {
    let settings = &registrar.settings;
    let step_check = match registrar.plan(registry, addresses).await {
        // Bootstrap first, because other nodes that see an entry assume that the cluster record exists.
        Ok(change) if change.action == RegistryEntryAction::Add && !is_bootstrapped => {
            let message = "waiting for the cluster record before registering this node";
            return Err(Fault::new(Reason::SecretsMissing, message));
        }
        Ok(mut change) => {
            let signature =
                registry.entry(&settings.forest, &settings.node).and_then(|entry| entry.signature());
            if change.action == RegistryEntryAction::None
                && signature.is_none_or(|signature| signature.signer() != identity)
            {
                change.action = RegistryEntryAction::Update;
            }
            registrar.was_in_sync.fetch_or(change.action == RegistryEntryAction::None, Ordering::Relaxed);
            check_from_change(settings, registry, &change)
        }
        Err(fault) if fault.reason == Reason::IdConflict => {
            let registration = registrar.registration(addresses).await?;
            if registry::record_clone_address(registry, &registration).is_none() {
                return Err(fault);
            }
            // Report drift so that the apply notifies the other machine of the conflict too.
            ReconcileStepSyncStatus::Drifted(fault)
        }
        Err(fault) => return Err(fault),
    };

    if matches!(step_check, ReconcileStepSyncStatus::InSync(_))
        && settings.share.is_some()
        && registry.forest(&settings.forest).is_none()
    {
        let path = settings.registry.display();
        let message =
            format!("{path} has an entry for this node but no record of forest {}", settings.forest);
        return Err(Fault::new(Reason::ForestUnknown, message));
    }
    Ok(step_check)
}

/// Maps a registry read error to a reconcile check result. A missing or corrupt registry counts as drift, because the
/// update algorithm knows when to create a new one and when to restore the last good copy.
fn check_from_read_error(
    settings: &AgentSettings,
    err: &FileReadError,
    is_bootstrapped: bool,
) -> Result<ReconcileStepSyncStatus, Fault> {
    let fault = read_fault(settings, err);
    let may_create = matches!(err, FileReadError::Missing(_)) && settings.share.is_none();
    if may_create && !is_bootstrapped {
        // The cluster record is written before a new registry is created.
        let message = "waiting for the cluster record before creating the registry";
        Err(Fault::new(Reason::SecretsMissing, message))
    } else if may_create {
        let remedy = "wait for the agent to create the registry or restore its last good copy";
        Ok(ReconcileStepSyncStatus::Drifted(fault.with_remedy(remedy)))
    } else if !is_bootstrapped || matches!(err, FileReadError::Unreadable(_)) {
        // An apply would only report that the cluster record is missing, or that it cannot read the file either.
        Err(fault)
    } else {
        Ok(ReconcileStepSyncStatus::Drifted(fault))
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

fn check_from_change(
    settings: &AgentSettings,
    registry: &Registry,
    change: &ComputedNodeRegistration,
) -> ReconcileStepSyncStatus {
    let path = settings.registry.display();
    let others = registry.entries(&settings.forest).len().saturating_sub(1);
    match &change.action {
        RegistryEntryAction::None => ReconcileStepSyncStatus::InSync(match others {
            0 => format!("registered in {path} as the forest's only node"),
            1 => format!("registered in {path} with 1 other node"),
            others => format!("registered in {path} with {others} other nodes"),
        }),
        RegistryEntryAction::Add => ReconcileStepSyncStatus::Drifted(Fault::new(
            Reason::EntryMissing,
            format!("{path} has no entry for {}", settings.node),
        )),
        RegistryEntryAction::Update | RegistryEntryAction::Replace => {
            let message = format!("the entry for {} in {path} is out of date", settings.node);
            ReconcileStepSyncStatus::Drifted(Fault::new(Reason::EntryDrifted, message))
        }
    }
}

#[cfg(test)]
pub(super) mod tests;

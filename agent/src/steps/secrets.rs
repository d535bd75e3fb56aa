//! Step `secrets`: bootstraps the forest exactly once, and reads its cluster record and its signed document. Both are
//! cached locally, and restored from the cache if the share loses them. `trust` decides what takes effect.

mod trust;

use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use forest_core::ca::CertificateAuthority;
use forest_core::cluster_record::{self, ClusterRecordDocument};
use forest_core::operation_lock;
use forest_core::reason::Reason;
use forest_core::registry::{
    self, DirectoryStorage as _, DocumentReadError, DocumentUpdateError, DocumentUpdateOptions,
    DocumentUpdateOutcome, FsRegistryBackend, ProcessIdentity, Registry, RegistryBackendErrorKind,
    SharedDocument, SharedDocumentPaths, SystemClock,
};
use forest_core::secret::Secret;
use forest_core::signed_document::{
    self, DocumentRejection, SignedDocumentVersion, SignedForestDocument, TrustedDocument,
};
use futures::FutureExt;
use futures::future::BoxFuture;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use self::trust::{AcceptedDocument, CachedSecrets, TrustDecision};
use super::blocking::run_blocking;
use super::registry::{NodeRegistrar, READ_TIMEOUT};
use super::share::hung_fault;
use crate::atomic_file::write_atomic;
use crate::cluster::join_marker::{JoinMarkerFile, MetaGroupJoinPhase};
use crate::cluster::membership::{ClusterRecordSetupAction, MIN_NODES_WITHOUT_WITNESS, plan_cluster_record};
use crate::config::AgentSettings;
use crate::engine::EngineProperties;
use crate::fault::{Fault, format_chain};
use crate::node::{
    ObservedClusterMember, ObservedNodeState, ObservedShare, ObservedStateUpdate, SecretsSnapshot,
};
use crate::removal_marker::delete_credentials;
use crate::share::ShareDir;
use crate::state_file::{AgentStateFile, AgentStateFileContents, StateFileKind};
use crate::steps::{ReconcileStep, ReconcileStepCheckOutcome, ReconcileStepSyncStatus};

/// Name of the cached cluster record in `state_dir`.
const RECORD_CACHE_FILE: &str = "secrets.json";

/// The state file that holds the accepted signed document.
#[derive(Serialize, Deserialize)]
struct StoredSignedDocument {
    forest_id: String,
    node_id: String,
    /// Whether a pinned key had signed the document when it was accepted.
    pinned: bool,
    file: SignedForestDocument,
}

impl AgentStateFileContents for StoredSignedDocument {
    const KIND: StateFileKind = StateFileKind::SignedDocument;

    fn owner_ids(&self) -> Option<(&str, &str)> {
        Some((&self.forest_id, &self.node_id))
    }
}

/// The state file that holds the version of the signed document that a removed node deleted. It contains no secret.
#[derive(Serialize, Deserialize)]
struct StoredDocumentVersion {
    forest_id: String,
    node_id: String,
    version: SignedDocumentVersion,
}

impl AgentStateFileContents for StoredDocumentVersion {
    const KIND: StateFileKind = StateFileKind::DeletedDocumentVersion;

    fn owner_ids(&self) -> Option<(&str, &str)> {
        Some((&self.forest_id, &self.node_id))
    }
}

/// One node's access to the forest's secrets, on the share and in the local cache.
#[derive(Debug, Clone)]
pub struct SecretsStore {
    pub(super) registrar: NodeRegistrar,
    /// The document that this process accepted last. It prevents a replay even while the cache cannot be written.
    accepted: Arc<Mutex<Option<AcceptedDocument>>>,
}

impl SecretsStore {
    pub fn new(registrar: NodeRegistrar) -> Self {
        Self { registrar, accepted: Arc::default() }
    }

    /// Returns a fault if another live machine holds this node's registry entry. See [`NodeRegistrar::id_conflict`].
    pub async fn id_conflict(&self, observed: &ObservedClusterMember) -> Option<Fault> {
        self.registrar.id_conflict(observed.addresses.as_ref(), &observed.share, &observed.engine).await
    }

    /// Returns whether the share currently has a cluster record, which means that the forest is bootstrapped.
    pub async fn is_bootstrapped(&self, dir: &ShareDir) -> bool {
        self.read(dir).await.is_ok_and(|secrets| secrets.record().is_some())
    }

    /// Ensures that the forest is bootstrapped and its secrets are on the share. Returns whether anything was written.
    ///
    /// # Errors
    /// Fails with `secrets_lost` if they are gone while other nodes use them, with `removed` if this node was removed,
    /// or if they cannot be written.
    pub async fn ensure_bootstrapped(&self, dir: &ShareDir) -> Result<bool, Fault> {
        let settings = Arc::clone(&self.registrar.settings);
        let cached = read_cached_record(&settings.state_dir);
        let is_signed_forest = !settings.operator.keys.is_empty() || self.read_signed(dir).await?.is_ok();
        let marker = JoinMarkerFile::new(&settings);
        let repair_source = cached.clone();
        let backend = self.registrar.backend(dir)?;
        let timeouts = self.registrar.timeouts.clone();
        let files = self.registrar.files();
        let change = move |shared: &ClusterRecordDocument| {
            let registry = match registry::read::<Registry>(&backend, &SystemClock, &timeouts, &files) {
                Ok(snapshot) => snapshot.doc,
                // On a share the CLI creates the registry, so a missing one there means that the directory is wrong.
                Err(DocumentReadError::Missing(_)) if settings.share.is_none() => Registry::empty(),
                Err(err) => return Err(Fault::new(err.reason(), format_chain(&err))),
            };
            if let Some(since) = registry.tombstone(&settings.forest, &settings.node) {
                let message = format!("{} was removed from the forest at {since}", settings.node);
                return Err(Fault::new(Reason::Removed, message));
            }
            let entries = registry.entries(&settings.forest);
            // Ignore entries written by legacy tools, because those nodes have no agent and use no secrets.
            let has_other_agents =
                entries.iter().any(|entry| entry.id != settings.node.as_str() && entry.instance().is_some());
            match plan_cluster_record(shared.record().is_some(), cached.is_some(), has_other_agents) {
                ClusterRecordSetupAction::Nothing => Ok(None),
                ClusterRecordSetupAction::RestoreFromCache => Ok(cached.clone()),
                ClusterRecordSetupAction::Refuse => {
                    let message = format!(
                        "{} is missing and this node has no cached copy; it cannot be regenerated because \
                         other nodes use its credentials",
                        cluster_record::document_paths(&settings.forest).file
                    );
                    Err(Fault::new(Reason::SecretsLost, message))
                }
                ClusterRecordSetupAction::Bootstrap => {
                    let bootstrap_id = Secret::generate().expose().to_owned();
                    // Write the marker first, because without it no node would be allowed to start the first server.
                    marker.write_phase(&bootstrap_id, MetaGroupJoinPhase::Bootstrapping)?;
                    let node = &settings.node;
                    let now = Timestamp::now();
                    let bootstrapped = shared.bootstrap(node, &bootstrap_id, now);
                    let engine = EngineProperties::of(&settings);
                    // A pair bootstrap relies on the generated configuration of the first two servers.
                    let needs_bootstrap_peer = engine.reads_generated_config
                        && registry.founders(&settings.forest).len() >= MIN_NODES_WITHOUT_WITNESS;
                    let bootstrapped = if needs_bootstrap_peer {
                        bootstrapped.and_then(|document| document.with_pair_bootstrap())
                    } else {
                        bootstrapped
                    };
                    if is_signed_forest {
                        return Ok(bootstrapped.map(|bootstrapped| bootstrapped.for_signed_forest()));
                    }
                    let ca = CertificateAuthority::generate(&settings.forest, now)
                        .map_err(|err| Fault::new(Reason::SecretsMissing, err.to_string()))?;
                    Ok(bootstrapped.and_then(|bootstrapped| bootstrapped.with_ca(&ca)))
                }
            }
        };
        self.update_file(dir, self.record_paths(), repair_source, change).await
    }

    /// Applies `change` to the forest's secrets on the share, under their write lease. Returns whether they were
    /// written.
    ///
    /// # Errors
    /// Fails if `change` fails or the secrets cannot be written.
    pub async fn update(
        &self,
        dir: &ShareDir,
        change: impl FnMut(&ClusterRecordDocument) -> Result<Option<ClusterRecordDocument>, Fault>
        + Send
        + 'static,
    ) -> Result<bool, Fault> {
        self.update_file(dir, self.record_paths(), None, change).await
    }

    /// Writes this node's copy of the signed document to the share if the share has none. Returns whether it did.
    async fn restore_signed_document(&self, dir: &ShareDir) -> Result<bool, Fault> {
        let settings = &self.registrar.settings;
        let accepted = read_accepted(settings).filter(|accepted| accepted.is_pinned);
        let (Some(accepted), Err(DocumentRejection::Missing)) = (accepted, self.read_signed(dir).await?)
        else {
            return Ok(false);
        };
        let change = move |shared: &SignedForestDocument| {
            Ok((*shared == SignedForestDocument::empty()).then(|| accepted.document.file().clone()))
        };
        self.update_file(dir, signed_document::document_paths(&settings.forest), None, change).await
    }

    fn record_paths(&self) -> SharedDocumentPaths {
        cluster_record::document_paths(&self.registrar.settings.forest)
    }

    async fn update_file<D: SharedDocument + Send + 'static>(
        &self,
        dir: &ShareDir,
        files: SharedDocumentPaths,
        cached: Option<D>,
        change: impl FnMut(&D) -> Result<Option<D>, Fault> + Send + 'static,
    ) -> Result<bool, Fault> {
        let registrar = &self.registrar;
        let backend = registrar.backend(dir)?;
        let timeouts = registrar.timeouts.clone();
        let owner = ProcessIdentity::current(&format!("forest-agent {}", registrar.settings.node));
        let operation = format!("updating {}", dir.path().join(&files.file).display());
        let job_timeout = timeouts.overall + timeouts.overall / 2;
        let options = DocumentUpdateOptions { files, create_missing: true, intent: None };
        let job = move || {
            create_secrets_dir(&backend)?;
            let cached = cached.as_ref();
            registry::update_with_cache(&backend, &SystemClock, &owner, &timeouts, &options, cached, change)
                .map_err(|err| match err {
                    DocumentUpdateError::Change(fault) => fault,
                    err => Fault::new(err.reason().unwrap_or(Reason::RegistryWrite), format_chain(&err)),
                })
        };
        let outcome = registrar
            .update_worker
            .run(&operation, job_timeout, job)
            .await
            .map_err(|err| hung_fault(&err))??;
        Ok(matches!(outcome, DocumentUpdateOutcome::Committed { .. }))
    }

    /// Reads the cluster record from the share, and returns it with the credentials that are in effect.
    pub async fn read_current(&self, dir: &ShareDir) -> Result<ClusterRecordDocument, Fault> {
        let record = self.read(dir).await.map_err(|result| match result {
            Ok(ReconcileStepSyncStatus::Drifted(fault)) | Err(fault) => fault,
            Ok(ReconcileStepSyncStatus::InSync(detail)) => Fault::new(Reason::SecretsMissing, detail),
        })?;
        let (_, decision) = self.decide(dir, record).await?;
        Ok(decision.snapshot.secrets)
    }

    /// Reads the signed document from the share without verifying it. The outer error means that the share hangs.
    async fn read_signed(
        &self,
        dir: &ShareDir,
    ) -> Result<Result<SignedForestDocument, DocumentRejection>, Fault> {
        let registrar = &self.registrar;
        let backend = registrar.backend(dir)?;
        let timeouts = registrar.timeouts.clone();
        let files = signed_document::document_paths(&registrar.settings.forest);
        let operation = format!("reading {}", dir.path().join(&files.file).display());
        let read = move || registry::read::<SignedForestDocument>(&backend, &SystemClock, &timeouts, &files);
        let read = registrar.read_worker.run(&operation, READ_TIMEOUT, read).await;
        Ok(read.map_err(|err| hung_fault(&err))?.map(|snapshot| snapshot.doc).map_err(|err| match err {
            DocumentReadError::Missing(_) => DocumentRejection::Missing,
            _ => DocumentRejection::Unreadable,
        }))
    }

    /// Decides what takes effect, given the share's cluster `record`. Also returns the cached copies that it used.
    async fn decide(
        &self,
        dir: &ShareDir,
        record: ClusterRecordDocument,
    ) -> Result<(CachedSecrets, TrustDecision), Fault> {
        let settings = Arc::clone(&self.registrar.settings);
        // The cache is read first. Otherwise it could be newer than the file, which would look like a replay.
        let cached = run_blocking(move || Ok(read_cache(&settings))).await?;
        let offered = self.read_signed(dir).await?;
        let mut accepted = self.accepted.lock().unwrap_or_else(PoisonError::into_inner);
        let known = CachedSecrets {
            record: cached.record.clone(),
            accepted: accepted.clone().or(cached.accepted.clone()),
            deleted_version: cached.deleted_version.clone(),
        };
        let decision = trust::decide(&self.registrar.settings, &known, record, offered)?;
        accepted.clone_from(&decision.accepted);
        Ok((cached, decision))
    }

    /// Returns whether a command is seen to hold the forest's operation lock.
    async fn is_forest_locked(&self, dir: &ShareDir) -> bool {
        let Ok(backend) = self.registrar.backend(dir) else { return false };
        let forest = self.registrar.settings.forest.clone();
        let list = move || operation_lock::unexpired_files(&backend, &forest);
        let files = self.registrar.read_worker.run("reading the operation lock", READ_TIMEOUT, list).await;
        matches!(files, Ok(Ok(files)) if !files.is_empty())
    }

    async fn run_check(self, share: ObservedShare) -> ReconcileStepCheckOutcome {
        let settings = &self.registrar.settings;
        if let Some(since) = &share.removed_at {
            let message = format!("{} was removed from the forest at {since}", settings.node);
            let settings = Arc::clone(settings);
            return ReconcileStepCheckOutcome::from(Err(Fault::new(Reason::Removed, message)))
                .with_persist(move || delete_cache(&settings).map(|()| Vec::new()));
        }
        let Some(dir) = &share.dir else {
            return Err(Fault::new(Reason::SecretsMissing, "the share directory is not available yet"))
                .into();
        };
        let cached = {
            let settings = Arc::clone(settings);
            run_blocking(move || Ok(read_cached_record(&settings.state_dir))).await.unwrap_or_default()
        };
        let problem = match self.read(dir).await {
            Ok(record) if record.record().is_none() => self.missing_check(),
            Ok(record) if cached.as_ref().is_some_and(|cached| record.repaired_from(cached).is_some()) => {
                let message = format!(
                    "{} is older than this node's cached copy: an old version was restored on the share",
                    self.record_paths().file
                );
                Ok(ReconcileStepSyncStatus::Drifted(Fault::new(Reason::RegistryRolledBack, message)))
            }
            Ok(record) => {
                return match self.decide(dir, record).await {
                    Ok((cached, mut decision)) => {
                        let document = decision.accepted.as_ref().map(|accepted| accepted.document.content());
                        let is_unfinished = document
                            .is_some_and(|document| document.unfinished_operations().next().is_some());
                        decision.snapshot.has_interrupted_operation =
                            is_unfinished && !self.is_forest_locked(dir).await;
                        self.adopt(&cached, decision, None)
                    }
                    Err(fault) => Err(fault).into(),
                };
            }
            Err(Err(fault)) if fault.reason != Reason::ShareFormat => return Err(fault).into(),
            Err(problem) => problem,
        };
        // A new signed document still takes effect, so that a damaged cluster record cannot hold up a revocation.
        let Some(record) = cached else { return problem.into() };
        match self.decide(dir, record).await {
            Ok((cached, decision)) if decision.accepted != cached.accepted => {
                self.adopt(&cached, decision, Some(problem))
            }
            _ => problem.into(),
        }
    }

    /// Reads the secrets from the share. `Err` holds the check result to report if that fails.
    async fn read(
        &self,
        dir: &ShareDir,
    ) -> Result<ClusterRecordDocument, Result<ReconcileStepSyncStatus, Fault>> {
        let registrar = &self.registrar;
        let backend = registrar.backend(dir).map_err(Err)?;
        let timeouts = registrar.timeouts.clone();
        let files = cluster_record::document_paths(&registrar.settings.forest);
        let path = dir.path().join(&files.file).display().to_string();
        let read = move || registry::read::<ClusterRecordDocument>(&backend, &SystemClock, &timeouts, &files);
        let read = registrar.read_worker.run(&format!("reading {path}"), READ_TIMEOUT, read).await;
        match read.map_err(|err| Err(hung_fault(&err)))? {
            Ok(snapshot) => Ok(snapshot.doc),
            Err(DocumentReadError::Missing(_)) => Err(self.missing_check()),
            Err(err @ DocumentReadError::Corrupt { .. }) => Err(Ok(ReconcileStepSyncStatus::Drifted(
                Fault::new(err.reason(), format!("{path}: {}", format_chain(&err))),
            ))),
            Err(err) => Err(Err(Fault::new(err.reason(), format_chain(&err)))),
        }
    }

    fn missing_check(&self) -> Result<ReconcileStepSyncStatus, Fault> {
        let file = cluster_record::document_paths(&self.registrar.settings.forest).file;
        Ok(ReconcileStepSyncStatus::Drifted(Fault::new(
            Reason::SecretsMissing,
            format!("{file} does not exist yet"),
        )))
    }

    /// Publishes `decision` and caches what has changed. `record_problem` is the check's result if the share's cluster
    /// record was unusable.
    fn adopt(
        &self,
        cached: &CachedSecrets,
        decision: TrustDecision,
        record_problem: Option<Result<ReconcileStepSyncStatus, Fault>>,
    ) -> ReconcileStepCheckOutcome {
        let settings = Arc::clone(&self.registrar.settings);
        let TrustDecision { mut snapshot, accepted, restores_document } = decision;
        snapshot.read_at = record_problem.is_none().then(Instant::now);
        let founder = snapshot.secrets.record().map_or("", |record| record.founder.as_str());
        let result = record_problem.unwrap_or_else(|| match restores_document {
            true => Ok(ReconcileStepSyncStatus::Drifted(Fault::new(
                Reason::DocumentMissing,
                "the signed document is not on the share",
            ))),
            false => Ok(ReconcileStepSyncStatus::InSync(format!("the forest was bootstrapped by {founder}"))),
        });
        let text = snapshot.secrets.render();
        let new_record = cached.record.as_ref().is_none_or(|cached| cached.render() != text).then_some(text);
        let new_document = accepted.filter(|accepted| cached.accepted.as_ref() != Some(accepted));
        snapshot.is_cached = new_record.is_none() && new_document.is_none();
        let update = |snapshot| vec![ObservedStateUpdate::Secrets(Arc::new(snapshot))];
        let outcome = ReconcileStepCheckOutcome::new(result, update(snapshot.clone()));
        if snapshot.is_cached {
            return outcome;
        }
        outcome.with_persist(move || match write_cache(&settings, new_record, new_document) {
            Ok(()) => Ok(update(SecretsSnapshot { is_cached: true, ..snapshot })),
            Err(fault) => {
                tracing::warn!(
                    "failed to cache the secrets, so a boot without the share would have no credentials: {fault}"
                );
                Ok(Vec::new())
            }
        })
    }
}

/// Returns what was in effect when the agent last read the share, or `None` if it has no usable credentials.
pub fn cached_secrets(settings: &AgentSettings) -> Option<SecretsSnapshot> {
    let CachedSecrets { record, accepted, .. } = read_cache(settings);
    let snapshot = trust::snapshot(settings, record?, accepted.as_ref())?;
    Some(SecretsSnapshot { is_cached: true, ..snapshot })
}

/// Returns the newest signed document that this node has accepted.
pub fn accepted_document(settings: &AgentSettings) -> Option<TrustedDocument> {
    read_accepted(settings).map(|accepted| accepted.document)
}

/// Returns the signed document that this node has accepted, if a pinned key has signed it.
pub fn authorized_document(settings: &AgentSettings) -> Option<TrustedDocument> {
    let accepted = read_accepted(settings)?;
    (accepted.is_pinned && !settings.operator.keys.is_empty()).then_some(accepted.document)
}

/// Returns the newest version of the signed document that this node has accepted, deleted or pinned.
pub fn newest_known_version(settings: &AgentSettings) -> Option<SignedDocumentVersion> {
    let CachedSecrets { accepted, deleted_version, .. } = read_cache(settings);
    let accepted = accepted.filter(|accepted| accepted.is_pinned);
    let seen = accepted.map(|accepted| accepted.document.content().version()).or(deleted_version);
    let Some(instance) = settings.operator.instance.clone() else { return seen };
    let counter = seen.filter(|seen| seen.instance == instance).map_or(0, |seen| seen.counter);
    Some(SignedDocumentVersion { instance, counter: counter.max(settings.operator.min_counter) })
}

/// Returns the locally cached cluster record of a bootstrapped forest.
pub(super) fn read_cached_record(state_dir: &Path) -> Option<ClusterRecordDocument> {
    let secrets =
        ClusterRecordDocument::parse(&std::fs::read(state_dir.join(RECORD_CACHE_FILE)).ok()?).ok()?;
    secrets.record().is_some().then_some(secrets)
}

fn read_accepted(settings: &AgentSettings) -> Option<AcceptedDocument> {
    let stored = AgentStateFile::<StoredSignedDocument>::new(settings).read()?;
    Some(AcceptedDocument {
        document: TrustedDocument::from_own_copy(stored.file).ok()?,
        is_pinned: stored.pinned,
    })
}

fn read_cache(settings: &AgentSettings) -> CachedSecrets {
    let deleted = AgentStateFile::<StoredDocumentVersion>::new(settings).read();
    CachedSecrets {
        record: read_cached_record(&settings.state_dir),
        accepted: read_accepted(settings),
        deleted_version: deleted.map(|stored| stored.version),
    }
}

/// Deletes a removed node's credentials. It keeps the version of the signed document, because a client of the share can
/// forge a removal and then offer an older document.
fn delete_cache(settings: &AgentSettings) -> Result<(), Fault> {
    let saved = read_accepted(settings).filter(|accepted| accepted.is_pinned).map_or(Ok(()), |accepted| {
        AgentStateFile::new(settings).write(&StoredDocumentVersion {
            forest_id: settings.forest.to_string(),
            node_id: settings.node.to_string(),
            version: accepted.document.content().version(),
        })
    });
    // A full disk must not keep the credentials on a removed machine.
    delete_credentials(settings)?;
    saved
}

/// Caches the document first, because the record of a signed forest is unusable without it.
fn write_cache(
    settings: &AgentSettings,
    record: Option<String>,
    accepted: Option<AcceptedDocument>,
) -> Result<(), Fault> {
    if let Some(accepted) = accepted {
        AgentStateFile::new(settings).write(&StoredSignedDocument {
            forest_id: settings.forest.to_string(),
            node_id: settings.node.to_string(),
            pinned: accepted.is_pinned,
            file: accepted.document.file().clone(),
        })?;
    }
    let Some(record) = record else { return Ok(()) };
    write_atomic(&settings.state_dir.join(RECORD_CACHE_FILE), record.as_bytes(), 0o600)
        .map_err(|err| Fault::new(Reason::StateDir, format_chain(&err)))
}

fn create_secrets_dir(backend: &FsRegistryBackend) -> Result<(), Fault> {
    match backend.mkdir(cluster_record::RECORD_DIR) {
        Err(err) if err.kind != RegistryBackendErrorKind::Exists => {
            Err(Fault::new(err.reason(), format_chain(&err)))
        }
        _ => Ok(()),
    }
}

pub struct SecretsReconcileStep(SecretsStore);

impl SecretsReconcileStep {
    pub fn new(store: SecretsStore) -> Self {
        Self(store)
    }
}

impl ReconcileStep for SecretsReconcileStep {
    type Inputs = ObservedShare;

    fn select_inputs(observed: &ObservedNodeState) -> Self::Inputs {
        observed.share.clone()
    }

    fn check(&self, share: ObservedShare) -> BoxFuture<'static, ReconcileStepCheckOutcome> {
        self.0.clone().run_check(share).boxed()
    }

    fn apply(&self, share: ObservedShare) -> BoxFuture<'static, Result<String, Fault>> {
        let store = self.0.clone();
        async move {
            let Some(dir) = &share.dir else {
                return Err(Fault::new(Reason::SecretsMissing, "the share directory is no longer available"));
            };
            let has_restored_document = store.restore_signed_document(dir).await?;
            Ok(match store.ensure_bootstrapped(dir).await? || has_restored_document {
                true => "wrote the forest's secrets".to_owned(),
                false => "the forest's secrets already exist".to_owned(),
            })
        }
        .boxed()
    }
}

//! Step `secrets`: bootstraps the forest exactly once and ensures that its credentials are on the share. They are
//! cached locally, and restored from the cache if the share loses them.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use forest_core::ca::CertificateAuthority;
use forest_core::cluster_record::{self, ClusterRecordDocument};
use forest_core::reason::Reason;
use forest_core::registry::{
    self, DirectoryStorage as _, DocumentReadError, DocumentUpdateError, DocumentUpdateOptions,
    DocumentUpdateOutcome, FsRegistryBackend, ProcessIdentity, Registry, RegistryBackendErrorKind,
    SharedDocument, SystemClock,
};
use forest_core::secret::Secret;
use futures::FutureExt;
use futures::future::BoxFuture;
use jiff::Timestamp;

use super::blocking::run_blocking;
use super::registry::{NodeRegistrar, READ_TIMEOUT};
use super::share::hung_fault;
use crate::atomic_file::write_atomic;
use crate::cluster::join_marker::{JoinMarkerFile, MetaGroupJoinPhase};
use crate::cluster::membership::{ClusterRecordSetupAction, MIN_NODES_WITHOUT_WITNESS, plan_cluster_record};
use crate::engine::EngineProperties;
use crate::fault::{Fault, format_chain};
use crate::node::{
    ObservedClusterMember, ObservedNodeState, ObservedShare, ObservedStateUpdate, SecretsSnapshot,
};
use crate::share::ShareDir;
use crate::steps::{ReconcileStep, ReconcileStepCheckOutcome, ReconcileStepSyncStatus};

/// One node's access to the forest's secrets, on the share and in the local cache.
#[derive(Debug, Clone)]
pub struct SecretsStore {
    pub(super) registrar: NodeRegistrar,
    cache_path: PathBuf,
}

impl SecretsStore {
    pub fn new(registrar: NodeRegistrar) -> Self {
        let cache_path = registrar.settings.state_dir.join("secrets.json");
        Self { registrar, cache_path }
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
        let cached = read_cached_secrets(&settings.state_dir);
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
                    if !engine.secures_routes {
                        return Ok(bootstrapped);
                    }
                    let ca = CertificateAuthority::generate(&settings.forest, now)
                        .map_err(|err| Fault::new(Reason::SecretsMissing, err.to_string()))?;
                    Ok(bootstrapped.and_then(|bootstrapped| bootstrapped.with_ca(&ca)))
                }
            }
        };
        self.update_with_cached(dir, repair_source, change).await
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
        self.update_with_cached(dir, None, change).await
    }

    async fn update_with_cached(
        &self,
        dir: &ShareDir,
        cached: Option<ClusterRecordDocument>,
        change: impl FnMut(&ClusterRecordDocument) -> Result<Option<ClusterRecordDocument>, Fault>
        + Send
        + 'static,
    ) -> Result<bool, Fault> {
        let registrar = &self.registrar;
        let backend = registrar.backend(dir)?;
        let timeouts = registrar.timeouts.clone();
        let files = cluster_record::document_paths(&registrar.settings.forest);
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

    /// Reads the secrets from the share.
    pub async fn read_current(&self, dir: &ShareDir) -> Result<ClusterRecordDocument, Fault> {
        self.read(dir).await.map_err(|result| match result {
            Ok(ReconcileStepSyncStatus::Drifted(fault)) | Err(fault) => fault,
            Ok(ReconcileStepSyncStatus::InSync(detail)) => Fault::new(Reason::SecretsMissing, detail),
        })
    }

    async fn run_check(self, share: ObservedShare) -> ReconcileStepCheckOutcome {
        let settings = &self.registrar.settings;
        if let Some(since) = &share.removed_at {
            let message = format!("{} was removed from the forest at {since}", settings.node);
            return Err(Fault::new(Reason::Removed, message)).into();
        }
        let Some(dir) = &share.dir else {
            return Err(Fault::new(Reason::SecretsMissing, "the share directory is not available yet"))
                .into();
        };
        match self.read(dir).await {
            Ok(secrets) if secrets.record().is_some() => self.check_against_cache(secrets).await,
            Ok(_) => self.missing_check().into(),
            Err(result) => result.into(),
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

    async fn check_against_cache(&self, secrets: ClusterRecordDocument) -> ReconcileStepCheckOutcome {
        let path = self.cache_path.clone();
        let cached_bytes =
            run_blocking(move || Ok(std::fs::read(path).unwrap_or_default())).await.unwrap_or_default();
        let cache_path = self.cache_path.clone();
        let text = secrets.render();
        let is_cached = cached_bytes == text.as_bytes();
        if !is_cached
            && ClusterRecordDocument::parse(&cached_bytes)
                .is_ok_and(|cached| secrets.repaired_from(&cached).is_some())
        {
            let file = cluster_record::document_paths(&self.registrar.settings.forest).file;
            let message = format!(
                "{file} is older than this node's cached copy: an old version was restored on the share"
            );
            return Ok(ReconcileStepSyncStatus::Drifted(Fault::new(Reason::RegistryRolledBack, message)))
                .into();
        }
        let founder = secrets.record().map_or(String::new(), |record| record.founder.clone());
        let snapshot = SecretsSnapshot { secrets, read_at: Some(Instant::now()), is_cached };
        let in_sync = ReconcileStepSyncStatus::InSync(format!("the forest was bootstrapped by {founder}"));
        let outcome = ReconcileStepCheckOutcome::new(
            Ok(in_sync),
            vec![ObservedStateUpdate::Secrets(Arc::new(snapshot.clone()))],
        );
        if is_cached {
            return outcome;
        }
        outcome.with_persist(move || match write_atomic(&cache_path, text.as_bytes(), 0o600) {
            Ok(()) => Ok(vec![ObservedStateUpdate::Secrets(Arc::new(SecretsSnapshot {
                is_cached: true,
                ..snapshot
            }))]),
            Err(err) => {
                tracing::warn!(
                    "failed to cache the secrets, so a boot without the share would have no credentials: {}",
                    format_chain(&err)
                );
                Ok(Vec::new())
            }
        })
    }
}

/// Returns the locally cached secrets, if they contain a cluster record.
pub fn read_cached_secrets(state_dir: &Path) -> Option<ClusterRecordDocument> {
    let secrets = ClusterRecordDocument::parse(&std::fs::read(state_dir.join("secrets.json")).ok()?).ok()?;
    secrets.record().is_some().then_some(secrets)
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
            Ok(match store.ensure_bootstrapped(dir).await? {
                true => "wrote the forest's secrets".to_owned(),
                false => "the forest's secrets already exist".to_owned(),
            })
        }
        .boxed()
    }
}

//! Writes this node's entry in the registry, and repairs the registry on the way.

use std::sync::Arc;
use std::time::Instant;

use forest_basics::error::format_chain;
use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::cluster_record::{self, ClusterRecordFile};
use forest_core::registry::{
    ComputedNodeRegistration, NodeLivenessResults, NodePorts, NodeRegistration, RegistrationError, Registry,
    RegistryEntryAction, RegistryNodeEntry, register,
};
use forest_shared_file::{
    FileUpdateError, FileUpdateOptions, FileUpdateOutcome, ProcessIdentity, RegistryBackend,
    RegistryTimeouts, SharedFile as _, SharedFilePaths, SystemClock,
};
use jiff::Timestamp;
use serde_json::Value;

use super::ShareClient;
use super::verified::ShareVerifier;
use crate::config::AgentSettings;
use crate::host::blocking::{hung_fault, run_blocking};
use crate::host::opened_share::OpenedShare;
use crate::node::{AcceptedDocument, NodeAddresses};
use crate::servers::engine::downgrade_guard;
use crate::share::cache::read_cached_record;

/// Maximum rounds of probing the nodes of conflicting registry entries for liveness. New conflicts may appear between
/// rounds.
const MAX_PROBE_ROUNDS: usize = 4;

/// The result of registering this node in the registry.
#[derive(Debug, Clone)]
pub struct AppliedNodeRegistration {
    pub action: RegistryEntryAction,
    pub entry: Value,
    /// Description of any repair that was made to the registry.
    pub repair: Option<String>,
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

impl ShareClient {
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
    pub(crate) async fn repair(&self, dir: &OpenedShare) -> Result<String, Fault> {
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
    pub(crate) async fn registration(&self, addresses: &NodeAddresses) -> Result<NodeRegistration, Fault> {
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

/// The intermediate result of a registration. An update computes its change again each time that it reads the file.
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
#[cfg(test)]
pub(crate) mod tests;

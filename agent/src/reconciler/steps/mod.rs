//! The reconcile steps of `run`, each with a check and an apply. [`build_steps`] assembles them for the reconciler and
//! for `check`.
//!
//! A check writes nothing itself, but may return a function that persists state afterwards. An apply is idempotent.
//! Each step receives a copy of only the part of the observed state that it declares as [`ReconcileStep::Inputs`].
//!
//! A new signed document starts `firewall` and `certificates` at once, beside any pass. `certificates` alone writes the
//! servers' TLS files and pins. The other steps stage a configuration until the server loads it, so an option that needs a
//! restart never keeps a server from reloading its pins.

mod address;
mod binaries;
mod blocking;
mod built_in_share;
mod certificates;
mod document;
mod document_copy;
mod engine;
mod firewall;
mod ingress;
mod leave;
mod local_files;
mod registry;
mod registry_cache;
mod secrets;
mod server_binary;
mod server_launch;
mod share;
mod step;
mod tls_ports;
mod trust;
mod vanished_store;
mod witness;

use std::ffi::OsStr;
use std::path::Path;
use std::sync::Arc;

use forest_core::cluster_record::VerifiedClusterRecord;
use forest_core::health::ReconcileStepName;
use forest_jetstream::client::AccountLogins;
use forest_shared_file::RegistryTimeouts;
use sha2::{Digest, Sha256};

use crate::application_ports::ApplicationPorts;
use crate::config::AgentSettings;
use crate::firewall::tools::SystemFirewallTools;
use crate::membership::planned_restart::PlannedRestartCoordinator;
use crate::node::{DesiredRunSender, ObservedClusterRecord, ObservedSecrets, ObservedShare};
use crate::servers::engine::version::BinaryVersionCache;

pub use address::{AddressChoice, NodeAddressSelectionStep};
pub use binaries::BinaryDownloadStep;
pub use blocking::{DiskThreadQuota, ensure_dir_creatable, run_blocking};
pub use built_in_share::BuiltInShare;
pub use document::{SignedDocumentStore, fetch_documents_from_peers};
pub use document_copy::{
    accepted_document, authorized_document, deliver_document, export_secrets, stored_document,
};
pub use engine::EngineReconcileStep;
pub use firewall::{
    FirewallReconcileStep, initial_firewall_start_blocker, remove_rules as remove_firewall_rules,
    unprotected_start_fault,
};
pub use ingress::IngressServerReconcileStep;
pub use leave::NodeLeaveReconcileStep;
pub use local_files::{DataDirReconcileStep, NodeInfoFileReconcileStep};
pub use registry::queue_lock::lock_path as queue_lock_path;
pub use registry::{NodeRegistrar, RegistryEntryReconcileStep, read_fault};
pub use registry_cache::RegistryCache;
pub use secrets::ClusterRecordStore;
pub use server_binary::AuxiliaryServerBinary;
pub use step::{
    ErasedReconcileStep, ReconcileDecision, ReconcileStep, ReconcileStepCheckOutcome,
    ReconcileStepSyncStatus, dependencies_of,
};
pub use witness::QuorumWitnessReconcileStep;

/// The reconcile steps in execution order.
pub type OrderedSteps = Vec<(ReconcileStepName, Arc<dyn ErasedReconcileStep>)>;

/// The dependencies of the reconcile steps, other than the settings.
pub struct ReconcileStepDeps<'a> {
    pub timeouts: RegistryTimeouts,
    /// The registry cache from previous agent runs.
    pub registry_cache: RegistryCache,
    /// The `PATH` in which binaries are searched.
    pub search_path: Option<&'a OsStr>,
    pub versions: &'a BinaryVersionCache,
    /// Socket of the mount helper, if this process is not allowed to mount the share itself.
    pub share_socket: Option<&'a Path>,
    pub ports: ApplicationPorts,
}

/// Builds all reconcile steps for a command that checks only once. These steps do not wait, and assume that the share
/// is mounted.
pub fn for_one_shot_check(settings: &Arc<AgentSettings>, deps: ReconcileStepDeps<'_>) -> OrderedSteps {
    let closed_tx = tokio::sync::mpsc::unbounded_channel().0;
    build_steps(settings, deps, &closed_tx, None).0
}

/// Builds all reconcile steps, in order, and also returns the registry client that they share. The steps send the
/// desired state of child processes to `supervisor_tx`. Only the daemon has `restarts`.
pub fn build_steps(
    settings: &Arc<AgentSettings>,
    deps: ReconcileStepDeps<'_>,
    supervisor_tx: &DesiredRunSender,
    restarts: Option<PlannedRestartCoordinator>,
) -> (OrderedSteps, NodeRegistrar) {
    let ReconcileStepDeps { timeouts, registry_cache, search_path, versions, share_socket, ports } = deps;
    let cached = registry_cache.registry();
    let binaries = BinaryDownloadStep::new(settings);
    let is_daemon = restarts.is_some();
    let (address, binaries) = if is_daemon {
        (NodeAddressSelectionStep::new(settings, cached.as_deref()), binaries)
    } else {
        (NodeAddressSelectionStep::one_shot(settings, cached.as_deref()), binaries.assume_share_mounted())
    };

    let streams = restarts.as_ref().map(|restarts| restarts.streams.clone());
    let registrar = NodeRegistrar::new(Arc::clone(settings), timeouts);
    let auxiliary_binary = AuxiliaryServerBinary::new(settings, settings.auxiliary_binary());
    let standby_binary = settings.standby_binary().map(|binary| AuxiliaryServerBinary::new(settings, binary));
    let witness = QuorumWitnessReconcileStep::new(
        &registrar,
        auxiliary_binary.clone(),
        supervisor_tx,
        versions,
        streams.clone(),
    );
    let engine = EngineReconcileStep::new(&registrar, standby_binary, supervisor_tx, versions, restarts);
    let ingress = IngressServerReconcileStep::new(&registrar, auxiliary_binary, supervisor_tx, versions);
    let leave = NodeLeaveReconcileStep::new(&registrar, streams);
    let firewall =
        FirewallReconcileStep::new(Arc::clone(settings), Arc::new(SystemFirewallTools::new(search_path)));

    let forest = settings.forest.clone();
    let node = settings.node.clone();
    let steps: OrderedSteps = vec![
        (ReconcileStepName::Address, Arc::new(address)),
        (ReconcileStepName::Share, Arc::new(registrar.dir_step(share_socket))),
        (
            ReconcileStepName::NodeInfo,
            Arc::new(NodeInfoFileReconcileStep::new(settings.node_info.clone(), forest, node)),
        ),
        (ReconcileStepName::DataDir, Arc::new(DataDirReconcileStep::new(settings))),
        (ReconcileStepName::Binaries, Arc::new(binaries)),
        (ReconcileStepName::Document, Arc::new(SignedDocumentStore::new(registrar.clone()))),
        (ReconcileStepName::Secrets, Arc::new(ClusterRecordStore::new(registrar.clone()))),
        (
            ReconcileStepName::Registry,
            Arc::new(RegistryEntryReconcileStep { registrar: registrar.clone(), cache: registry_cache }),
        ),
        (ReconcileStepName::Firewall, Arc::new(firewall)),
        (
            ReconcileStepName::Certificates,
            Arc::new(certificates::CertificatesReconcileStep::new(Arc::clone(settings))),
        ),
        (ReconcileStepName::Leave, Arc::new(leave)),
        (ReconcileStepName::Witness, Arc::new(witness)),
        (ReconcileStepName::Engine, Arc::new(engine)),
        (ReconcileStepName::Ingress, Arc::new(ingress)),
        (
            ReconcileStepName::TlsPorts,
            Arc::new(tls_ports::TlsPortsReconcileStep::new(Arc::clone(settings), ports)),
        ),
    ];
    (steps, registrar)
}

/// Adds the signed document and the cluster record that a previous run has cached to `share`. Blocks.
pub fn restore_cached_secrets(settings: &AgentSettings, share: &mut ObservedShare) {
    if let Some(document) = stored_document(settings) {
        share.set_document(document);
    }
    if let Some(document) = &share.document
        && let Some(cached) = registry_cache::read_cached_record(&settings.state_dir)
        && let Some(VerifiedClusterRecord { record, .. }) =
            VerifiedClusterRecord::from_own_copy(&cached, document.content())
    {
        share.set_record(ObservedClusterRecord { record, read_at: None });
    }
}

/// Returns what was last in effect, or `None` unless the node is a member of a bootstrapped forest. Blocks.
pub fn cached_secrets(settings: &AgentSettings) -> Option<ObservedSecrets> {
    let mut share = ObservedShare::default();
    restore_cached_secrets(settings, &mut share);
    share.secrets.map(Arc::unwrap_or_clone)
}

/// Returns the agent's logins to the accounts of the cached document, for code that does not see the observed state. Blocks.
pub fn account_logins(settings: &AgentSettings) -> Option<AccountLogins> {
    Some(cached_secrets(settings)?.account_logins())
}

/// Returns a digest of the machine id and `state_dir` that distinguishes installations with the same node id.
///
/// A rebuilt machine has a new machine id, and two agents on one machine have different state directories. Without a
/// machine id, the digest also includes the installation id once the daemon has created it.
pub fn instance_digest(state_dir: &Path) -> String {
    compute_instance_digest(&std::fs::read_to_string("/etc/machine-id").unwrap_or_default(), state_dir)
}

fn compute_instance_digest(machine: &str, state_dir: &Path) -> String {
    let machine = machine.trim();
    let mut digest = Sha256::new()
        .chain_update(machine)
        .chain_update([0])
        .chain_update(state_dir.as_os_str().as_encoded_bytes());
    if matches!(machine, "" | "uninitialized")
        && let Ok(Some(id)) = forest_host::instance_id::load(state_dir)
    {
        digest.update([0]);
        digest.update(id);
    }
    const_hex::encode(&digest.finalize()[..8])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agent_instance_id_is_a_stable_digest_that_differs_per_state_directory() {
        let first = instance_digest(Path::new("/var/lib/forest-agent"));
        assert_eq!(first.len(), 16);
        assert_eq!(first, instance_digest(Path::new("/var/lib/forest-agent")));
        assert_ne!(first, instance_digest(Path::new("/var/lib/other")));
    }

    #[test]
    fn agent_instance_digest_includes_the_installation_id_only_without_a_machine_id() {
        let dir = tempfile::tempdir().unwrap();
        for machine in ["", "\n", "uninitialized\n", "3d1219c7c4c5404aaa1f6d2a48adfda4\n"] {
            let _ = std::fs::remove_file(dir.path().join("instance"));
            let without = compute_instance_digest(machine, dir.path());
            forest_host::instance_id::load_or_create(dir.path()).unwrap();
            let with = compute_instance_digest(machine, dir.path());
            assert_eq!(with == without, machine.len() > 20, "{machine:?}");
        }
    }
}

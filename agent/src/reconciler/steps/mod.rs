//! The reconcile steps of `run`, each with a check and an apply. [`build_steps`] assembles them for the reconciler and
//! for `check`.
//!
//! A check writes nothing itself, but may return a function that persists state afterwards. An apply is idempotent.
//! Each step receives a copy of only the part of the observed state that it declares as [`ReconcileStep::Inputs`].
//!
//! A new signed document starts `firewall`, `tunnel` and `certificates` at once, beside any pass. `certificates` alone writes the
//! servers' TLS files and pins. The other steps stage a configuration until the server loads it, so an option that needs a
//! restart never keeps a server from reloading its pins.

mod address;
mod binaries;
mod certificates;
mod cluster_record;
mod data_dir;
mod document;
mod engine;
mod firewall;
mod ingress;
mod leave;
mod node_info;
mod private_port;
mod registry;
mod share;
mod step;
mod tls_ports;
mod tunnel;
mod witness;

use std::ffi::OsStr;
use std::path::Path;
use std::sync::Arc;

use forest_core::health::ReconcileStepName;
use forest_shared_file::RegistryTimeouts;

use crate::application_ports::ApplicationPorts;
use crate::config::AgentSettings;
use crate::firewall::tools::SystemFirewallTools;
use crate::membership::planned_restart::PlannedRestartCoordinator;
use crate::node::DesiredRunSender;
use crate::servers::engine::version::BinaryVersionCache;
use crate::share::{ClusterRecordStore, RegistryCache, ShareClient, ShareDirectory, SignedDocumentStore};
use crate::tunnel::TunnelSystem;

pub use address::{AddressChoice, NodeAddressSelectionStep};
pub use binaries::BinaryDownloadStep;
pub use binaries::auxiliary::AuxiliaryServerBinary;
pub use data_dir::DataDirReconcileStep;
pub use engine::EngineReconcileStep;
pub use firewall::{
    FirewallReconcileStep, initial_firewall_start_blocker, remove_rules as remove_firewall_rules,
    unprotected_start_fault,
};
pub use ingress::IngressServerReconcileStep;
pub use leave::NodeLeaveReconcileStep;
pub use node_info::NodeInfoFileReconcileStep;
pub use registry::RegistryEntryReconcileStep;
pub use step::{
    ErasedReconcileStep, ReconcileDecision, ReconcileStep, ReconcileStepCheckOutcome,
    ReconcileStepSyncStatus, StepRequest, dependencies_of,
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

/// Builds all reconcile steps, in order, and also returns their client of the share. The steps send the
/// desired state of child processes to `supervisor_tx`. Only the daemon has `restarts`.
pub fn build_steps(
    settings: &Arc<AgentSettings>,
    deps: ReconcileStepDeps<'_>,
    supervisor_tx: &DesiredRunSender,
    restarts: Option<PlannedRestartCoordinator>,
) -> (OrderedSteps, ShareClient) {
    let ReconcileStepDeps { timeouts, registry_cache, search_path, versions, share_socket, ports } = deps;
    let cached = registry_cache.registry();
    let binaries = BinaryDownloadStep::new(settings);
    let is_daemon = restarts.is_some();
    let (address, binaries) = if is_daemon {
        (NodeAddressSelectionStep::new(settings, cached.as_deref()), binaries)
    } else {
        (NodeAddressSelectionStep::one_shot(settings, cached.as_deref()), binaries.assume_share_mounted())
    };

    let context = restarts.as_ref().map(|restarts| restarts.context.clone());
    let streams = restarts.as_ref().map(|restarts| restarts.streams.clone());
    let share_client = ShareClient::new(Arc::clone(settings), timeouts);
    let auxiliary_binary = AuxiliaryServerBinary::new(settings, settings.auxiliary_binary());
    let standby_binary = settings.standby_binary().map(|binary| AuxiliaryServerBinary::new(settings, binary));
    let witness = QuorumWitnessReconcileStep::new(
        &share_client,
        auxiliary_binary.clone(),
        supervisor_tx,
        versions,
        context.as_ref().map(|context| context.placement.clone()),
    );
    let engine = EngineReconcileStep::new(&share_client, standby_binary, supervisor_tx, versions, restarts);
    let ingress = IngressServerReconcileStep::new(&share_client, auxiliary_binary, supervisor_tx, versions);
    let leave = NodeLeaveReconcileStep::new(&share_client, context.zip(streams));
    let tools = Arc::new(SystemFirewallTools::new(search_path));
    let firewall = FirewallReconcileStep::new(Arc::clone(settings), tools.clone());
    let tunnel = tunnel::TunnelReconcileStep::new(Arc::clone(settings), TunnelSystem::new(tools));

    let forest = settings.forest.clone();
    let node_info = NodeInfoFileReconcileStep::new(settings.node_info.clone(), forest, settings.node.clone());
    let registry = RegistryEntryReconcileStep { share_client: share_client.clone(), cache: registry_cache };
    let certificates = certificates::CertificatesReconcileStep::new(Arc::clone(settings));
    let tls_ports = tls_ports::TlsPortsReconcileStep::new(Arc::clone(settings), ports);
    let private_port = private_port::PrivatePortReconcileStep::new(Arc::clone(settings));
    let steps: OrderedSteps = vec![
        (ReconcileStepName::Address, Arc::new(address)),
        (ReconcileStepName::Share, Arc::new(ShareDirectory::new(&share_client, share_socket))),
        (ReconcileStepName::NodeInfo, Arc::new(node_info)),
        (ReconcileStepName::DataDir, Arc::new(DataDirReconcileStep::new(settings))),
        (ReconcileStepName::Binaries, Arc::new(binaries)),
        (ReconcileStepName::Document, Arc::new(SignedDocumentStore::new(share_client.clone()))),
        (ReconcileStepName::ClusterRecord, Arc::new(ClusterRecordStore::new(share_client.clone()))),
        (ReconcileStepName::Registry, Arc::new(registry)),
        (ReconcileStepName::Firewall, Arc::new(firewall)),
        (ReconcileStepName::Tunnel, Arc::new(tunnel)),
        (ReconcileStepName::Certificates, Arc::new(certificates)),
        (ReconcileStepName::Leave, Arc::new(leave)),
        (ReconcileStepName::Witness, Arc::new(witness)),
        (ReconcileStepName::Engine, Arc::new(engine)),
        (ReconcileStepName::Ingress, Arc::new(ingress)),
        (ReconcileStepName::TlsPorts, Arc::new(tls_ports)),
        (ReconcileStepName::PrivatePort, Arc::new(private_port)),
    ];
    (steps, share_client)
}

//! Providers of machines: the local host, Hetzner Cloud, and existing machines that are reached over SSH.
//!
//! `dispatch` finds the one that a forest uses. Commands see a [`Provider`], and ask for its kind where the providers
//! differ. A provider never decides who is a member or which binaries run: both are signed before it is asked to do
//! anything.

pub(crate) mod backups;
pub(crate) mod binary_selection;
pub(crate) mod checks;
pub(crate) mod context;
pub mod cost;
pub(crate) mod discovery;
pub(crate) mod dispatch;
pub mod hetzner;
pub(crate) mod listing;
pub(crate) mod load_balancer;
pub mod local;
pub mod name_generator;
pub(crate) mod new_operators;
pub mod plant_preview;
pub(crate) mod services;
pub(crate) mod shares;
pub mod shutdown;
pub(crate) mod spec_file;
pub mod ssh;
pub(crate) mod ssh_keys;
pub(crate) mod unmanaged;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Child;
use std::rc::Rc;
use std::time::Duration;

use async_trait::async_trait;
use forest_basics::binary::EngineKind;
use forest_basics::id::{ForestId, NodeId};
use forest_basics::reason::Reason;
use forest_core::keys::{NodeKey, NodePublicKey};
use forest_core::registry::Registry;
use forest_core::signed_document::ForestDocument;
use forest_core::spec::{AuthorizedKey, MachineProviderKind};

use self::plant_preview::{CloudPlantPreview, PlannedMachineInstall};
use self::services::ProviderServices;
use crate::args::{NodeBinaryAndMachineArgs, engine_option};
use crate::binaries::cache::ArtifactCache;
use crate::binaries::server_download::NatsServerDownloader;
use crate::error::CliError;
use crate::host::environment::EnvironmentVariables;
use crate::machines::discovery::{LocatedForest, NodeDiscoveryResult, OrphanedResource};
use crate::record::artifacts::{NodeBinaries, ShareArtifactRef};
use crate::record::{ForestLifecycleStatus, ForestRecord, deployment};
use crate::share::registry_client::RegistryClient;
use crate::transport::Transport;
use crate::transport::probe::{NodeProbeAddress, NodeProbeHttpClient};
use crate::ui::progress::ProgressReporter;

/// The result of stopping or destroying one node.
#[derive(Debug, PartialEq)]
pub struct NodeOutcome {
    /// The id of the node.
    pub node: NodeId,
    /// The node's address for display, if it is known.
    pub address: Option<String>,
    /// The error, if the node may still be there.
    pub result: Result<(), CliError>,
}

/// The share of a forest, the client that probes its nodes, its machines and the services beside them.
pub(crate) struct Provider {
    /// The machines, or `None` if the nodes were set up by hand.
    machines: Option<Rc<dyn Machines>>,
    pub(crate) services: ProviderServices,
    pub(crate) env: EnvironmentVariables,
    kind: Option<MachineProviderKind>,
    registry_client: RegistryClient,
    http: NodeProbeHttpClient,
}

impl Provider {
    /// Returns the machines. Fails with `not_supported` if the nodes of `forest` were set up by hand.
    pub(crate) fn machines(&self, forest: &ForestId) -> Result<&dyn Machines, CliError> {
        self.machines.as_deref().ok_or_else(|| unmanaged_forest_error(forest))
    }

    /// Returns the client for the registry and the signed documents.
    pub(crate) fn registry_client(&self) -> &RegistryClient {
        &self.registry_client
    }

    /// Returns the HTTP client for probing nodes.
    pub(crate) fn http(&self) -> &NodeProbeHttpClient {
        &self.http
    }

    /// Returns the kind of machines, or `None` if the nodes were set up by hand and morpheus cannot run commands there.
    pub(crate) fn kind(&self) -> Option<MachineProviderKind> {
        self.kind
    }

    /// Returns whether the nodes run on this machine.
    pub(crate) fn is_local(&self) -> bool {
        self.kind == Some(MachineProviderKind::Local)
    }

    /// Returns the default wait for any of the new nodes to make progress.
    pub(crate) fn provision_timeout(&self) -> Duration {
        Duration::from_secs(match self.kind {
            Some(MachineProviderKind::Local) => 60,
            // New servers boot, download their binaries and join one at a time.
            Some(MachineProviderKind::Hetzner) => 900,
            Some(MachineProviderKind::Ssh) | None => 300,
        })
    }

    /// Returns the default wait for a restarted node. It exceeds the 60 seconds that an urgent stop of NimsForest may
    /// take, and lets a remote node download binaries too.
    pub(crate) fn restart_timeout(&self) -> Duration {
        Duration::from_secs(if self.is_local() { 120 } else { 300 })
    }

    /// Returns how to find out why the newly started `node` does not respond, if it has a machine of its own.
    pub(crate) fn unreachable_hint(&self, node: &NodeId) -> Option<String> {
        match self.kind {
            Some(MachineProviderKind::Hetzner) => Some(hetzner::unreachable_hint(node)),
            Some(MachineProviderKind::Ssh) => Some(ssh::unreachable_hint(node)),
            Some(MachineProviderKind::Local) | None => None,
        }
    }

    /// Prepares the share for a forest that is about to be recorded. The caller holds the forest's lock.
    pub(crate) fn prepare_share(&self, forest: &ForestId) -> Result<(), CliError> {
        let share = &self.registry_client;
        match self.kind {
            // The bootstrap of an earlier forest of this name cannot be resumed.
            Some(MachineProviderKind::Local) if share.read_unverified()?.forest(forest).is_none() => {
                share.delete_secrets(forest)
            }
            Some(MachineProviderKind::Hetzner) => {
                share.storage.create_directories(&[hetzner::artifacts::SHARE_BIN_DIR])
            }
            _ => share.storage.create_directories(&[]),
        }
    }

    /// Caches NimsForest and any nats-server beside it, which no backup holds, and returns the names of the intact copies.
    pub(crate) fn cache_nimsforest(&self, record: &ForestRecord) -> Vec<String> {
        let binaries =
            record.binaries.as_ref().filter(|binaries| binaries.engine_kind == EngineKind::Nimsforest);
        let (Some(binaries), Ok(cache)) = (binaries, ArtifactCache::of(record, &self.env)) else {
            return Vec::new();
        };

        let mut cached = Vec::new();
        for artifact in binaries.witness.iter().chain([&binaries.engine]) {
            if cache.contains(artifact) {
                cached.push(artifact.file.clone());
                continue;
            }
            // Other forests have their binaries on machines that may be gone, and a teardown must not wait for them.
            if self.kind() != Some(MachineProviderKind::Hetzner) {
                continue;
            }

            let stored = hetzner::artifacts::open_stored(self.registry_client(), artifact);
            match stored.and_then(|file| cache.insert(artifact, file)) {
                Ok(()) => cached.push(artifact.file.clone()),
                Err(error) => crate::ui::warnings::print(&format!(
                    "failed to keep {} for a restore: {error}",
                    artifact.file
                )),
            }
        }
        cached
    }

    /// Deletes what this machine has kept for a forest that has been torn down, except for the `kept_binaries`.
    ///
    /// # Errors
    /// Also fails if resources with the forest's name remain that have another owner.
    pub(crate) async fn clean_up_after_teardown(
        &self,
        record: &ForestRecord,
        kept_binaries: &[String],
    ) -> Result<(), CliError> {
        let cache = ArtifactCache::of(record, &self.env)?;
        match kept_binaries {
            [] => cache.delete()?,
            kept => cache.retain(kept),
        }
        self.machines(&record.id)?.forget_forest(record).await
    }
}

#[cfg(test)]
impl Provider {
    /// Returns a provider of simulated cloud servers.
    pub(crate) fn simulated(
        machines: Rc<dyn Machines>,
        services: ProviderServices,
        registry_client: RegistryClient,
        http: NodeProbeHttpClient,
        env: EnvironmentVariables,
    ) -> Self {
        let kind = Some(MachineProviderKind::Hetzner);
        Self { machines: Some(machines), services, env, kind, registry_client, http }
    }
}

/// The machines on which a forest's nodes run.
#[async_trait(?Send)]
pub(crate) trait Machines: NodeRevocation {
    /// Returns a forest without members that has a new provisioning ID and, if it is local, a network. Nothing is written.
    fn new_record(&self, registry: &Registry, forest: &ForestId) -> Result<ForestRecord, CliError>;

    /// Finds the machines and addresses of a forest, without logging in.
    async fn list(&self, registry: &Registry, record: &ForestRecord) -> NodeDiscoveryResult;

    /// Compares the machines with the members that have not left yet. It may log in, but never prompts or changes
    /// anything. The machines in the arguments must be those of members.
    async fn inspect(
        &self,
        forest: &LocatedForest<'_>,
        args: &NodeBinaryAndMachineArgs,
    ) -> Result<MachineDrift, CliError>;

    /// Deletes exactly the given leftovers, and makes the cloud firewall, DNS records and share accounts match the signed
    /// document. It never prompts.
    async fn reconcile(&self, record: &ForestRecord, leftovers: &[OrphanedResource]) -> Result<(), CliError>;

    /// Checks that the requested nodes can be created, finished or started again, and changes nothing but caches.
    async fn order<'a>(&'a self, request: OrderRequest<'_>) -> Result<Box<dyn MachineOrder + 'a>, CliError>;

    /// Returns the way to a node's machine, which [`Self::list`] has found. The agent need not be running.
    async fn access<'a>(
        &'a self,
        record: &ForestRecord,
        node: &NodeId,
    ) -> Result<Box<dyn Transport + 'a>, CliError>;

    /// Destroys whatever is left of the machine of a node that has left the forest.
    async fn destroy(&self, record: &ForestRecord, node: &NodeId) -> Result<(), CliError>;

    /// Destroys whatever is left of all machines of a forest, and returns the result for each node.
    async fn destroy_all(
        &self,
        registry: &Registry,
        record: &ForestRecord,
        options: MachineTeardownOptions,
        progress: &mut ProgressReporter,
    ) -> Result<Vec<NodeOutcome>, CliError>;

    /// Does the provider's part of [`Provider::clean_up_after_teardown`].
    async fn forget_forest(&self, record: &ForestRecord) -> Result<(), CliError>;

    /// Looks for a copy of an artifact that this machine's cache lacks, and returns whether nodes can get it now. A
    /// node's copy is put into the cache if it has the right digest.
    async fn find_artifact(
        &self,
        record: &ForestRecord,
        artifact: &ShareArtifactRef,
    ) -> Result<bool, CliError>;

    /// Deletes those of the named files from the share that no forest in the registry lists. It is called under the
    /// registry's write lease, so a forest that is recorded concurrently is either seen here or finds the files gone.
    fn delete_unused_artifacts(&self, _: &Registry, _: &[String]) {}
}

/// The means to lock a compromised node out.
#[async_trait(?Send)]
pub(crate) trait NodeRevocation {
    /// Ends a compromised node's access to the share as far as the provider can, and keeps its data. Returns instructions
    /// if the operator must do the rest. It must not depend on the node, or on anything that the node can write.
    async fn end_share_access(
        &self,
        record: &ForestRecord,
        node: &NodeId,
    ) -> Result<Option<String>, CliError>;

    /// Gives up the machine of a compromised node, without logging in to it.
    async fn discard_machine(&self, record: &ForestRecord, node: &NodeId) -> Result<(), CliError>;
}

/// The machines that a command asks a provider for.
pub(crate) struct OrderRequest<'a> {
    pub(crate) registry: &'a Registry,
    /// The target, which need not be signed yet. It has new nodes as joining members, and no binaries if the forest is new.
    pub(crate) record: &'a ForestRecord,
    /// The nodes to create, finish or start again. Without any, only `args` are checked.
    pub(crate) nodes: &'a [NodeId],
    pub(crate) args: &'a NodeBinaryAndMachineArgs,
    pub(crate) downloader: NatsServerDownloader<'a>,
}

/// Machines that have passed the provider's checks, and can be created.
#[async_trait(?Send)]
pub(crate) trait MachineOrder {
    /// Returns what the order would create.
    fn quote(&self) -> &MachineQuote;

    /// Adds to the target, before it is signed, what the order has decided and another device needs to resume it.
    fn write_target(&self, document: &mut ForestDocument) -> Result<(), CliError> {
        self.quote().write_binaries(document)
    }

    /// Returns whether the order installs an operating system, so that [`Self::set_ssh_keys`] must be called.
    fn needs_ssh_keys(&self) -> bool {
        false
    }

    /// Sets the keys that may log in to those machines. An order never takes them from the signed document.
    fn set_ssh_keys(&mut self, _: Vec<AuthorizedKey>) {}

    /// Creates whatever is missing of the machines of some or all of the order's nodes, and starts their agents.
    /// Their keys are [admitted](crate::share::registry_client::SignedDocuments::admit) first. `record` is the signed target.
    async fn create(
        &self,
        record: &ForestRecord,
        nodes: &[NodeId],
        progress: &mut ProgressReporter,
    ) -> Result<Vec<NodeAwaitingReadiness>, CliError>;
}

/// A node that morpheus is waiting for to become healthy.
#[derive(Debug)]
pub struct NodeAwaitingReadiness {
    pub target: NodeProbeAddress,
    /// The agent process and the path of its log, if this process started the agent.
    pub agent: Option<(Child, PathBuf)>,
}

/// Teardown options for machines that the operator owns.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MachineTeardownOptions {
    /// Whether a teardown deletes the nodes' data too.
    pub(crate) delete_data: bool,
    /// Whether a teardown abandons machines that are unreachable.
    pub(crate) force: bool,
}

impl OrphanedResource {
    /// Returns the node after which the resource is named.
    fn node(&self) -> Option<NodeId> {
        self.id.parse().ok()
    }
}

/// Generates the key of a node whose machine cannot be asked for one before its agent starts.
fn generate_node_key() -> Result<NodeKey, CliError> {
    let message = "failed to generate a node's key, because no randomness is available";
    NodeKey::generate()
        .map_err(|_| CliError::new(Reason::LocalState, message).with_next("run this command again"))
}

/// Returns the advice for a member whose machine is off or does not answer.
fn silent_machine_advice(forest: &ForestId, node: &NodeId) -> String {
    // Whether a replacement can work depends on the quorum, which a provider does not know.
    format!(
        "power the machine on; if {node} is permanently lost, `morpheus doctor {forest}` shows how to go on without it"
    )
}

/// Returns the advice for a `disk` from which morpheus may be unable to delete a node's keys.
pub(crate) fn unwiped_disk_note(forest: &ForestId, disk: &str) -> String {
    format!(
        "unless {disk} is wiped, it keeps a CA that can pose as the forest to clients; in that case, run \
         `morpheus auth rotate {forest} --ca` afterwards"
    )
}

/// The machines and binaries of an order.
pub(crate) struct MachineQuote {
    pub(crate) binaries: NodeBinaries,
    /// The location for the registry's `location` key.
    pub(crate) location: String,
    /// The engine's binary, if it is a file on this machine.
    pub(crate) local_engine: Option<PathBuf>,
    pub(crate) installs: Vec<PlannedMachineInstall>,
    /// The cloud resources of the order's nodes, and their description for a dry run.
    pub(crate) cloud: Option<CloudPlantPreview>,
    pub(crate) notes: Vec<String>,
    /// The notes that a plan shows only with `--verbose`.
    pub(crate) routine_notes: Vec<String>,
}

impl MachineQuote {
    /// Makes the order's binaries those of the forest. Fails with `binary_kind` if a planted forest has another engine,
    /// which only its spec still says after a recovery from scratch.
    fn write_binaries(&self, document: &mut ForestDocument) -> Result<(), CliError> {
        if document.membership.status == ForestLifecycleStatus::Active
            && let Some(kind) = document.spec.engine.kind.filter(|kind| *kind != self.binaries.engine_kind)
        {
            let message =
                format!("forest {} runs {}; nothing was changed", document.forest, kind.display_name());
            let next = format!(
                "name its binary, as in `morpheus node repair {} {option} FILE`",
                document.forest,
                option = engine_option(kind)
            );
            return Err(CliError::new(Reason::BinaryKind, message).with_next(next));
        }
        deployment::set(document, &Some(self.binaries.clone()));
        Ok(())
    }
}

/// The differences between a forest's machines and its members.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct MachineDrift {
    /// The members that an order starts or repairs, and that keep their stores.
    pub(crate) stopped: Vec<NodeId>,
    /// Those of them whose machines are off.
    pub(crate) powered_off: Vec<NodeId>,
    /// The keys on the machines of the members that do not work, as far as they could be asked.
    pub(crate) keys: BTreeMap<NodeId, NodePublicKey>,
    /// The members that an order would start with an empty store.
    pub(crate) without_store: Vec<NodeId>,
    /// The resources of non-members that are safe to delete.
    pub(crate) leftovers: Vec<OrphanedResource>,
    /// The members that are down and cannot be started, each with the reason.
    pub(crate) unrepairable: Vec<(NodeId, CliError)>,
    /// The problems that the provider cannot repair, with advice.
    pub(crate) notes: Vec<String>,
}

/// The machine of a node, in the terms of the forest spec.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum NodeMachine {
    /// A directory on this machine.
    Local,
    /// An existing machine, as an item of the spec's `machines`.
    Ssh(String),
    /// A cloud server of this type, with or without a public IPv4 address.
    Cloud { server_type: String, has_ipv4: bool },
}

#[cfg(test)]
impl NodeMachine {
    /// Returns a cloud server that has only IPv6.
    pub(crate) fn cloud(server_type: String) -> Self {
        Self::Cloud { server_type, has_ipv4: false }
    }
}

/// Returns the error for an operation on a forest that morpheus did not plant.
pub(crate) fn unmanaged_forest_error(forest: &ForestId) -> CliError {
    let message = format!("forest {forest} was not planted by morpheus, so morpheus can only observe it");
    let next = "to manage a forest on your own machines, list them under `machines:` in a spec with a new \
                name, and run `morpheus apply -f FILE`; docs/guides/hand-made.md lists the commands for the \
                nodes of a hand-made forest";
    CliError::new(Reason::NotSupported, message).with_next(next)
}

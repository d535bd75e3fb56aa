//! The observed state of the share, and the registry and cluster record that were last read from it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use forest_basics::fault::Fault;
use forest_core::cluster_record::{ClusterJoinSlot, ClusterRecordFile, LeavingNode, SharedClusterRecord};
use forest_core::keys::NodeKey;
use forest_core::nats::account::DEFAULT_ACCOUNT;
use forest_core::registry::{PeerSet, Registry};
use forest_core::signed_document::{
    AcknowledgedLoss, EngineVariable, ExternalClientSettings, ForestDocument, SignedDocumentVersion,
    TrustedDocument,
};
use forest_core::spec::engine_files::EngineFiles;
use forest_core::spec::server_config::{ServerConfig, ServerConfigProgress, ServerConfigState};
use forest_core::spec::{AccountSpec, PortSpec};
use forest_jetstream::client::AccountLogins;
use serde_json::{Map, Value};

use crate::config::AgentSettings;
use crate::host::opened_share::OpenedShare;
use crate::node::AcceptedDocument;
use crate::servers::engine::server_options::NodeServerOptions;

/// Limit on the number of witness names to generate, because the witness count is written by other nodes.
const MAX_WITNESS_NAMES: usize = 10_000;
/// Data from the share is stale once it is older than this many poll intervals plus a fixed slack.
const MAX_FRESH_POLL_INTERVALS: u32 = 3;
const FRESHNESS_MARGIN: Duration = Duration::from_secs(5);
/// Takes the place of the time in "removed at …", because the signed document records none.
const REMOVED_BY_OPERATOR: &str = "an operator's request";

/// The share and its contents. The contents remain known while the share is unavailable.
#[derive(Debug, Clone, Default)]
pub struct ObservedShare {
    /// The verified share directory.
    pub dir: Option<Arc<OpenedShare>>,
    /// Response time of the share, or `None` if no share is configured.
    pub latency: Option<Duration>,
    /// The last valid registry, read from the share or cached by a previous run.
    pub registry: Option<Arc<ObservedRegistry>>,
    /// The signed document that the node follows, even if it is no member.
    pub document: Option<AcceptedDocument>,
    /// The last valid cluster record, read from the share or cached by a previous run.
    pub record: Option<Arc<ObservedClusterRecord>>,
    /// What follows from those two. It is `None` unless the document admits the node, and no server starts without it.
    pub trusted: Option<Arc<TrustedForestState>>,
    /// Time at which an idle node last confirmed that the registry and the cluster record are as it has read them.
    pub confirmed_at: Option<Instant>,
    /// Names of the quarantined corrupt registry files next to the registry.
    pub quarantined_files: Arc<[String]>,
    /// Describes a recent forgery in the registry or the cluster record.
    pub tampering: Option<Fault>,
    /// Time at which this node was removed from the registry on purpose.
    pub removed_at: Option<Arc<str>>,
}

impl ObservedShare {
    /// Returns whether a command of an operator is changing the forest.
    #[must_use]
    pub fn is_command_running(&self) -> bool {
        self.document.as_ref().is_some_and(|accepted| {
            !accepted.has_interrupted_operation && accepted.content().unfinished_operations().next().is_some()
        })
    }

    /// Returns the signed document if it admits this node.
    #[must_use]
    pub fn admitted(&self) -> Option<&AcceptedDocument> {
        self.document.as_ref().filter(|document| document.is_admitted())
    }

    /// Puts a signed document into effect.
    pub fn set_document(&mut self, document: AcceptedDocument) {
        self.document = Some(document);
        self.drop_former_members();
        let tombstone = self.removed_at.take().filter(|time| **time != *REMOVED_BY_OPERATOR);
        self.set_removed_at(tombstone);
        self.derive_trusted_state();
    }

    /// Puts a verified registry into effect.
    pub fn set_registry(&mut self, registry: Arc<ObservedRegistry>) {
        self.registry = Some(registry);
        self.drop_former_members();
    }

    /// A document that was delivered directly must take a revoked node out of the peers even without the share.
    fn drop_former_members(&mut self) {
        if let (Some(document), Some(read)) = (&self.document, &mut self.registry)
            && let Some(registry) = read.registry.without_former_members(document.content())
        {
            let peers = Arc::new(registry.peer_set(&document.content().forest, &document.node));
            *read = Arc::new(ObservedRegistry { registry, read_at: read.read_at, peers });
        }
    }

    /// Puts a verified cluster record into effect.
    pub fn set_record(&mut self, record: ObservedClusterRecord) {
        self.record = Some(Arc::new(record));
        self.derive_trusted_state();
    }

    /// Records the time in this node's `tombstone`. A node that an operator has removed needs none.
    pub fn set_removed_at(&mut self, tombstone: Option<Arc<str>>) {
        let is_retired = self.document.as_ref().is_some_and(AcceptedDocument::is_removed_by_operator);
        self.removed_at = match tombstone {
            None if is_retired => Some(REMOVED_BY_OPERATOR.into()),
            tombstone => tombstone,
        };
    }

    fn derive_trusted_state(&mut self) {
        let sources = self.admitted().zip(self.record.as_deref());
        self.trusted = sources.map(|(document, record)| Arc::new(TrustedForestState::new(document, record)));
    }

    /// Returns whether this node is admitted to the forest and knows its cluster record.
    #[must_use]
    pub fn is_bootstrapped(&self) -> bool {
        self.trusted.is_some()
    }

    /// Returns whether both the registry and the cluster record were read recently.
    #[must_use]
    pub fn is_fresh(&self, settings: &AgentSettings) -> bool {
        let limit = settings.poll_interval * MAX_FRESH_POLL_INTERVALS + FRESHNESS_MARGIN;
        let is_recent =
            |time: Option<Instant>| time.is_some_and(|time| self.known_current_at(time).elapsed() <= limit);
        is_recent(self.registry.as_ref().and_then(|read| read.read_at))
            && is_recent(self.trusted.as_ref().and_then(|read| read.read_at))
    }

    /// Returns the last time at which a file that was read at `read_at` was known to be unchanged.
    #[must_use]
    pub fn known_current_at(&self, read_at: Instant) -> Instant {
        self.confirmed_at.map_or(read_at, |confirmed_at| confirmed_at.max(read_at))
    }

    /// Returns the cluster record that was last read.
    #[must_use]
    pub fn cluster_record(&self) -> Option<&SharedClusterRecord> {
        self.trusted.as_ref()?.record.record()
    }

    /// Returns the departure of `node`, if the cluster record says that it is leaving.
    pub(crate) fn departure_of(&self, node: &str) -> Option<&LeavingNode> {
        self.cluster_record()?.leaving.as_ref().filter(|leaving| leaving.node == node)
    }

    /// Returns the node's key while the node is a member.
    pub(crate) fn node_key(&self) -> Option<&NodeKey> {
        Some(&self.admitted()?.key)
    }

    /// Returns the version of the signed document that is in effect.
    pub(crate) fn document_version(&self) -> Option<SignedDocumentVersion> {
        Some(self.document.as_ref()?.content().version())
    }

    /// Returns whether an operation on NimsForest's streams keeps it stopped.
    pub(crate) fn suspends_nimsforest(&self) -> bool {
        self.trusted.as_ref().is_some_and(|read| read.suspends_nimsforest)
    }

    /// Returns the operator's options for this node's servers. Blocks, but writes nothing.
    pub(crate) fn server_options(&self, settings: &AgentSettings) -> Result<NodeServerOptions, Fault> {
        // No server of a cluster starts before the cluster record has been read.
        let Some(read) = &self.trusted else { return Ok(NodeServerOptions::default()) };
        let options = NodeServerOptions::resolve(settings, &read.server_config, &read.env)?;
        Ok(options.with_accounts(read.accounts.clone()))
    }

    /// Returns the files with which NimsForest is to start.
    pub(crate) fn engine_files(&self) -> Arc<EngineFiles> {
        self.trusted.as_ref().map(|read| Arc::clone(&read.engine_files)).unwrap_or_default()
    }

    /// Returns the progress of a server that has reached `state` with the signed document that was last read.
    pub(crate) fn server_config_progress(&self, state: ServerConfigState) -> Option<ServerConfigProgress> {
        Some(ServerConfigProgress { counter: self.trusted.as_ref()?.version.as_ref()?.counter, state })
    }

    /// Returns the peer set from the last valid registry.
    #[must_use]
    pub fn peers(&self) -> Arc<PeerSet> {
        self.registry.as_ref().map(|last_read| Arc::clone(&last_read.peers)).unwrap_or_default()
    }

    /// Returns the counter of the operator's last acknowledgement of `loss`.
    pub(crate) fn acknowledgement(&self, loss: AcknowledgedLoss) -> u64 {
        self.document.as_ref().map_or(0, |document| document.content().acknowledgement(loss))
    }

    /// Returns the ids of the other nodes in the last valid registry.
    pub(crate) fn peer_ids(&self) -> impl Iterator<Item = &str> {
        self.registry.iter().flat_map(|last_read| &last_read.peers.peers).map(|peer| peer.id.as_str())
    }

    /// Returns the members in the signed document that have not been removed, registered or not.
    pub(crate) fn signed_members(&self, settings: &AgentSettings) -> BTreeSet<String> {
        let (Some(document), Some(read)) = (&self.document, &self.registry) else { return BTreeSet::new() };
        let nodes = document.content().membership.ids().into_iter();
        nodes
            .filter(|node| read.registry.tombstone(&settings.forest, node).is_none())
            .map(String::from)
            .collect()
    }

    /// Returns the names of all servers that this forest may have had, including witnesses.
    pub(crate) fn known_server_names(&self) -> BTreeSet<String> {
        let Some(file) = self.trusted.as_ref().map(|last_read| &last_read.record) else {
            return BTreeSet::new();
        };
        let record = file.record();
        let nodes = self.registry.iter().flat_map(|last_read| last_read.registry.all_node_ids());
        let witness_hosts = record.iter().flat_map(|record| {
            let assignment = record.witness.as_ref().map(|assignment| assignment.node.clone());
            assignment.into_iter().chain([record.founder.clone()])
        });
        let mut names: BTreeSet<String> = nodes.chain(witness_hosts).collect();
        let witnesses = file.possible_witness_names(names.iter().map(String::as_str)).take(MAX_WITNESS_NAMES);
        names.extend(witnesses.collect::<Vec<_>>());
        names
    }

    /// Returns the join slots (turns to join the cluster) from the cluster record that was last read.
    pub(crate) fn join_slots(&self) -> &[ClusterJoinSlot] {
        let record = self.cluster_record();
        record.map_or(&[], |record| &record.join_slots)
    }
}

/// A verified registry.
#[derive(Debug, Clone)]
pub struct ObservedRegistry {
    /// The registry's contents.
    pub registry: Registry,
    /// Time at which the registry was read from the share, or `None` for the cached copy in `state_dir`.
    pub read_at: Option<Instant>,
    /// This node's peer set, derived from the registry and cached because it is needed many times a second.
    peers: Arc<PeerSet>,
}

impl ObservedRegistry {
    /// Wraps `registry` and derives this node's peer set from it.
    #[must_use]
    pub fn new(settings: &AgentSettings, registry: Registry, read_at: Option<Instant>) -> Self {
        let peers = Arc::new(registry.peer_set(&settings.forest, &settings.node));
        Self { registry, read_at, peers }
    }
}

/// A verified cluster record.
#[derive(Debug, Clone)]
pub struct ObservedClusterRecord {
    pub record: ClusterRecordFile,
    /// Time at which the record was read from the share, or `None` for the cached copy in `state_dir`.
    pub read_at: Option<Instant>,
}

/// The cluster record and the signed document, as far as this node trusts them.
#[derive(Debug, Clone)]
pub struct TrustedForestState {
    /// The node's key.
    pub key: NodeKey,
    /// The unsealed document, which admits that key.
    pub document: Arc<TrustedDocument>,
    /// The cluster record.
    pub record: ClusterRecordFile,
    /// The version of the signed document that is in effect.
    pub version: Option<SignedDocumentVersion>,
    /// Whether that document has an unfinished operation, although no command holds the operation lock.
    pub has_interrupted_operation: bool,
    /// Whether an operation that a pinned key has signed keeps NimsForest stopped.
    pub suspends_nimsforest: bool,
    /// The options of each account, by name, or none if the clients are in `$G`. There is only the default account unless
    /// a pinned key has signed the others.
    pub accounts: BTreeMap<String, Map<String, Value>>,
    /// The external users. There are none unless a pinned key has signed them.
    pub clients: ExternalClientSettings,
    /// The networks that may reach the monitoring port. There are none unless a pinned key has signed them.
    pub monitoring_from: Vec<String>,
    /// The ports of applications. There are none unless a pinned key has signed them.
    pub ports: BTreeMap<String, PortSpec>,
    /// Those ports, and the one for ACME challenges if it is needed.
    pub firewall_ports: Vec<PortSpec>,
    /// The engine's variables, by name. There are none unless a pinned key has signed them.
    pub env: BTreeMap<String, EngineVariable>,
    /// NimsForest's files. There are none unless a pinned key has signed them.
    pub engine_files: Arc<EngineFiles>,
    /// The configuration that is assigned to this node. It is empty unless a pinned key has signed it.
    pub server_config: ServerConfig,
    /// Describes what the node has found on the share and ignores.
    pub ignored_change: Option<Fault>,
    /// Time at which the cluster record was read from the share, or `None` for the cached copy in `state_dir`.
    pub read_at: Option<Instant>,
}

impl TrustedForestState {
    fn new(accepted: &AcceptedDocument, record: &ObservedClusterRecord) -> Self {
        let authorized = if accepted.is_open() { None } else { Some(accepted.content()) };
        let has_named_accounts = record.record.record().is_some_and(|record| record.has_named_accounts);
        let accounts = if !has_named_accounts {
            BTreeMap::new()
        } else if let Some(content) = authorized {
            content.server_accounts()
        } else {
            [(DEFAULT_ACCOUNT.to_owned(), AccountSpec::default().server_options())].into()
        };

        Self {
            accounts,
            key: accepted.key.clone(),
            document: Arc::clone(&accepted.document),
            record: record.record.clone(),
            version: Some(accepted.content().version()),
            has_interrupted_operation: accepted.has_interrupted_operation,
            suspends_nimsforest: authorized.is_some_and(ForestDocument::suspends_nimsforest),
            clients: authorized.map(ForestDocument::served_clients).unwrap_or_default(),
            monitoring_from: authorized
                .and_then(|content| content.spec.monitoring_from.clone())
                .unwrap_or_default(),
            ports: authorized.map(|content| content.spec.ports.clone()).unwrap_or_default(),
            firewall_ports: authorized.map(|content| content.spec.firewall_ports()).unwrap_or_default(),
            env: authorized.map(|content| content.env.clone()).unwrap_or_default(),
            engine_files: authorized.map(|content| content.engine_files.clone().into()).unwrap_or_default(),
            server_config: authorized
                .map(|content| content.server_config_of(&accepted.node))
                .unwrap_or_default(),
            ignored_change: accepted.ignored_change.clone(),
            read_at: record.read_at,
        }
    }

    /// Returns whether the agent is to accept TLS for an application.
    #[must_use]
    pub fn has_tls_ports(&self) -> bool {
        self.ports.values().any(|entry| entry.tls_port.is_some())
    }

    /// Returns the agent's logins to the accounts besides the default one.
    #[must_use]
    pub fn account_logins(&self) -> AccountLogins {
        let others = self.accounts.keys().filter(|name| *name != DEFAULT_ACCOUNT);
        AccountLogins { key: self.key.clone(), accounts: others.cloned().collect() }
    }
}

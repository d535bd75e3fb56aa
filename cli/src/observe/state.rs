//! The state of a forest from which a change is planned. It is plain data, so that the planner needs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use forest_basics::binary::EngineKind;
use forest_basics::id::NodeId;
use forest_basics::reason::{HealthStatus, Reason};
use forest_basics::version::NatsVersion;
use forest_core::cluster_record::{NodeLeaveStage, VerifiedClusterRecord};
use forest_core::health::{HealthCheckName, HealthReport};
use forest_core::keys::NodePublicKey;
use forest_core::registry::Registry;
use forest_core::signed_document::{ForestDocument, MemberState};
use forest_core::spec::server_config::ServerConfigState;
use forest_core::streams::StreamInventory;
use forest_core::streams::declared::DeclarationPlan;

use crate::error::CliError;
use crate::machines::discovery::LocatedForest;
use crate::machines::{MachineDrift, NodeMachine};
use crate::observe::backup::StreamBackups;
use crate::observe::majority::DocumentReading;
use crate::observe::signed_document::SilentAgents;
use crate::record::node_lookup::node_name_in;
use crate::record::removed_nodes;
use crate::transport::probe::{NodeProbeResult, reports};

/// A forest at one moment.
#[derive(Debug, Clone)]
pub(crate) struct ObservedForest {
    /// The newest verified document. That of a new forest is empty and has not been signed.
    pub(crate) document: ForestDocument,
    /// The members' confirmation of that document. It is `None` for a new forest.
    pub(crate) reading: Option<DocumentReading>,
    /// The members, and all other nodes that have a machine or have left.
    pub(crate) nodes: BTreeMap<NodeId, ObservedNode>,
    /// The streams and consumers. They are read only if a limit is to be checked against them.
    pub(crate) streams: Option<StreamInventory>,
    /// The comparison of the target's declarations with the servers. It is made only if the target applies them.
    pub(crate) declarations: Option<Result<DeclarationPlan, CliError>>,
    /// The backups of the streams that this comparison would create.
    pub(crate) backups: StreamBackups,
    /// Whether the forest's clients are in `$G`, beside which it can have no account.
    pub(crate) uses_global_account: bool,
    /// The drift that the provider would repair. It is read only for a repair, because that may take a login to each machine.
    pub(crate) drift: Option<MachineDrift>,
    /// The nodes that have stopped voting permanently, and whose removal from the meta group may be unfinished.
    pub(crate) outgoing_voters: BTreeSet<NodeId>,
    /// The reason why the share cannot be used. The registry was then read from a copy.
    pub(crate) share_outage: Option<CliError>,
}

/// A node, according to the provider, the registry and its own agent.
#[derive(Debug, Clone, Default)]
pub(crate) struct ObservedNode {
    pub(crate) machine: Option<NodeMachine>,
    /// Whether the provider would refuse to delete the machine.
    pub(crate) is_protected: bool,
    /// Whether the node has an entry in the registry. One that has never had one has no data.
    pub(crate) is_registered: bool,
    /// Whether the node has begun to leave, or has left. This may be a replay, so it never justifies deleting data.
    pub(crate) is_departing: bool,
    /// Whether the cluster record assigns the witness to the node, which then has two votes.
    pub(crate) hosts_witness: bool,
    /// The node's health, or `None` if its agent does not respond.
    pub(crate) report: Option<HealthReport>,
}

impl ObservedForest {
    /// Returns a forest of which nothing but `document` is known.
    pub(crate) fn new(document: ForestDocument) -> Self {
        Self {
            document,
            reading: None,
            nodes: BTreeMap::new(),
            streams: None,
            declarations: None,
            backups: StreamBackups::Known(BTreeMap::new()),
            uses_global_account: false,
            drift: None,
            outgoing_voters: BTreeSet::new(),
            share_outage: None,
        }
    }

    /// Probes the nodes of `forest`. It writes nothing to the share.
    ///
    /// # Errors
    /// Fails if no signed document can be verified.
    pub(crate) async fn read(forest: &LocatedForest<'_>, registry: &Registry) -> Result<Self, CliError> {
        let probes = forest.provider.http().probe_agents(&forest.nodes.targets).await;
        let reading = forest.read_document_from(&probes, SilentAgents::AskMachines).await?;
        let cluster = forest.provider.registry_client().read_cluster_record(&forest.record.id).ok();
        Self::from_probes(forest, registry, cluster.as_ref(), reading, &probes)
    }

    /// Like [`Self::read`], for a caller that has already probed the nodes and read the `cluster` record.
    pub(crate) fn from_probes(
        forest: &LocatedForest<'_>,
        registry: &Registry,
        cluster: Option<&VerifiedClusterRecord>,
        reading: DocumentReading,
        probes: &[NodeProbeResult],
    ) -> Result<Self, CliError> {
        let id = &forest.record.id;
        let share = forest.provider.registry_client();
        let document = share.keyring.unseal(share.documents().read_last_verified(id)?).content().clone();
        let entries = registry.entries(id);
        let mut departing = removed_nodes(registry, id);

        let cluster = cluster.and_then(|verified| verified.record.record());
        let leaving = cluster.and_then(|cluster| cluster.leaving.as_ref());
        departing.extend(leaving.and_then(|leaving| leaving.node.parse().ok()));
        let witness = cluster.and_then(|cluster| cluster.witness.as_ref());

        let observe = |node: &NodeId| ObservedNode {
            machine: forest.nodes.machines.get(node).cloned(),
            is_protected: forest.nodes.protected.contains(node),
            is_registered: entries.iter().any(|entry| entry.id == node.as_str()),
            is_departing: departing.contains(node),
            hosts_witness: witness.is_some_and(|witness| witness.node == node.as_str()),
            report: reports(probes).find(|report| report.node_id == *node).cloned(),
        };
        let names = forest.record.members.iter().chain(forest.nodes.machines.keys()).chain(&departing);
        let names = names.chain(document.admitted_nodes());
        let nodes = names.map(|node| (node.clone(), observe(node))).collect();

        let stopped = leaving.filter(|leaving| leaving.stage > NodeLeaveStage::Moving);
        // A revoked node keeps its machine until its lockout has finished.
        let outgoing_voters = document
            .revocations()
            .map(|former| former.id.clone())
            .filter(|node| forest.nodes.machines.contains_key(node) && document.key_of(node).is_none())
            .chain(stopped.and_then(|leaving| leaving.node.parse().ok()))
            .collect();

        Ok(Self {
            reading: Some(reading),
            nodes,
            outgoing_voters,
            uses_global_account: cluster.is_some_and(|cluster| !cluster.has_named_accounts),
            share_outage: share.storage.outage(),
            ..Self::new(document)
        })
    }

    /// Returns whether the machines were inspected, which makes a plan for this forest a repair. `start` is one too.
    pub(crate) fn is_for_repair(&self) -> bool {
        self.drift.is_some()
    }

    /// Returns what is known about `node`, which is nothing if it is yet to be created.
    pub(crate) fn node(&self, node: &NodeId) -> &ObservedNode {
        static UNKNOWN: LazyLock<ObservedNode> = LazyLock::new(ObservedNode::default);
        self.nodes.get(node).unwrap_or(&UNKNOWN)
    }

    /// Returns the health report of `node`, or `None` if its agent does not respond.
    pub(crate) fn report(&self, node: &NodeId) -> Option<&HealthReport> {
        self.nodes.get(node)?.report.as_ref()
    }

    /// Returns the node that has this `name`, or whose host has it.
    ///
    /// # Errors
    /// Fails with `node_unknown` and a list of the nodes, or with `usage` if several nodes have the host.
    pub(crate) fn resolve(&self, name: &str) -> Result<NodeId, CliError> {
        let id = node_name_in(&self.document, name)?;
        let node = self.nodes.keys().find(|node| node.as_str() == id).cloned();
        node.ok_or_else(|| self.unknown_node_error(name))
    }

    /// Returns the error for a `name` that is no node's, with a list of the members.
    pub(crate) fn unknown_node_error(&self, name: &str) -> CliError {
        CliError::not_found(Reason::NodeUnknown, name, &node_names(&self.members()))
    }

    /// Returns the members that have not left through their own agents.
    pub(crate) fn members(&self) -> Vec<NodeId> {
        let mut members = self.document.membership.ids();
        members.retain(|node| !self.node(node).is_departing || self.report(node).is_some());
        members
    }

    /// Returns the machines on which an inspection has found another key than the listed one. After a recovery from
    /// scratch, an active member may have no listed key.
    pub(crate) fn unlisted_keys(&self) -> impl Iterator<Item = (&NodeId, &NodePublicKey)> {
        let found = self.drift.iter().flat_map(|drift| &drift.keys);
        found.filter(|(node, key)| match self.document.key_of(node) {
            Some(listed) => listed != *key,
            None => self.document.membership.state_of(node) == Some(MemberState::Active),
        })
    }

    /// See [`DocumentReading::fork`].
    pub(crate) fn fork(&self) -> Option<String> {
        self.reading.as_ref()?.fork()
    }

    /// Returns the reports of the nodes that respond.
    pub(crate) fn reports(&self) -> impl Iterator<Item = &HealthReport> {
        self.nodes.values().filter_map(|node| node.report.as_ref())
    }

    /// Returns the kind of engine. After a recovery without a document, only the nodes know it.
    pub(crate) fn engine_kind(&self) -> Option<EngineKind> {
        let reported = || self.reports().find_map(|report| report.engine.kind.parse().ok());
        self.document.spec.engine.kind.or_else(reported)
    }

    /// Returns the nats-server versions that the nodes report.
    pub(crate) fn server_versions(&self) -> BTreeSet<NatsVersion> {
        self.reports().filter_map(|report| report.engine.version.as_ref()?.parse().ok()).collect()
    }
}

/// Returns whether most of the other nodes' `reports` list `node` as a peer. Agents remember the newest statement about
/// each node, so this outweighs an entry that was deleted from the share, or a tombstone that was replayed.
pub(crate) fn is_listed_by_peers<'a>(
    node: &NodeId,
    reports: impl IntoIterator<Item = &'a HealthReport>,
) -> bool {
    let others = reports.into_iter().filter(|report| report.node_id != *node);
    let lists = others.filter_map(|report| report.checks[HealthCheckName::PeersReachable].peers.as_ref());
    let (listing, omitting): (Vec<_>, Vec<_>) =
        lists.partition(|peers| peers.iter().any(|peer| peer.node_id == node.as_str()));
    listing.len() > omitting.len()
}

/// Returns the number of voters in the meta group, if the node's server reports it.
pub(crate) fn meta_group_size(report: &HealthReport) -> Option<u64> {
    report.checks[HealthCheckName::NatsJetstream].observed_value.as_u64()
}

/// Returns whether the node reports a meta leader that responds. A lost quorum is only a warning in its health checks.
pub(crate) fn reports_meta_leader(report: &HealthReport) -> bool {
    report.leader.is_some()
        && !report.checks[HealthCheckName::NatsJetstream].has_reason(Reason::JetstreamApiUnreachable)
}

/// Returns whether no check fails and the node's key is admitted. A node that loses its key while its engine runs only warns.
pub(crate) fn is_working_member(report: &HealthReport) -> bool {
    report.status != HealthStatus::Fail
        && !report.checks[HealthCheckName::RegistryEntry].has_reason(Reason::NotAdmitted)
}

/// Returns whether the node has server options that only a restart can apply.
pub(crate) fn awaits_restart(report: &HealthReport) -> bool {
    report.server_config.is_some_and(|progress| progress.state == ServerConfigState::RestartNeeded)
}

pub(crate) fn is_engine_running(report: &HealthReport) -> bool {
    report.checks[HealthCheckName::EngineProcess].status != HealthStatus::Fail
}

/// Returns the names of `nodes` as text.
pub(crate) fn node_names<'a>(nodes: impl IntoIterator<Item = &'a NodeId>) -> Vec<String> {
    nodes.into_iter().map(ToString::to_string).collect()
}

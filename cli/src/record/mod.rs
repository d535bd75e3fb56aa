//! The forest record: a view of the signed document's members, binaries and status, in the same form for all providers.
//!
//! The registry has a copy (`status`), which every node can write. It stands in only where no document can be verified,
//! and never selects binaries.

pub mod artifacts;
pub(crate) mod deployment;
pub mod former_machines;
pub mod launch_options;
pub mod loopback;
pub(crate) mod node_lookup;
mod status;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use forest_basics::binary::EngineKind;
use forest_basics::id::{ForestId, NodeId};
use forest_basics::reason::Reason;
use forest_core::diagnosis::node_hosts::NodeHosts;
use forest_core::registry::Registry;
pub use forest_core::signed_document::ForestLifecycleStatus;
use forest_core::signed_document::{ForestDocument, Member, MemberState};
use forest_core::spec::{HetznerSpec, MachineProviderKind};
use forest_shared_file::SharedFile as _;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use self::deployment::{ProvisioningId, SignedBinaries};
use self::former_machines::FormerMachines;
use self::loopback::LoopbackNetwork;
pub use self::status::{KnownNode, known_nodes, mark_removing, publish_status, release_old_artifacts};
use crate::error::CliError;
use crate::record::artifacts::{NodeBinaries, ShareArtifactRef, is_safe_file_name};
use crate::record::launch_options::StoredEngineLaunchOptions;
use crate::share::registry_client::RegistryClient;
pub use artifacts::listed_artifacts;

/// The members, binaries and status of a forest. Its serialized form is the registry's copy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForestRecord {
    #[serde(skip_serializing)]
    pub id: ForestId,
    /// The name of the provider. It is empty if morpheus did not plant the forest.
    #[serde(default)]
    pub provider: String,
    pub status: ForestLifecycleStatus,
    /// A unique ID of this forest instance, because another registry may have a forest with the same name.
    #[serde(default, rename = "provisioning")]
    pub provisioning_id: String,
    /// The number in the name of the next node to be created. It never decreases.
    pub next_node: u64,
    /// The loopback network of a local forest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<LoopbackNetwork>,
    /// The signed members, except those that have left through their own agent without being told to.
    pub members: Vec<NodeId>,
    /// The joining members, which have never been seen healthy.
    #[serde(default)]
    pub pending: Vec<NodeId>,
    /// The signed members that have a tombstone. It may be a replayed one, so it never justifies deleting a machine.
    #[serde(skip)]
    pub tombstoned: Vec<NodeId>,
    /// The binaries that the nodes should run, if any are signed.
    #[serde(skip)]
    pub binaries: Option<NodeBinaries>,
    /// The names of the engines' environment variables.
    #[serde(skip)]
    pub launch_options: StoredEngineLaunchOptions,
    /// The names of the members' machines.
    #[serde(skip)]
    pub hosts: NodeHosts,
    /// The existing machines that have left the forest.
    #[serde(skip)]
    pub former_machines: FormerMachines,
    /// The settings of new cloud servers.
    #[serde(skip)]
    pub hetzner: HetznerSpec,
    /// The time at which nodes were last added, according to the registry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grown_at: Option<Timestamp>,
}

impl ForestRecord {
    /// Returns a forest without members that has a new provisioning ID.
    pub fn new(forest: &ForestId, provider: Option<MachineProviderKind>) -> Self {
        Self {
            id: forest.clone(),
            provider: provider.map(MachineProviderKind::as_str).unwrap_or_default().to_owned(),
            status: ForestLifecycleStatus::Provisioning,
            provisioning_id: format!("{:016x}", rand::random::<u64>()),
            next_node: 1,
            network: None,
            members: Vec::new(),
            pending: Vec::new(),
            tombstoned: Vec::new(),
            binaries: None,
            launch_options: StoredEngineLaunchOptions::default(),
            hosts: NodeHosts::default(),
            former_machines: FormerMachines::new(),
            hetzner: HetznerSpec::default(),
            grown_at: None,
        }
    }

    /// Returns the view of the forest's verified document, or else the registry's copy. Returns `None` if the registry
    /// has no trace of the forest, because this machine's copy of the document outlives a teardown from another machine.
    ///
    /// # Errors
    /// Fails with `share_format` if the verified document has an invalid section.
    pub fn read(
        share: &RegistryClient,
        registry: &Registry,
        forest: &ForestId,
    ) -> Result<Option<Self>, CliError> {
        if registry.forest(forest).is_none() && registry.entries(forest).is_empty() {
            return Ok(None);
        }

        let copy = Self::from_registry(registry, forest);
        let Ok(document) = share.documents().read_signed(forest) else {
            return Ok(Some(copy.unwrap_or_else(|| Self::unmanaged(forest, Vec::new()))));
        };
        let Some(signed) = Self::planted(&document, registry)? else {
            // An open NimsForest forest also has nodes that other tools have registered.
            let registered = registry.entries(forest).into_iter().filter_map(|entry| entry.id.parse().ok());
            let nodes: BTreeSet<NodeId> = document.admitted_nodes().cloned().chain(registered).collect();
            let present = nodes.into_iter().filter(|node| registry.tombstone(forest, node).is_none());
            return Ok(Some(Self::unmanaged(forest, present.collect())));
        };

        // Another machine may have planted a new forest of this name, whose document this machine cannot verify.
        let is_other_forest = |copy: &Self| {
            copy.provisioning_id != signed.provisioning_id
                && share.documents().check_offered_document(forest).is_err()
        };
        Ok(Some(copy.filter(is_other_forest).unwrap_or(signed)))
    }

    /// Returns the verified document of this forest. It fails if the record is only the registry's copy.
    pub(crate) fn document(&self, share: &RegistryClient) -> Result<ForestDocument, CliError> {
        let document = share.documents().read_signed(&self.id)?;
        deployment::require_same_forest(&document, self)?;
        Ok(document)
    }

    /// Returns the view of the forest's verified document alone, or `None` if it names no planted forest.
    ///
    /// # Errors
    /// Fails like [`Self::read`].
    pub fn read_signed(share: &RegistryClient, forest: &ForestId) -> Result<Option<Self>, CliError> {
        share
            .documents()
            .read_signed(forest)
            .map_or(Ok(None), |document| Self::planted(&document, &Registry::empty()))
    }

    fn planted(document: &ForestDocument, registry: &Registry) -> Result<Option<Self>, CliError> {
        let forest = &document.forest;
        let Some(id) = deployment::provisioning_id(document) else {
            return Ok(None);
        };
        let identity = Self {
            provisioning_id: id.to_owned(),
            network: deployment::section(document)?,
            tombstoned: removed_nodes(registry, forest),
            grown_at: Self::from_registry(registry, forest).and_then(|copy| copy.grown_at),
            ..Self::new(forest, deployment::section(document)?)
        };
        identity.with_document(document).map(Some)
    }

    /// Reads the record of a forest that is not being torn down.
    ///
    /// # Errors
    /// Fails like [`Self::read`], and if the forest does not exist or is partly torn down.
    pub fn require_live(
        share: &RegistryClient,
        registry: &Registry,
        forest: &ForestId,
    ) -> Result<Self, CliError> {
        match Self::read(share, registry, forest)? {
            Some(record) if record.status != ForestLifecycleStatus::Removing => Ok(record),
            Some(record) => {
                record.document(share)?;
                let message = format!("forest {forest} is partly torn down");
                let next = format!("run `morpheus teardown {forest}` to finish");
                Err(CliError::new(Reason::NameTaken, message).with_next(next))
            }
            None => Err(CliError::new(Reason::ForestUnknown, format!("forest {forest} no longer exists"))),
        }
    }

    fn unmanaged(forest: &ForestId, members: Vec<NodeId>) -> Self {
        Self { provisioning_id: "none".to_owned(), ..Self::new(forest, None) }.with_members(members)
    }

    /// Returns the view of `document`, which need not be signed. One that names no planted forest changes nothing.
    ///
    /// # Errors
    /// Fails with `document_foreign` for another forest of the same name, and with `share_format` for an invalid section.
    pub fn with_document(&self, document: &ForestDocument) -> Result<Self, CliError> {
        deployment::require_same_forest(document, self)?;
        if !deployment::is_planted(document) {
            return Ok(self.clone());
        }

        let membership = &document.membership;
        let is_listed = |node: &NodeId| {
            !self.tombstoned.contains(node)
                || membership.state_of(node) == Some(MemberState::Leaving)
                || membership.status == ForestLifecycleStatus::Removing
        };
        let record = Self {
            status: membership.status,
            next_node: membership.next_node,
            members: membership.ids().into_iter().filter(is_listed).collect(),
            pending: membership.in_state(MemberState::Joining).into_iter().filter(is_listed).collect(),
            tombstoned: membership.ids().into_iter().filter(|node| self.tombstoned.contains(node)).collect(),
            binaries: deployment::section::<SignedBinaries>(document)?,
            launch_options: deployment::section(document)?,
            hosts: NodeHosts::of(document),
            former_machines: deployment::section(document)?,
            hetzner: document.spec.hetzner.clone(),
            ..self.clone()
        };

        // Another operator may have signed these names, and must not choose a path on this machine.
        let has_safe_artifacts = record.artifacts().all(|artifact| is_safe_file_name(&artifact.file));
        if !is_safe_file_name(&record.provisioning_id) || !has_safe_artifacts {
            let message = format!("the signed document of {} names an invalid file", self.id);
            return Err(CliError::new(Reason::ShareFormat, message).with_next("see docs/guides/runbook.md"));
        }
        Ok(record)
    }

    /// Returns this forest as an active one with exactly these `members`.
    #[must_use]
    pub fn with_members(self, mut members: Vec<NodeId>) -> Self {
        members.sort_by_key(|node| node_number(node.as_str()));
        let highest = members.last().and_then(|node| node_number(node.as_str())).unwrap_or_default();
        let next_node = self.next_node.max(highest.saturating_add(1));
        Self { status: ForestLifecycleStatus::Active, next_node, members, pending: Vec::new(), ..self }
    }

    /// Returns this forest with all of its signed members, for work that also concerns those that have left.
    #[must_use]
    pub fn with_tombstoned_members(mut self) -> Self {
        self.tombstoned.retain(|node| !self.members.contains(node));
        self.members.append(&mut self.tombstoned);
        self
    }

    /// Stores the provider, the provisioning ID and the network in a new document.
    pub fn write_identity(&self, document: &mut ForestDocument) {
        deployment::set(document, &self.provider_kind());
        deployment::set(document, &ProvisioningId(self.provisioning_id.clone()));
        deployment::set(document, &self.network);
    }

    /// Adds this record's members to `document`, where the provider's list has to stand in for the signed one.
    pub fn write_members(&self, document: &mut ForestDocument) {
        let membership = &mut document.membership;
        for id in &self.members {
            if membership.state_of(id).is_none() {
                membership.members.push(Member::new(id.clone(), MemberState::Active, None));
            }
        }
        membership.next_node = membership.next_node.max(self.next_node);
        membership.status = self.status;
    }

    /// Returns the provider, or `None` if morpheus did not plant the forest.
    pub fn provider_kind(&self) -> Option<MachineProviderKind> {
        self.provider.parse().ok()
    }

    /// Returns the kind of engine, if binaries are signed.
    pub fn engine_kind(&self) -> Option<EngineKind> {
        self.binaries.as_ref().map(|binaries| binaries.engine_kind)
    }

    /// Returns the signed binaries.
    pub fn artifacts(&self) -> impl Iterator<Item = &ShareArtifactRef> {
        self.binaries.iter().flat_map(NodeBinaries::all)
    }

    /// Returns whether the operator has signed a member of this name, whether or not it has a tombstone.
    pub fn is_signed_member(&self, name: &str) -> bool {
        self.members.iter().chain(&self.tombstoned).any(|node| node.as_str() == name)
    }

    /// Returns the members that have not left yet.
    pub fn present_members(&self) -> impl Iterator<Item = &NodeId> {
        self.members.iter().filter(|node| !self.tombstoned.contains(node))
    }

    /// Returns the loopback address of a node in a local forest.
    pub fn address(&self, node: &NodeId) -> Option<Ipv4Addr> {
        self.network?.address(node_number(node.as_str())?)
    }

    /// Returns whether this node has not been seen healthy yet.
    pub fn is_pending(&self, node: &NodeId) -> bool {
        self.pending.contains(node)
    }
}

/// Returns the nodes that have left a forest. Their machines may still exist.
pub fn removed_nodes(registry: &Registry, forest: &ForestId) -> Vec<NodeId> {
    let removed = registry.forest(forest).and_then(|stored| stored.get("removed")?.as_object());
    let ids = removed.into_iter().flatten().filter_map(|(id, _)| id.parse().ok());
    ids.filter(|id| registry.tombstone(forest, id).is_some()).collect()
}

/// Returns the number at the end of a node's name. Numbers are never reused.
pub fn node_number(node: &str) -> Option<u64> {
    node.rsplit('-').next()?.parse().ok()
}

/// Returns the forest size name, such as `small`, for a number of nodes.
pub fn size_name(count: u8) -> &'static str {
    match count {
        1 => "small",
        3 => "medium",
        5 => "large",
        _ => "custom",
    }
}

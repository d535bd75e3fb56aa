//! Reads the forest's signed document from the share, decides whether to follow it, and maintains that of an open forest.

mod admission_queue;
mod open_forest;
pub(crate) mod own_copy;
mod peers;
pub(crate) mod trust;

use std::sync::Arc;
use std::time::{Duration, Instant};

use forest_basics::fault::Fault;
use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_core::keys::{NodeKey, NodePublicKey};
use forest_core::registry::Registry;
use forest_core::signed_document::{self, DocumentRejection, SignedForestDocument};
use forest_shared_file::{FileReadError, FileUpdateOptions, FileUpdateOutcome, SharedFile as _};
use parking_lot::Mutex;

use self::admission_queue::DocumentWithRequests;
use self::open_forest::OpenForestChange;
use self::trust::rejection_fault;
use super::client::files::OfferedDocument;
use super::{ShareClient, read_fault};
use crate::agent_client::{AgentEndpoint, fetch_health};
use crate::config::AgentSettings;
use crate::host::node_key;
use crate::host::opened_share::OpenedShare;
use crate::membership::removal_marker::removed_fault;
use crate::node::{AcceptedDocument, ObservedShare};

pub use peers::fetch_documents_from_peers;

/// Time for which a machine that has taken this node's id back counts as alive although it does not respond. Without it,
/// two machines with a firewall between them would replace each other's key without end.
const RIVAL_MACHINE_TTL: Duration = Duration::from_secs(600);

/// One node's access to its forest's signed document.
#[derive(Debug, Clone)]
pub struct SignedDocumentStore {
    pub(crate) share_client: ShareClient,
    history: Arc<Mutex<OpenForestHistory>>,
    /// Whether the node admits itself to an open forest despite its tombstone.
    is_rejoining: bool,
}

/// This process's observations of an open forest.
#[derive(Debug, Default)]
struct OpenForestHistory {
    /// Whether the last valid document on the share was a closed one, whose loss must not open the forest again.
    has_been_closed: bool,
    /// Time at which this node replaced another machine's key.
    replaced_key_at: Option<Instant>,
}

/// The result of comparing the share's document with the node's own.
pub(crate) struct DocumentComparison {
    key: NodeKey,
    /// The document that the node follows from now on.
    pub(crate) accepted: Option<AcceptedDocument>,
    offered: OfferedDocument,
    pub(crate) rejection: Option<DocumentRejection>,
    /// Whether the node may create or change the document with the open key.
    pub(crate) may_sign: bool,
}

impl SignedDocumentStore {
    pub fn new(share_client: ShareClient) -> Self {
        Self { share_client, history: Arc::default(), is_rejoining: false }
    }

    /// Returns a document that admits this node, for a command. It creates the key and joins an open forest if necessary.
    ///
    /// # Errors
    /// Fails with `not_admitted`, `removed` or `id_conflict`, or if a file cannot be read, written or trusted.
    pub async fn ensure_admitted(&self, dir: &OpenedShare) -> Result<AcceptedDocument, Fault> {
        let settings = &self.share_client.settings;
        let key = node_key::load_or_create(settings)?;
        let known = own_copy::newest(settings, &key, None);
        let mut comparison = self.compare(key, known, self.share_client.read_signed(dir).await?);
        if comparison.needs_signing() {
            self.change_open_forest(dir, &comparison, Vec::new()).await?;
            comparison =
                self.compare(comparison.key, comparison.accepted, self.share_client.read_signed(dir).await?);
        }
        own_copy::store(settings, comparison.admitted(settings)?)
    }

    /// Like [`Self::ensure_admitted`], for a node that has a tombstone. It needs a listed key to override that.
    pub async fn readmit(self, dir: &OpenedShare) -> Result<AcceptedDocument, Fault> {
        Self { is_rejoining: true, ..self }.ensure_admitted(dir).await
    }

    /// Returns what [`Self::ensure_admitted`] would, and writes nothing. `dir` is `None` if it does not exist yet.
    ///
    /// # Errors
    /// Fails like [`Self::ensure_admitted`].
    pub async fn preview(&self, dir: Option<&OpenedShare>) -> Result<AcceptedDocument, Fault> {
        let settings = &self.share_client.settings;
        let key = node_key::read(settings, None)?.map_or_else(node_key::generate, Ok)?;
        let known = own_copy::newest(settings, &key, None);
        let (offered, registry) = match dir {
            Some(dir) => (self.share_client.read_signed(dir).await?, self.read_registry(dir).await?),
            None => (Err(DocumentRejection::Missing), Registry::empty()),
        };
        let mut comparison = self.compare(key, known, offered);
        if comparison.needs_signing() {
            let change = self.plan_change(&registry, &comparison, Vec::new()).await?;
            let shared = comparison.offered.unwrap_or_else(|_| SignedForestDocument::empty());
            let file = change.apply(settings, &shared, &[])?.unwrap_or(shared);
            comparison = self.compare(comparison.key, comparison.accepted, Ok(file));
        }
        comparison.admitted(settings)
    }

    pub(crate) fn compare(
        &self,
        key: NodeKey,
        known: Option<AcceptedDocument>,
        offered: OfferedDocument,
    ) -> DocumentComparison {
        let settings = &self.share_client.settings;
        let file = offered.as_ref().map_err(Clone::clone);
        let (accepted, rejection) =
            match file.and_then(|file| trust::accept(settings, &key, known.as_ref(), file)) {
                Ok(accepted) => (Some(accepted), None),
                Err(rejection) => (known, Some(rejection)),
            };

        let mut history = self.history.lock();
        match rejection {
            Some(DocumentRejection::UnknownSigner(_)) => history.has_been_closed = true,
            None => history.has_been_closed = false,
            Some(_) => {}
        }

        // A damaged file may be a closed forest's, so only a node that knows the forest to be open replaces it.
        let is_open = accepted
            .as_ref()
            .map_or(rejection == Some(DocumentRejection::Missing), AcceptedDocument::is_open);
        let has_later_format = rejection == Some(DocumentRejection::UnknownFormat);
        let may_sign =
            is_open && !has_later_format && settings.operator.keys.is_empty() && !history.has_been_closed;

        DocumentComparison { key, accepted, offered, rejection, may_sign }
    }

    /// Reads the registry without verifying it, because every client of an open forest's share could sign it anyway.
    async fn read_registry(&self, dir: &OpenedShare) -> Result<Registry, Fault> {
        let settings = &self.share_client.settings;
        match self.share_client.read(dir).await?.file {
            Ok(parsed) => Ok(parsed.value),
            // On a share the CLI creates the registry, so a missing one there means that the directory is wrong.
            Err(FileReadError::Missing(_)) if settings.share.is_none() => Ok(Registry::empty()),
            Err(err) => Err(read_fault(settings, &err)),
        }
    }

    async fn plan_change(
        &self,
        registry: &Registry,
        comparison: &DocumentComparison,
        mut departed: Vec<NodeId>,
    ) -> Result<OpenForestChange, Fault> {
        let settings = &self.share_client.settings;
        let tombstone = signed_tombstone(settings, registry, &settings.node);
        if let Some(removed_at) = &tombstone
            && !self.is_rejoining
        {
            return Err(removed_fault(settings, removed_at));
        }

        // A node may have rejoined since the last pass read the registry.
        departed.retain(|node| signed_tombstone(settings, registry, node).is_some());
        let replaced_key = match &comparison.accepted {
            Some(accepted) => self.key_to_replace(registry, accepted).await?,
            None => None,
        };

        let entries = registry.entries(&settings.forest);
        Ok(OpenForestChange {
            key: comparison.key.public_key().clone(),
            known: comparison.accepted.as_ref().map(|accepted| (*accepted.document).clone()),
            replaced_key,
            departed,
            // The entries of other tools have no instance.
            has_other_agents: entries
                .iter()
                .any(|entry| entry.id != settings.node.as_str() && entry.instance().is_some()),
            registered: registry.all_node_ids(),
        })
    }

    /// Returns any other key that is listed for this node's id, or fails with `id_conflict` if its machine is alive.
    async fn key_to_replace(
        &self,
        registry: &Registry,
        accepted: &AcceptedDocument,
    ) -> Result<Option<NodePublicKey>, Fault> {
        let node = &accepted.node;
        let listed = accepted.content().key_of(node);
        let Some(listed) = listed.filter(|listed| *listed != accepted.key.public_key()) else {
            return Ok(None);
        };

        let entries = registry.entries(&self.share_client.settings.forest);
        let entry = entries.iter().find(|entry| entry.id == node.as_str());
        let mut is_alive = accepted.former_membership().is_some()
            && self.history.lock().replaced_key_at.is_some_and(|at| at.elapsed() < RIVAL_MACHINE_TTL);
        if let Some(address) = entry.and_then(|entry| Some((entry.address()?.ip(), entry.health_port())))
            && fetch_health(AgentEndpoint::member(address.into(), listed)).await.is_ok()
        {
            // From now on, a failed request is enough to consider that machine dead.
            self.history.lock().replaced_key_at = None;
            is_alive = true;
        }

        if is_alive {
            let place = entry.map(|entry| format!(" at {}", entry.ip)).unwrap_or_default();
            return Err(Fault::new(
                Reason::IdConflict,
                format!("node id {node} is in use by a running agent{place}"),
            ));
        }
        Ok(Some(listed.clone()))
    }

    pub(crate) async fn change_open_forest(
        &self,
        dir: &OpenedShare,
        comparison: &DocumentComparison,
        departed: Vec<NodeId>,
    ) -> Result<(), Fault> {
        let change = self.plan_change(&self.read_registry(dir).await?, comparison, departed).await?;
        let replaces_key = change.replaced_key.is_some();
        let settings = Arc::clone(&self.share_client.settings);
        let files = signed_document::document_paths(&settings.forest);
        let cached = change.known.as_ref().map(|known| known.file().clone().into());
        let intent = change.intent(&settings.node);
        let apply = move |shared: &DocumentWithRequests| {
            Ok(change.apply(&settings, &shared.file, &shared.requests)?.map(DocumentWithRequests::from))
        };
        let options = FileUpdateOptions { files, create_missing: true, intent };
        self.share_client.update_file(dir, options, cached, apply).await?;
        if replaces_key {
            self.history.lock().replaced_key_at = Some(Instant::now());
        }
        Ok(())
    }

    /// Writes the node's closed document to the share, if that still has none or an earlier one.
    /// Returns whether anything was written.
    pub(crate) async fn restore(&self, dir: &OpenedShare, accepted: AcceptedDocument) -> Result<bool, Fault> {
        let settings = Arc::clone(&self.share_client.settings);
        let files = signed_document::document_paths(&settings.forest);
        let cached = Some(accepted.document.file().clone());
        let change = move |shared: &SignedForestDocument| {
            let rejection = match *shared == SignedForestDocument::empty() {
                true => Some(DocumentRejection::Missing),
                false => trust::accept(&settings, &accepted.key, Some(&accepted), shared).err(),
            };
            if !should_restore(&settings, &accepted, rejection.as_ref()) {
                return Ok(None);
            }
            Ok(Some(accepted.document.file().clone()))
        };

        let options = FileUpdateOptions { files, create_missing: true, intent: None };
        let outcome = self.share_client.update_file(dir, options, cached, change).await?;
        Ok(matches!(outcome, FileUpdateOutcome::Committed { .. }))
    }
}

impl DocumentComparison {
    /// Returns whether the node must create or repair an open forest's document, or admit itself.
    pub(crate) fn needs_signing(&self) -> bool {
        self.may_sign
            && (self.rejection.is_some()
                || !self.accepted.as_ref().is_some_and(AcceptedDocument::is_admitted))
    }

    /// Returns the members whose removal has finished. Until then, they may need their routes.
    pub(crate) fn departed_members(&self, settings: &AgentSettings, share: &ObservedShare) -> Vec<NodeId> {
        let (Some(accepted), Some(read)) = (&self.accepted, &share.registry) else { return Vec::new() };
        let document = accepted.content();
        document
            .admitted_nodes()
            .filter(|node| share.departure_of(node.as_str()).is_none())
            .filter(|node| signed_tombstone(settings, &read.registry, node).is_some())
            .cloned()
            .collect()
    }

    pub(crate) fn ignored_change(&self, settings: &AgentSettings) -> Option<Fault> {
        if self.may_sign {
            return None;
        }
        let rejection = self.rejection.as_ref()?;
        Some(rejection_fault(settings, rejection))
    }

    /// Returns the accepted document if it admits the node.
    pub(crate) fn admitted(&self, settings: &AgentSettings) -> Result<AcceptedDocument, Fault> {
        match (&self.accepted, self.ignored_change(settings)) {
            (Some(accepted), _) if accepted.is_admitted() => Ok(accepted.clone()),
            (_, Some(fault)) => Err(fault),
            (Some(accepted), None) => Err(not_admitted_fault(settings, accepted)),
            (None, None) => Err(rejection_fault(settings, &DocumentRejection::Missing)),
        }
    }
}

/// Returns whether the node should replace a file that it has rejected with its own closed document. It leaves any file
/// alone that could be the result of a recovery that it has not been told about.
pub(crate) fn should_restore(
    settings: &AgentSettings,
    accepted: &AcceptedDocument,
    rejection: Option<&DocumentRejection>,
) -> bool {
    let document = accepted.content();
    let is_behind = match rejection {
        Some(DocumentRejection::Missing) => true,
        Some(DocumentRejection::Outdated { found, .. }) => *found < document.counter,
        _ => false,
    };
    let is_superseded =
        settings.operator.instance.as_ref().is_some_and(|pinned| *pinned != document.instance);
    is_behind && !accepted.is_open() && !is_superseded && !document.is_being_removed()
}

/// Returns the time at which `node` was removed, unless that tombstone has no signature.
fn signed_tombstone(settings: &AgentSettings, registry: &Registry, node: &NodeId) -> Option<String> {
    let removed_at = registry.tombstone(&settings.forest, node)?;
    if registry.has_signed_tombstone(&settings.forest, node) { Some(removed_at) } else { None }
}

pub(crate) fn not_admitted_fault(settings: &AgentSettings, accepted: &AcceptedDocument) -> Fault {
    let AgentSettings { node, forest, .. } = settings;
    match accepted.former_membership() {
        Some(former) if former.is_revoked => Fault::new(
            Reason::Removed,
            format!("an operator has revoked the key of {node} in forest {forest}"),
        )
        .with_remedy("reinstall this machine before it joins a forest again"),
        Some(_) => Fault::new(Reason::Removed, format!("{node} was removed from forest {forest}"))
            .with_remedy(format!("run `morpheus grow {forest} --nodes 1` (on your own machines, with --machine USER@HOST) to replace it")),
        None => {
            Fault::new(Reason::NotAdmitted, format!("forest {forest} has not admitted the key of {node}"))
        }
    }
}

#[cfg(test)]
mod tests;

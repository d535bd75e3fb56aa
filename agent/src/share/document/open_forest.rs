//! The changes that the nodes of an open forest make to its document, with the key that the document itself holds. The
//! caller holds the registry lease, so the changes form one sequence. The module does no I/O.

use std::collections::BTreeSet;

use forest_basics::fault::Fault;
use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_core::keys::ca::RootCa;
use forest_core::keys::{NodePublicKey, OperatorKey};
use forest_core::signed_document::{
    self, DocumentRejection, ForestDocument, ForestLifecycleStatus, SignedForestDocument, TrustedDocument,
};
use jiff::Timestamp;

use super::admission_queue::AdmissionRequest;
use crate::config::AgentSettings;
use crate::servers::engine::open_forest_spec;
use crate::share::document::trust::{lost_members, verify_integrity};

/// What one node wants from the document. Its own admission is always part of that.
#[derive(Debug)]
pub(super) struct OpenForestChange {
    pub(super) key: NodePublicKey,
    /// The node's own copy, from which it restores what the share has lost.
    pub(super) known: Option<TrustedDocument>,
    /// The key of a previous machine with this node's id, which does not respond.
    pub(super) replaced_key: Option<NodePublicKey>,
    /// The members that have left or were forgotten.
    pub(super) departed: Vec<NodeId>,
    /// Whether other agents have registered, which shows that the forest has had a document.
    pub(super) has_other_agents: bool,
    /// The ids that have an entry or a tombstone in the registry.
    pub(super) registered: BTreeSet<String>,
}

impl OpenForestChange {
    /// Returns the intent with which the lease holder can admit `node`, if that is new to the forest.
    pub(super) fn intent(&self, node: &NodeId) -> Option<String> {
        let request =
            AdmissionRequest { node: node.clone(), key: self.key.clone(), requested_at: Timestamp::now() };
        let is_new = self.known.as_ref().is_none_or(|known| self.is_newcomer(&request, known.content()));
        if !is_new {
            return None;
        }
        serde_json::to_string(&request).ok()
    }

    /// Returns whether the forest has never known the node. Any other must check for a rival and a tombstone itself.
    fn is_newcomer(&self, request: &AdmissionRequest, document: &ForestDocument) -> bool {
        let former = document.former_members().iter().map(|former| (&former.id, &former.key));
        !self.registered.contains(request.node.as_str())
            && document
                .admitted()
                .chain(former)
                .all(|(node, key)| *node != request.node && *key != request.key)
    }

    /// Returns the file that replaces `shared`, or `None` if that needs no change, is a closed forest's or has a later
    /// format. The file also admits the new nodes among the `requests`.
    ///
    /// # Errors
    /// Fails with `secrets_lost` if only other nodes can restore the document, and with `id_conflict` if another machine
    /// has this node's id or key.
    pub(super) fn apply(
        &self,
        settings: &AgentSettings,
        shared: &SignedForestDocument,
        requests: &[AdmissionRequest],
    ) -> Result<Option<SignedForestDocument>, Fault> {
        let offered = match verify_integrity(settings, shared) {
            Err(DocumentRejection::UnknownFormat) => return Ok(None),
            result => result.ok(),
        };
        if offered.as_ref().is_some_and(|offered| offered.content().open_key.is_none()) {
            return Ok(None);
        }

        let (base, fork) = match (offered, self.known.clone()) {
            (Some(offered), Some(known)) if offered.content().instance == known.content().instance => {
                match offered.content().counter >= known.content().counter {
                    true => (offered, Some(known)),
                    false => (known, Some(offered)),
                }
            }
            (Some(base), _) | (None, Some(base)) => (base, None),
            (None, None) if self.has_other_agents => return Err(lost_document_fault(settings)),
            (None, None) => (first_document(settings)?, None),
        };
        let Some(open_key) = base.content().open_key.clone() else { return Ok(None) };

        let lost = Vec::from_iter(fork.iter().flat_map(|fork| lost_members(base.content(), fork.content())));
        // Nodes never exchange one document for another with the same counter.
        let is_tied = fork.as_ref().is_some_and(|fork| {
            fork.content().counter == base.content().counter && fork.file() != base.file()
        });
        let unchanged = if base.file() == shared { None } else { Some(base.file().clone()) };
        let concerns_others = !lost.is_empty() || !self.departed.is_empty() || !requests.is_empty();
        if base.content().admits(&settings.node, &self.key) && !concerns_others && !is_tied {
            return Ok(unchanged);
        }

        let base = base.unseal(&open_key);
        let mut document = base.content().clone();
        for (node, key) in lost {
            document.admit(node, key).map_err(signing_fault)?;
        }
        for node in &self.departed {
            document.remove_member(node);
        }
        self.admit(&settings.node, &mut document)?;
        for request in requests.iter().filter(|request| request.is_undisputed(requests, Timestamp::now())) {
            // A node that is left out takes the lease itself, and then reports the reason.
            if self.is_newcomer(request, &document)
                && let Err(err @ signed_document::AdmissionError::Certificate(_)) =
                    document.admit(&request.node, &request.key)
            {
                return Err(signing_fault(err));
            }
        }

        if document == *base.content() && !is_tied {
            return Ok(unchanged);
        }
        document.counter = document.counter.saturating_add(1);
        Ok(Some(document.sign(&open_key).map_err(signing_fault)?.file().clone()))
    }

    fn admit(&self, node: &NodeId, document: &mut ForestDocument) -> Result<(), Fault> {
        let listed = document.key_of(node);
        if listed.is_some_and(|listed| *listed != self.key) && listed != self.replaced_key.as_ref() {
            return Err(Fault::new(Reason::IdConflict, format!("another machine has just joined as {node}")));
        }
        document.admit(node, &self.key).map_err(|err| match err {
            signed_document::AdmissionError::InUse(_) => {
                Fault::new(Reason::IdConflict, format!("{node} cannot join with its key, because {err}"))
                    .with_remedy(
                        "if this machine is a clone or was renamed, delete node.key in its state_dir",
                    )
            }
            err => signing_fault(err),
        })
    }
}

fn first_document(settings: &AgentSettings) -> Result<TrustedDocument, Fault> {
    let key = OperatorKey::generate().map_err(signing_fault)?;
    let root = RootCa::generate(&settings.forest, Timestamp::now()).map_err(signing_fault)?;
    let instance = signed_document::generate_instance();
    let mut document = ForestDocument::new(settings.forest.clone(), instance, key.public_key().clone(), root);
    document.open_key = Some(key.clone());
    document.membership.status = ForestLifecycleStatus::Active;
    document.spec = open_forest_spec(settings);
    // The founder's admission makes this version 1.
    document.counter = 0;
    document.sign(&key).map_err(signing_fault)
}

fn lost_document_fault(settings: &AgentSettings) -> Fault {
    let file = signed_document::document_paths(&settings.forest).file;
    Fault::new(
        Reason::SecretsLost,
        format!("{file} is missing although other nodes follow it, and this node has no copy"),
    )
    .with_remedy("start the agent on another node of the forest, which restores the file")
}

fn signing_fault(err: impl std::fmt::Display) -> Fault {
    Fault::new(
        Reason::RegistryWrite,
        format!("failed to change the signed document of the open forest: {err}"),
    )
}

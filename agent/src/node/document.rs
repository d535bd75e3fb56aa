//! The signed document that a node follows, and what it says about that node.

use std::sync::Arc;

use forest_basics::fault::Fault;
use forest_basics::id::NodeId;
use forest_core::health::AdmissionPolicy;
use forest_core::keys::NodeKey;
use forest_core::signed_document::{DocumentSummary, ForestDocument, FormerMember, TrustedDocument};

use crate::config::AgentSettings;

/// The newest signed document that this node has accepted, whether or not it lists the node. Cloning is cheap.
#[derive(Debug, Clone)]
pub struct AcceptedDocument {
    pub node: NodeId,
    pub key: NodeKey,
    /// The document. It is sealed unless it admits the node or is open.
    pub document: Arc<TrustedDocument>,
    /// Whether the copy in `state_dir` is up to date.
    pub is_cached: bool,
    /// Whether the document has an unfinished operation, although no command holds the operation lock.
    pub has_interrupted_operation: bool,
    /// Describes the file on the share, if the node ignores it.
    pub ignored_change: Option<Fault>,
}

impl AcceptedDocument {
    /// Unseals a verified `document` as far as `key` can.
    #[must_use]
    pub fn new(settings: &AgentSettings, key: NodeKey, document: TrustedDocument) -> Self {
        Self {
            node: settings.node.clone(),
            document: Arc::new(document.unseal(&key)),
            key,
            is_cached: false,
            has_interrupted_operation: false,
            ignored_change: None,
        }
    }

    #[must_use]
    pub fn content(&self) -> &ForestDocument {
        self.document.content()
    }

    /// Returns whether the node is a member with its current key.
    #[must_use]
    pub fn is_admitted(&self) -> bool {
        self.content().admits(&self.node, self.key.public_key()) && !self.content().is_sealed()
    }

    /// Returns whether the forest is hand-made, so that nodes admit themselves. Anyone can have signed such a document, so
    /// it grants no users, variables, files or options.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.content().open_key.is_some()
    }

    /// Returns the summary that counts towards a majority. A document that a restart would forget must not count.
    #[must_use]
    pub fn stored_summary(&self) -> Option<DocumentSummary> {
        if !self.is_cached || self.is_open() {
            return None;
        }
        Some(self.document.summary())
    }

    #[must_use]
    pub fn admission_policy(&self) -> AdmissionPolicy {
        if self.is_open() { AdmissionPolicy::Open } else { AdmissionPolicy::Closed }
    }

    /// Returns the record of the node's key if it has been retired or revoked.
    #[must_use]
    pub fn former_membership(&self) -> Option<&FormerMember> {
        self.content().former_members().iter().find(|former| former.key == *self.key.public_key())
    }

    /// Returns whether an operator has removed the node. In an open forest, only a tombstone removes a node.
    #[must_use]
    pub fn is_removed_by_operator(&self) -> bool {
        !self.is_open() && self.former_membership().is_some()
    }
}

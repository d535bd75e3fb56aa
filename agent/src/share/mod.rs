//! The node's access to the share: the directory that holds the registry, the signed document and the cluster record.
//!
//! ```text
//!   directory ──► ShareClient ──┬──► the registry, and this node's entry in it
//!   (a mount, a local path,       ├──► SignedDocumentStore
//!    or the built-in share)       └──► ClusterRecordStore
//! ```
//!
//! The share is not trusted, so everything that is read from it is verified first. It can also hang, so every access runs on
//! an I/O worker with a timeout. The node keeps its own copy of each file, and starts from those without the share.
//!
//! The reconciler's steps decide when any of this happens. Commands use the same code without a reconciler.

mod built_in;
pub mod cache;
pub mod client;
pub mod cluster_record;
mod directory;
pub mod document;

use std::sync::Arc;

use forest_core::cluster_record::VerifiedClusterRecord;
use forest_jetstream::client::AccountLogins;

use crate::config::AgentSettings;
use crate::node::{ObservedClusterRecord, ObservedShare, TrustedForestState};

pub use built_in::BuiltInShare;
pub use cache::RegistryCache;
pub use client::queue_lock::lock_path as queue_lock_path;
pub use client::{ShareClient, read_fault};
pub use cluster_record::ClusterRecordStore;
pub use directory::{DirectoryState, ShareDirectory};
pub use document::own_copy::{
    accepted_document, authorized_document, deliver_document, export_secrets, stored_document,
};
pub use document::{SignedDocumentStore, fetch_documents_from_peers};

/// Adds the signed document and the cluster record that a previous run has cached to `share`. Blocks.
pub fn restore_cached_state(settings: &AgentSettings, share: &mut ObservedShare) {
    if let Some(document) = stored_document(settings) {
        share.set_document(document);
    }
    if let Some(document) = &share.document
        && let Some(cached) = cache::read_cached_record(&settings.state_dir)
        && let Some(VerifiedClusterRecord { record, .. }) =
            VerifiedClusterRecord::from_own_copy(&cached, document.content())
    {
        share.set_record(ObservedClusterRecord { record, read_at: None });
    }
}

/// Returns what was last in effect, or `None` unless the node is a member of a bootstrapped forest. Blocks.
pub fn cached_forest_state(settings: &AgentSettings) -> Option<TrustedForestState> {
    let mut share = ObservedShare::default();
    restore_cached_state(settings, &mut share);
    share.trusted.map(Arc::unwrap_or_clone)
}

/// Returns the agent's logins to the accounts of the cached document, for code that does not see the observed state. Blocks.
pub fn account_logins(settings: &AgentSettings) -> Option<AccountLogins> {
    Some(cached_forest_state(settings)?.account_logins())
}

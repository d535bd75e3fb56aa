//! Decides whether the store on disk belongs to this node. Pure.

use super::{ExpectedStoreIdentity, NodeStoreIdentityMarker};
use crate::servers::engine::store::JetStreamStoreContentKind;

#[derive(Debug, Clone, Copy)]
pub(super) struct NodeStoreIdentityEvidence<'a> {
    /// The node's record of its store, from `store.json`.
    pub(super) record: Option<&'a ExpectedStoreIdentity>,
    /// The marker file inside the store, which says which node the store belongs to.
    pub(super) marker: Option<&'a NodeStoreIdentityMarker>,
    pub(super) store: JetStreamStoreContentKind,
    /// The forest id and node id of this node.
    pub(super) local_ids: (&'a str, &'a str),
    /// Whether `cluster.json` records the node as a member of the meta group.
    pub(super) was_member: bool,
    /// Whether the store's meta group lists this node.
    pub(super) listed_in_meta_group: bool,
    /// Whether `engine.data_dir` is currently on a file system other than the root file system.
    pub(super) on_separate_volume: bool,
}

/// The reason that a JetStream store is not accepted as this node's own.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StoreIdentityMismatch {
    /// The node had a store, but it is missing.
    Missing,
    /// The store's identity marker file exists, but the JetStream data is gone.
    Emptied,
    /// The store belongs to another node.
    OtherNode { node: String, forest: String },
    /// The store is an outdated copy of this node's store.
    OutdatedCopy,
    /// The store is not the one that this node had.
    Unrecognized,
}

/// The state of the two files that identify an accepted store: its marker file and `store.json`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StoreIdentityFiles {
    /// Both exist and name the same store.
    InSync,
    /// At least one of them still has to be written.
    Pending,
}

/// Returns `Ok` if the store belongs to this node or may be adopted.
pub(super) fn verify_store(
    evidence: &NodeStoreIdentityEvidence<'_>,
) -> Result<StoreIdentityFiles, StoreIdentityMismatch> {
    let previous = evidence.record.filter(|record| record.starts > 0);
    let foreign = evidence
        .marker
        .filter(|marker| (marker.forest_id.as_str(), marker.node_id.as_str()) != evidence.local_ids);
    let own_marker = if foreign.is_none() { evidence.marker } else { None };
    let ids_match = previous.zip(own_marker).is_some_and(|(record, marker)| record.id == marker.id);
    let files = if ids_match { StoreIdentityFiles::InSync } else { StoreIdentityFiles::Pending };

    // A server that runs on an emptied store creates directories for new streams and consumers, but not for the meta group.
    let has_only_leftovers = evidence.was_member && evidence.store == JetStreamStoreContentKind::Standalone;
    if evidence.store == JetStreamStoreContentKind::Empty || has_only_leftovers {
        // A member's store is never empty.
        let is_own_store = ids_match || (previous.is_none() && own_marker.is_some());
        if evidence.was_member && is_own_store {
            return Err(StoreIdentityMismatch::Emptied);
        }

        let had_store = evidence.was_member || previous.is_some();
        if had_store && !ids_match {
            return Err(StoreIdentityMismatch::Missing);
        }
        return Ok(files);
    }

    if let Some(marker) = foreign {
        return Err(StoreIdentityMismatch::OtherNode {
            node: marker.node_id.clone(),
            forest: marker.forest_id.clone(),
        });
    }

    let volume_changed =
        previous.is_some_and(|record| record.volume.is_some() != evidence.on_separate_volume);
    match (previous, own_marker) {
        (Some(record), Some(marker)) if ids_match && marker.starts < record.starts && volume_changed => {
            Err(StoreIdentityMismatch::OutdatedCopy)
        }
        (Some(_), Some(_)) if !ids_match => Err(StoreIdentityMismatch::Unrecognized),
        (Some(_), None) if volume_changed => Err(StoreIdentityMismatch::Unrecognized),
        // The marker file was lost, so only the peer list of the meta group identifies the store.
        (_, None) if !evidence.listed_in_meta_group => Err(StoreIdentityMismatch::Unrecognized),
        _ => Ok(files),
    }
}

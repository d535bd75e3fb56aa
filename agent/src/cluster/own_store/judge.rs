//! Decides whether the store on disk belongs to this node. Pure.

use super::{Mark, Twin};
use crate::engine::store::Store;

#[derive(Debug, Clone, Copy)]
pub(super) struct Found<'a> {
    /// The node's record of its store, from `store.json`.
    pub(super) twin: Option<&'a Twin>,
    /// The marker inside the store.
    pub(super) mark: Option<&'a Mark>,
    pub(super) store: Store,
    /// The forest id and node id of this node.
    pub(super) me: (&'a str, &'a str),
    /// Whether `cluster.json` records the node as a member of the meta group.
    pub(super) was_member: bool,
    /// Whether the store's meta group lists this node.
    pub(super) counted: bool,
    /// Whether `engine.data_dir` is currently on a file system other than the root file system.
    pub(super) apart: bool,
}

/// The reason that a store is rejected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Wrong {
    /// The node had a store, but it is missing.
    Gone,
    /// The marker is there, but the JetStream data is gone.
    Emptied,
    /// The store belongs to another node.
    Of { node: String, forest: String },
    /// The store is an outdated copy of this node's store.
    Older,
    /// The store is not the one that this node had.
    Stranger,
}

/// Returns `Ok` if the store belongs to this node or may be adopted. `Ok(false)` means that the marker or `store.json`
/// still has to be written.
pub(super) fn judge(found: &Found<'_>) -> Result<bool, Wrong> {
    let had = found.twin.filter(|twin| twin.starts > 0);
    let foreign = found.mark.filter(|mark| (mark.forest_id.as_str(), mark.node_id.as_str()) != found.me);
    let mine = found.mark.filter(|_| foreign.is_none());
    let same = had.zip(mine).is_some_and(|(twin, mark)| twin.id == mark.id);
    if found.store == Store::Empty {
        return match had {
            // A member's store is never empty, but that of a standalone NimsForest may be.
            _ if found.was_member && (same || (had.is_none() && mine.is_some())) => Err(Wrong::Emptied),
            None if found.was_member => Err(Wrong::Gone),
            Some(_) if !same => Err(Wrong::Gone),
            _ => Ok(same),
        };
    }
    if let Some(mark) = foreign {
        return Err(Wrong::Of { node: mark.node_id.clone(), forest: mark.forest_id.clone() });
    }
    let elsewhere = had.is_some_and(|twin| twin.volume.is_some() != found.apart);
    match (had, mine) {
        (Some(twin), Some(mark)) if same && mark.starts < twin.starts && elsewhere => Err(Wrong::Older),
        (Some(_), Some(_)) if !same => Err(Wrong::Stranger),
        (Some(_), None) if elsewhere => Err(Wrong::Stranger),
        // The marker file was lost, so only the peer list of the meta group identifies the store.
        (_, None) if !found.counted => Err(Wrong::Stranger),
        _ => Ok(same),
    }
}

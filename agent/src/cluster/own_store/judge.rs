//! Is the store that was found the node's own? Pure.

use super::{Mark, Twin};
use crate::engine::store::Store;

#[derive(Debug, Clone, Copy)]
pub(super) struct Found<'a> {
    /// What the node remembers.
    pub(super) twin: Option<&'a Twin>,
    /// What the store says.
    pub(super) mark: Option<&'a Mark>,
    pub(super) store: Store,
    /// This forest and this node.
    pub(super) me: (&'a str, &'a str),
    /// Whether `cluster.json` records the node as a member of the meta group.
    pub(super) was_member: bool,
    /// Does the group in the store count this node?
    pub(super) counted: bool,
    /// Does engine.data_dir lie on a file system of its own now?
    pub(super) apart: bool,
}

/// Why a store is not the node's own.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Wrong {
    /// There is none, and there was one.
    Gone,
    /// Its place is there, and nothing in it.
    Emptied,
    /// It is another node's.
    Of { node: String, forest: String },
    /// It is a copy that was left behind.
    Older,
    /// It is not the one that the node had.
    Stranger,
}

/// `Ok`: it is, or may become so; `false`: something of mark and twin is missing.
pub(super) fn judge(found: &Found<'_>) -> Result<bool, Wrong> {
    let had = found.twin.filter(|twin| twin.starts > 0);
    let foreign = found.mark.filter(|mark| (mark.forest_id.as_str(), mark.node_id.as_str()) != found.me);
    let mine = found.mark.filter(|_| foreign.is_none());
    let same = had.zip(mine).is_some_and(|(twin, mark)| twin.id == mark.id);
    if found.store == Store::Empty {
        return match had {
            // A member's is never empty; that of a lone NimsForest may be.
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

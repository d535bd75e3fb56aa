//! Plans the next action of a store import from its journal and the observed state. Pure.
//!
//! The store is moved only when every snapshot is complete and durable. Its new path is chosen beforehand, so a store
//! at that path is known to be the moved one. A stream in the forest is never touched if this import did not request
//! it, or if it has messages that the snapshot does not account for.
//!
//! Measured on 2.15.1: an interrupted restore leaves a name without a stream, which must be deleted before the next
//! restore. It may also leave the messages that had already arrived.

use std::collections::{BTreeMap, BTreeSet};

use crate::cluster::take_over::journal::{Carried, Extent, Journal, Progress, Stage};
use crate::engine::store::Store;

/// The observed state of a stream in the forest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Found {
    /// The name exists but no server has the stream, because a restore is in progress or was interrupted.
    Half,
    There {
        extent: Extent,
        /// Names of the stream's durable consumers.
        consumers: BTreeSet<String>,
    },
}

#[derive(Debug, Clone, Copy)]
pub struct World<'a> {
    /// The import journal, if there is one.
    pub journal: Option<&'a Journal>,
    /// The kind of store in the engine's data directory.
    pub store: Store,
    /// Whether the path that the store is moved to exists.
    pub aside_stands: bool,
    /// The forest's streams, or `None` if they have not been queried yet.
    pub streams: Option<&'a BTreeMap<String, Found>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Next {
    /// There is no standalone store and no import has been started.
    Nothing,
    /// The import has already finished.
    Already,
    /// Take all snapshots, then move the store aside.
    Read,
    /// Record that the store has been moved.
    Moved,
    Ask,
    Restore(String),
    /// Delete this partially restored stream and restore it again, unless its restore completes by itself.
    Replace(String),
    /// Record that this stream has been restored.
    Accept(String),
    /// Delete this stream because its consumer positions are wrong, unless it has been written to.
    Undo(String),
    /// All streams are restored except these, whose names are taken by other streams. Each comes with that stream's
    /// last sequence number.
    Conflict(Vec<(String, u64)>),
    /// Finish the import, because all streams are restored.
    Finish,
    /// The store is neither in its original place nor at its new path.
    Gone,
    /// A new standalone store has been created during the import.
    Another,
}

pub fn next(world: &World<'_>) -> Next {
    let standalone = world.store == Store::Standalone;
    let Some(journal) = world.journal else {
        return if standalone { Next::Read } else { Next::Nothing };
    };
    match journal.stage {
        Stage::Done if standalone => Next::Read,
        Stage::Done => Next::Already,
        Stage::Moving if world.aside_stands => Next::Moved,
        Stage::Reading | Stage::Moving if standalone => Next::Read,
        Stage::Reading | Stage::Moving => Next::Gone,
        Stage::Restoring if standalone => Next::Another,
        Stage::Restoring => restoring(journal, world.streams),
    }
}

fn restoring(journal: &Journal, streams: Option<&BTreeMap<String, Found>>) -> Next {
    let mut open = journal.streams.iter().filter(|stream| stream.progress != Progress::Restored).peekable();
    if open.peek().is_none() {
        return Next::Finish;
    }
    let Some(streams) = streams else { return Next::Ask };
    let mut conflicts = Vec::new();
    for stream in open {
        let name = stream.name.clone();
        match (stream.progress, streams.get(&name)) {
            (_, None) => return Next::Restore(name),
            (Progress::Begun, Some(found)) if is_whole(stream, found) => return Next::Accept(name),
            (Progress::Begun | Progress::Undoing, Some(found)) if last_seq(found) == 0 => {
                return Next::Replace(name);
            }
            (Progress::Begun, Some(Found::There { extent, .. })) if extent.begins(&stream.extent) => {
                return Next::Replace(name);
            }
            (Progress::Undoing, Some(_)) => return Next::Undo(name),
            (_, Some(found)) => conflicts.push((name, last_seq(found))),
        }
    }
    Next::Conflict(conflicts)
}

fn is_whole(stream: &Carried, found: &Found) -> bool {
    let Found::There { extent, consumers } = found else { return false };
    // A stream that had no messages can be identified only by its consumers.
    let has_all = || stream.consumers.iter().all(|position| consumers.contains(&position.name));
    extent.continues(&stream.extent) && (stream.extent.messages > 0 || has_all())
}

fn last_seq(found: &Found) -> u64 {
    match found {
        Found::Half => 0,
        Found::There { extent, .. } => extent.last_seq,
    }
}

#[cfg(test)]
mod tests;

//! Plans the next action of a store import from its journal and the observed state. Pure.
//!
//! The store is moved only when every snapshot is complete and durable. Its new path is chosen beforehand, so a store
//! at that path is known to be the moved one. A stream in the forest is never touched if this import did not request
//! it, or if it has messages that the snapshot does not account for.
//!
//! Measured on 2.15.1: an interrupted restore leaves a name without a stream, which must be deleted before the next
//! restore. It may also leave the messages that had already arrived.

use std::collections::{BTreeMap, BTreeSet};

use crate::backup::data::restore::adjustments::origin_names;
use crate::engine::store::JetStreamStoreContentKind;
use crate::store_import::journal::{
    MessageRange, StoreImportJournal, StoreImportStage, StreamBeingImported, StreamRestoreStage,
};

/// The observed state of a stream in the forest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ObservedStream {
    /// The name exists but no server has the stream, because a restore is in progress or was interrupted.
    NameOnly,
    Present {
        range: MessageRange,
        /// Names of the stream's durable consumers.
        consumers: BTreeSet<String>,
    },
}

#[derive(Debug, Clone, Copy)]
pub struct StoreImportInputs<'a> {
    /// The journal that records the store import's progress, if there is one.
    pub journal: Option<&'a StoreImportJournal>,
    /// The kind of store in the engine's data directory.
    pub store: JetStreamStoreContentKind,
    /// Whether the path that the standalone store is moved to during its import exists.
    pub old_store_path_exists: bool,
    /// The forest's streams, or `None` if they have not been queried yet.
    pub streams: Option<&'a BTreeMap<String, ObservedStream>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StoreImportAction {
    /// There is no standalone store and no import has been started.
    Nothing,
    /// The store import has already finished.
    AlreadyDone,
    /// Snapshot all streams of the standalone store, then move the store aside.
    TakeSnapshots,
    /// Record in the import journal that the standalone store has been moved aside.
    RecordMoved,
    QueryStreams,
    Restore(String),
    /// Delete this partially restored stream and restore it again, unless its restore completes by itself.
    Replace(String),
    /// Record in the import journal that this stream has been restored.
    RecordRestored(String),
    /// Delete this restored stream because its consumer positions are wrong, unless it has been written to.
    RollBack(String),
    /// All streams are restored except these, whose names are taken by other streams, and those that read from them.
    /// Each comes with the other stream's last sequence number.
    Conflict(Vec<(String, u64)>),
    /// All streams are restored except these. They read, directly or indirectly, from a stream that was left behind,
    /// and the forest has another stream with its name.
    OriginConflict(Vec<String>),
    /// Finish the store import, because all streams are restored.
    Finish,
    /// The standalone store being imported is neither in its original place nor at its new path.
    StoreMissing,
    /// A new standalone store has been created during the import.
    UnexpectedStore,
}

pub fn next_import_action(inputs: &StoreImportInputs<'_>) -> StoreImportAction {
    let standalone = inputs.store == JetStreamStoreContentKind::Standalone;
    let Some(journal) = inputs.journal else {
        return if standalone { StoreImportAction::TakeSnapshots } else { StoreImportAction::Nothing };
    };
    match journal.stage {
        StoreImportStage::Done if standalone => StoreImportAction::TakeSnapshots,
        StoreImportStage::Done => StoreImportAction::AlreadyDone,
        StoreImportStage::Moving if inputs.old_store_path_exists => StoreImportAction::RecordMoved,
        StoreImportStage::Reading | StoreImportStage::Moving if standalone => {
            StoreImportAction::TakeSnapshots
        }
        StoreImportStage::Reading | StoreImportStage::Moving => StoreImportAction::StoreMissing,
        StoreImportStage::Restoring if standalone => StoreImportAction::UnexpectedStore,
        StoreImportStage::Restoring => plan_restore(journal, inputs.streams),
    }
}

fn plan_restore(
    journal: &StoreImportJournal,
    streams: Option<&BTreeMap<String, ObservedStream>>,
) -> StoreImportAction {
    let mut pending =
        journal.streams.iter().filter(|stream| stream.progress != StreamRestoreStage::Restored).peekable();
    if pending.peek().is_none() {
        return StoreImportAction::Finish;
    }
    let Some(streams) = streams else { return StoreImportAction::QueryStreams };
    let mut conflicts = Vec::new();
    let mut dependants = Vec::new();
    let left_behind = journal.left_behind.iter().map(String::as_str);
    let mut blocked: BTreeSet<&str> = left_behind.filter(|name| streams.contains_key(*name)).collect();
    for stream in pending {
        let name = stream.name.clone();
        match (stream.progress, streams.get(&name)) {
            // The stream would read the forest's stream of that name, at a position that belongs to the old one.
            (_, None) if origin_names(&stream.config).any(|origin| blocked.contains(origin)) => {
                dependants.push(name);
            }
            (_, None) => return StoreImportAction::Restore(name),
            (StreamRestoreStage::Started, Some(observed)) if is_fully_restored(stream, observed) => {
                return StoreImportAction::RecordRestored(name);
            }
            (StreamRestoreStage::Started | StreamRestoreStage::RollingBack, Some(observed))
                if last_seq(observed) == 0 =>
            {
                return StoreImportAction::Replace(name);
            }
            (StreamRestoreStage::Started, Some(ObservedStream::Present { range, .. }))
                if range.is_prefix_of(&stream.range) =>
            {
                return StoreImportAction::Replace(name);
            }
            (StreamRestoreStage::RollingBack, Some(_)) => return StoreImportAction::RollBack(name),
            (_, Some(observed)) => conflicts.push((name, last_seq(observed))),
        }
        blocked.insert(&stream.name);
    }
    if conflicts.is_empty() {
        StoreImportAction::OriginConflict(dependants)
    } else {
        StoreImportAction::Conflict(conflicts)
    }
}

fn is_fully_restored(stream: &StreamBeingImported, observed: &ObservedStream) -> bool {
    let ObservedStream::Present { range, consumers } = observed else { return false };
    // A stream that had no messages can be identified only by its consumers.
    let has_all_consumers = || stream.consumers.iter().all(|position| consumers.contains(&position.name));
    range.is_continuation_of(&stream.range) && (stream.range.messages > 0 || has_all_consumers())
}

fn last_seq(observed: &ObservedStream) -> u64 {
    match observed {
        ObservedStream::NameOnly => 0,
        ObservedStream::Present { range, .. } => range.last_seq,
    }
}

#[cfg(test)]
mod tests;

//! The metadata with which a stream records its own restore. It needs no journal, so any node can resume a restore.

use forest_core::nats::monitor::StreamConfig;
use forest_core::streams::RESTORING_KEY;

/// Metadata key of a restored stream until all other streams are restored too. Its value is the snapshot's fingerprint.
pub(crate) const RESTORED_FROM_KEY: &str = "forest.restored_from";

/// Returns whether the stream with `config` belongs to a restore that is running or was interrupted.
pub(crate) fn is_being_restored(config: &StreamConfig) -> bool {
    restore_id(config).is_some()
}

/// Returns the id of the unfinished restore that created the stream with `config`.
pub(crate) fn restore_id(config: &StreamConfig) -> Option<&str> {
    config.metadata.get(RESTORING_KEY)
}

/// Returns the fingerprint of the snapshot from which the stream with `config` was restored.
pub(crate) fn restored_from(config: &StreamConfig) -> Option<&str> {
    config.metadata.get(RESTORED_FROM_KEY)
}

/// Returns the subject that a stream has instead of its own during the restore `restore_id`.
pub(crate) fn restore_subject(restore_id: &str) -> String {
    format!("_FOREST_RESTORING.{restore_id}")
}

/// Marks a stream as unfinished, and takes away its subjects. It then acknowledges no message that deleting it would
/// lose.
pub(crate) fn mark_unfinished(config: &mut StreamConfig, restore_id: &str) {
    config.metadata.set(RESTORING_KEY, Some(restore_id.to_owned()));
    // A stream that has neither subjects nor origins would listen on its own name.
    if config.mirror.is_none() {
        config.subjects = vec![restore_subject(restore_id)];
        // The server would refuse a destination that matches the temporary subject.
        config.republish = None;
    }
}

pub(crate) fn mark_restored(config: &mut StreamConfig, fingerprint: &str) {
    config.metadata.set(RESTORED_FROM_KEY, Some(fingerprint.to_owned()));
}

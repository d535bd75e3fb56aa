//! The metadata with which a stream records its own restore. It needs no journal, so any node can resume a restore.

use forest_core::streams::RESTORING_KEY;
use serde_json::{Value, json};

/// Metadata key of a restored stream until all other streams are restored too. Its value is the snapshot's fingerprint.
pub const RESTORED_FROM_KEY: &str = "forest.restored_from";

/// Returns whether the stream with `config` belongs to a restore that is running or was interrupted.
pub fn is_being_restored(config: &Value) -> bool {
    restore_id(config).is_some()
}

/// Returns the id of the unfinished restore that created the stream with `config`.
pub fn restore_id(config: &Value) -> Option<&str> {
    config["metadata"][RESTORING_KEY].as_str()
}

/// Returns the fingerprint of the snapshot from which the stream with `config` was restored.
pub fn restored_from(config: &Value) -> Option<&str> {
    config["metadata"][RESTORED_FROM_KEY].as_str()
}

/// Returns the subject that a stream has instead of its own during the restore `restore_id`.
pub fn restore_subject(restore_id: &str) -> String {
    format!("_FOREST_RESTORING.{restore_id}")
}

/// Marks a stream as unfinished, and takes away its subjects. It then acknowledges no message that deleting it would
/// lose.
pub fn mark_unfinished(config: &mut Value, restore_id: &str) {
    config["metadata"][RESTORING_KEY] = json!(restore_id);
    if config["subjects"].is_array() {
        config["subjects"] = json!([restore_subject(restore_id)]);
        // The server would refuse a destination that matches the temporary subject.
        config["republish"] = Value::Null;
    }
}

pub fn mark_restored(config: &mut Value, fingerprint: &str) {
    config["metadata"][RESTORED_FROM_KEY] = json!(fingerprint);
}

//! File revisions, which identify the newer of two copies. Every update increments the revision, because the clocks
//! of different machines are not comparable.
//!
//! The key `revision` has the form `<lineage>.<count>`. The first part identifies the lineage, and differs for a
//! file that was recreated from scratch. A program that drops unknown keys drops this one too, which reveals the
//! loss.

use forest_basics::binary::Sha256;
use serde_json::{Map, Value};

/// The key of the revision in a file's root object.
pub(crate) const REVISION_KEY: &str = "revision";

/// A shared file's revision: a lineage id, fixed at creation, and an update count.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RegistryRevision {
    lineage: String,
    count: u64,
}

impl RegistryRevision {
    /// Parses the revision of a shared file, if it has a valid one.
    pub(crate) fn from_json(root: &Map<String, Value>) -> Option<Self> {
        let (lineage, count) = root.get(REVISION_KEY)?.as_str()?.rsplit_once('.')?;
        Some(Self { lineage: lineage.to_owned(), count: count.parse().ok()? })
    }

    /// Returns whether this revision belongs to the same file history (lineage) as `other` and is older.
    pub(crate) fn is_before(&self, other: &Self) -> bool {
        self.lineage == other.lineage && self.count < other.count
    }
}

/// Increments the revision of the shared file `next`, which replaces `previous`. A file restored from a newer
/// copy keeps that copy's revision.
pub(crate) fn increment_revision(next: &mut Map<String, Value>, previous: &Map<String, Value>) {
    let current = RegistryRevision::from_json(previous);
    if RegistryRevision::from_json(next) != current {
        return;
    }
    let revision = current.map_or_else(
        || RegistryRevision { lineage: new_lineage(next), count: 1 },
        |current| RegistryRevision { count: current.count.saturating_add(1), ..current },
    );
    next.insert(REVISION_KEY.to_owned(), format!("{}.{}", revision.lineage, revision.count).into());
}

/// Derives the id of a shared file's history (lineage) from its initial content, which is unique because it
/// contains times, addresses and instance ids.
fn new_lineage(root: &Map<String, Value>) -> String {
    Sha256::digest(serde_json::to_vec(root).unwrap_or_default()).hex_prefix(4)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn map(value: &Value) -> Map<String, Value> {
        value.as_object().unwrap().clone()
    }

    #[test]
    fn registry_update_increments_the_revision_unless_restored_from_a_newer_copy() {
        let first = map(&json!({"a": 1}));
        let mut next = map(&json!({"a": 2}));
        increment_revision(&mut next, &first);
        let one = RegistryRevision::from_json(&next).unwrap();
        assert_eq!(one.count, 1);
        let mut after = next.clone();
        increment_revision(&mut after, &next);
        let two = RegistryRevision::from_json(&after).unwrap();
        assert!(one.is_before(&two) && !two.is_before(&one) && !two.is_before(&two));
        let mut copy = after.clone();
        increment_revision(&mut copy, &first);
        assert_eq!(copy, after);
        let other = RegistryRevision { lineage: "other".to_owned(), count: 9 };
        assert!(
            !one.is_before(&other) && !other.is_before(&two),
            "revisions of different lineages are not ordered"
        );
    }
}

//! Document revisions, which identify the newer of two copies. Every update increments the revision, because the clocks
//! of different machines are not comparable. The module is pure.
//!
//! The key `revision` has the form `<lineage>.<count>`. The first part identifies the lineage, and differs for a document
//! that was recreated from scratch. A program that drops unknown keys drops this one too, which reveals the loss.

use serde_json::{Map, Value};

use crate::program::Sha256;

/// The key of the revision in a document's root object.
pub(crate) const KEY: &str = "revision";

/// A document's lineage and update count.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Revision {
    line: String,
    count: u64,
}

impl Revision {
    /// Parses the revision of a document, if it has a valid one.
    pub(crate) fn of(text: &Map<String, Value>) -> Option<Self> {
        let (line, count) = text.get(KEY)?.as_str()?.rsplit_once('.')?;
        Some(Self { line: line.to_owned(), count: count.parse().ok()? })
    }

    /// Returns whether this revision has the same lineage as `other` and is older.
    pub(crate) fn is_before(&self, other: &Self) -> bool {
        self.line == other.line && self.count < other.count
    }
}

/// Increments the revision of `next`, which replaces `previous`. A document restored from a newer copy keeps that copy's
/// revision.
pub(crate) fn count_on(next: &mut Map<String, Value>, before: &Map<String, Value>) {
    let known = Revision::of(before);
    if Revision::of(next) != known {
        return;
    }
    let revision = known.map_or_else(
        || Revision { line: line(next), count: 1 },
        |known| Revision { count: known.count.saturating_add(1), ..known },
    );
    next.insert(KEY.to_owned(), format!("{}.{}", revision.line, revision.count).into());
}

/// Derives a lineage id from the initial content, which is unique because it contains times, addresses and instance
/// ids.
fn line(text: &Map<String, Value>) -> String {
    Sha256::of(serde_json::to_vec(text).unwrap_or_default()).prefix(4)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn map(value: &Value) -> Map<String, Value> {
        value.as_object().unwrap().clone()
    }

    #[test]
    fn update_increments_the_revision_unless_restored_from_a_newer_copy() {
        let (first, mut next) = (map(&json!({"a": 1})), map(&json!({"a": 2})));
        count_on(&mut next, &first);
        let one = Revision::of(&next).unwrap();
        assert_eq!(one.count, 1);
        let mut after = next.clone();
        count_on(&mut after, &next);
        let two = Revision::of(&after).unwrap();
        assert!(one.is_before(&two) && !two.is_before(&one) && !two.is_before(&two));
        let mut copy = after.clone();
        count_on(&mut copy, &first);
        assert_eq!(copy, after);
        let other = Revision { line: "other".to_owned(), count: 9 };
        assert!(!one.is_before(&other) && !other.is_before(&two), "revisions of different lineages are not ordered");
    }
}

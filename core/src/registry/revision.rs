//! Which of two texts of one document is the newer one: every update counts on from the text that it replaces. The
//! clocks of many machines cannot tell. Pure.
//!
//! The key `revision` is `<line>.<count>`. The line tells one document from another that began anew in its place. A program
//! that drops unknown keys drops this one too, which reveals the loss.

use serde_json::{Map, Value};

use crate::program::Sha256;

/// The key, in the root of a document.
pub(crate) const KEY: &str = "revision";

/// How far a document is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Revision {
    line: String,
    count: u64,
}

impl Revision {
    /// What a document says of itself.
    pub(crate) fn of(text: &Map<String, Value>) -> Option<Self> {
        let (line, count) = text.get(KEY)?.as_str()?.rsplit_once('.')?;
        Some(Self { line: line.to_owned(), count: count.parse().ok()? })
    }

    /// Is it of the same line, and older?
    pub(crate) fn is_before(&self, other: &Self) -> bool {
        self.line == other.line && self.count < other.count
    }
}

/// Counts on: `next` takes the place of `before`. One that was put back from a newer copy keeps its own.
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

/// What a document begins with tells it from every other: times, addresses and instances are in it.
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
    fn every_text_counts_on_and_a_newer_copy_keeps_its_count() {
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
        assert!(!one.is_before(&other) && !other.is_before(&two), "of another line nothing is known");
    }
}

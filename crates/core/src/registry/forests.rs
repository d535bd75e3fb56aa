//! Pure functions that change the records in `forests`, which the CLI owns. Unknown keys in a record are preserved.

use forest_basics::id::ForestId;
use jiff::Timestamp;
use serde_json::{Map, Value};

use super::model::{Registry, ensure_object};

impl Registry {
    /// Returns the unvalidated names of all forests that have a record in the registry, in file order, and then of those
    /// that have only node entries, as hand-made forests do.
    #[must_use]
    pub fn forest_names(&self) -> Vec<String> {
        let section = |key: &str| self.root().get(key).and_then(Value::as_object);
        let records = section("forests");
        let without_record = section("nodes").into_iter().flatten().filter(|(name, entries)| {
            entries.get(0).is_some() && records.is_none_or(|records| !records.contains_key(*name))
        });
        records.into_iter().flatten().chain(without_record).map(|(name, _)| name.clone()).collect()
    }
}

/// Applies `edit` to the forest's record in the registry, first creating a record with only an `id` if there is none.
/// Returns `None` if nothing changes.
#[must_use]
pub fn edit_forest(
    registry: &Registry,
    forest: &ForestId,
    now: Timestamp,
    edit: impl FnOnce(&mut Map<String, Value>),
) -> Option<Registry> {
    let mut next = registry.clone();
    edit(next.forest_mut(forest));
    touch_if_changed(registry, next, now)
}

/// Returns the registry without the forest's record and node entries, or `None` if it has neither.
#[must_use]
pub fn remove_forest(registry: &Registry, forest: &ForestId, now: Timestamp) -> Option<Registry> {
    let mut next = registry.clone();
    for key in ["forests", "nodes"] {
        ensure_object(next.root_mut(), key).shift_remove(forest.as_str());
    }
    touch_if_changed(registry, next, now)
}

pub(super) fn touch_if_changed(before: &Registry, mut after: Registry, now: Timestamp) -> Option<Registry> {
    if after == *before {
        return None;
    }
    after.touch(now);
    Some(after)
}

#[cfg(test)]
mod tests {
    use forest_shared_file::content::SharedFile as _;

    use super::*;

    const NOW: Timestamp = Timestamp::UNIX_EPOCH;

    fn parse(text: &str) -> Registry {
        Registry::parse(text.as_bytes()).unwrap()
    }

    #[test]
    fn editing_an_unknown_forest_adds_it_to_the_registry_and_preserves_other_data() {
        let grove = "grove".parse().unwrap();
        let original = parse(r#"{"x":1.10,"forests":{"elm":{"a":1}}}"#);
        let set = |record: &mut Map<String, Value>| {
            record.insert("size".to_owned(), "small".into());
        };
        let edited = edit_forest(&original, &grove, NOW, set).unwrap();
        assert_eq!(edited.forest_names(), ["elm", "grove"]);
        assert_eq!(edited.forest(&grove).unwrap()["id"], "grove");
        assert!(edited.render().contains("1.10"));
        assert_eq!(edit_forest(&edited, &grove, NOW, set), None);
    }

    #[test]
    fn removing_a_forest_from_the_registry_drops_its_nodes_and_keeps_other_forests() {
        let grove = "grove".parse().unwrap();
        let elm = "elm".parse().unwrap();
        let text = r#"{"forests":{"grove":{}},"nodes":{"grove":[{"id":"a"}],"elm":[{"id":"b"}]}}"#;
        let remaining = remove_forest(&parse(text), &grove, NOW).unwrap();
        assert_eq!((remaining.forest(&grove), remaining.entries(&grove)), (None, vec![]));
        assert_eq!(remaining.entries(&elm).len(), 1);
        assert_eq!(remove_forest(&remaining, &grove, NOW), None);
        assert_eq!(remove_forest(&parse(r#"{"forests":{},"nodes":{}}"#), &grove, NOW), None);
    }
}

//! Orders streams by what they mirror or source. The module is pure.

use std::collections::{BTreeMap, BTreeSet};

use crate::snapshot::StreamBackupRecord;

/// Sorts the streams so that each follows its origins, because a stream that finds no origin retries only after ten
/// seconds or more. Streams that source from each other are taken by name. Those at the same distance from their furthest
/// origin are adjacent, so that they can be handled together.
pub(crate) fn order_origins_first(
    streams: &BTreeMap<String, StreamBackupRecord>,
) -> Vec<(&str, &StreamBackupRecord)> {
    let mut visited = BTreeSet::new();
    let mut ordered = Vec::new();
    let mut distances: BTreeMap<&str, usize> = BTreeMap::new();

    // The flag records whether the stream's origins have already been put on the stack.
    let mut stack: Vec<(&str, bool)> = streams.keys().rev().map(|name| (name.as_str(), false)).collect();
    while let Some((name, is_expanded)) = stack.pop() {
        let Some(stream) = streams.get(name) else { continue };
        if is_expanded {
            let furthest =
                stream.local_origins().filter_map(|origin| distances.get(origin.as_str()).copied()).max();
            distances.insert(name, furthest.map_or(0, |distance| distance + 1));
            ordered.push((name, stream));
        } else if visited.insert(name) {
            stack.push((name, true));
            let origins = stream.local_origins().filter_map(|origin| streams.get_key_value(&origin));
            stack.extend(origins.map(|(origin, _)| (origin.as_str(), false)));
        }
    }

    ordered.sort_by_key(|(name, _)| distances[name]);
    ordered
}

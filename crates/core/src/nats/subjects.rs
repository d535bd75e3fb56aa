//! Compares NATS subjects.

use std::collections::{BTreeMap, HashMap};

/// Returns whether some subject matches both `one` and `other`, each of which may have wildcards.
#[must_use]
pub fn subjects_overlap(one: &str, other: &str) -> bool {
    let mut one = one.split('.');
    let mut other = other.split('.');
    loop {
        match (one.next(), other.next()) {
            (None, None) | (Some(">"), Some(_)) | (Some(_), Some(">")) => return true,
            (Some(left), Some(right)) if left == right || left == "*" || right == "*" => {}
            _ => return false,
        }
    }
}

/// Returns the indexes of the first of `subjects` that overlaps with one of an earlier group, and of that earlier one. Each
/// subject follows the number of its group, and these numbers ascend.
///
/// A spec can have thousands of subjects, but they have their wildcards in only a few arrangements. Given two arrangements,
/// subjects overlap if they agree wherever both have a literal token, which a hash table finds without trying all pairs.
#[must_use]
pub fn find_overlap(subjects: &[(usize, &str)]) -> Option<(usize, usize)> {
    const LITERAL: &str = "x";

    let mut by_shape = BTreeMap::<String, Vec<usize>>::new();
    for (index, (_, subject)) in subjects.iter().enumerate() {
        let tokens = subject.split('.').map(|token| if matches!(token, "*" | ">") { token } else { LITERAL });
        by_shape.entry(Vec::from_iter(tokens).join(".")).or_default().push(index);
    }

    let mut first: Option<(usize, usize)> = None;
    for (shape, indexes) in &by_shape {
        for (other_shape, others) in by_shape.iter().filter(|(other, _)| subjects_overlap(shape, other)) {
            let shared_literals = |index: usize| -> Vec<&str> {
                let kinds = shape.split('.').zip(other_shape.split('.'));
                let tokens = subjects[index].1.split('.').zip(kinds);
                tokens.filter(|(_, kinds)| *kinds == (LITERAL, LITERAL)).map(|(token, _)| token).collect()
            };

            // In reverse, so that the lowest index stays.
            let earliest: HashMap<_, _> =
                others.iter().rev().map(|&other| (shared_literals(other), other)).collect();
            let found = indexes.iter().find_map(|&index| {
                let other = *earliest.get(&shared_literals(index))?;
                (subjects[other].0 < subjects[index].0).then_some((index, other))
            });
            first = first.into_iter().chain(found).min();
        }
    }
    first
}

/// Returns whether every subject that matches `inner` also matches `outer`.
#[must_use]
pub fn subject_covers(outer: &str, inner: &str) -> bool {
    let mut outer = outer.split('.');
    let mut inner = inner.split('.');
    loop {
        match (outer.next(), inner.next()) {
            (None, None) | (Some(">"), Some(_)) => return true,
            (Some(left), Some(right)) if left == right || left == "*" && right != ">" => {}
            _ => return false,
        }
    }
}

/// Returns whether each of the `inner` subjects is [covered](subject_covers) by one of the `outer` ones.
#[must_use]
pub fn all_covered(inner: &[&str], outer: &[&str]) -> bool {
    inner.iter().all(|inner| outer.iter().any(|outer| subject_covers(outer, inner)))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn search_for_an_overlap_agrees_with_a_comparison_of_all_pairs(
            subjects in prop::collection::vec(r"([abcx*]\.){0,3}[abcx*>]", 0..8),
            group_size in 1..4_usize,
        ) {
            let groups = (0..).map(|index| index / group_size);
            let subjects = Vec::from_iter(groups.zip(subjects.iter().map(String::as_str)));
            let mut pairs = (0..subjects.len()).flat_map(|later| (0..later).map(move |earlier| (later, earlier)));
            let expected = pairs.find(|&(later, earlier)| {
                let [(group, subject), (other_group, other)] = [subjects[later], subjects[earlier]];
                group != other_group && subjects_overlap(subject, other)
            });
            prop_assert_eq!(find_overlap(&subjects), expected);
        }
    }

    #[test]
    fn overlap_is_found_among_60_000_subjects() {
        let subjects = Vec::from_iter((0..30_000).flat_map(|n| [format!("a{n}.new"), format!("*.b{n}")]));
        let subjects = Vec::from_iter(subjects.iter().map(String::as_str).chain(["*.new"]).enumerate());
        assert_eq!(find_overlap(&subjects), Some((60_000, 0)));
    }

    #[test]
    fn wildcards_overlap_in_either_direction_and_need_at_least_one_token() {
        for (one, other, expected) in [
            ("a.b", "a.b", true),
            ("a.*", "*.b", true),
            ("a.>", "*.b.c", true),
            ("a.>", "a", false),
            ("a.*", "a.b.c", false),
            ("a.b", "a.bc", false),
        ] {
            assert_eq!(subjects_overlap(one, other), expected, "{one} {other}");
            assert_eq!(subjects_overlap(other, one), expected, "{other} {one}");
        }
    }

    #[test]
    fn subject_covers_only_what_is_at_least_as_narrow() {
        for (outer, inner, expected) in [
            ("a.>", "a.*.c", true),
            ("a.*", "a.*", true),
            ("a.*", "a.>", false),
            ("a.b", "a.*", false),
            ("a.>", "a", false),
        ] {
            assert_eq!(subject_covers(outer, inner), expected, "{outer} {inner}");
        }
    }
}

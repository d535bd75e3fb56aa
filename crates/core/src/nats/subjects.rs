//! Compares NATS subjects.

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
    use super::*;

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

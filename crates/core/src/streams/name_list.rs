//! Shortens the lists in plans and messages, unless the program's user has asked for all details.

use std::borrow::Borrow;
use std::sync::atomic::{AtomicUsize, Ordering};

const SHORT_LIST_LEN: usize = 8;
const EXAMPLE_COUNT: usize = 3;

static MAX_LIST_LEN: AtomicUsize = AtomicUsize::new(SHORT_LIST_LEN);

/// Stops this process from shortening lists. Like a log level, it is set once at the start, and affects only text.
pub fn show_full_lists() {
    MAX_LIST_LEN.store(usize::MAX, Ordering::Relaxed);
}

/// Returns the number of items after which a list only counts the rest.
#[must_use]
pub fn max_list_len() -> usize {
    MAX_LIST_LEN.load(Ordering::Relaxed)
}

/// Joins `names` for a message, and counts those that would make it too long.
#[must_use]
pub fn format_name_list(names: &[impl Borrow<str>]) -> String {
    join_bounded(names, ", ")
}

/// Like [`format_name_list`], for text that is stored. It ignores [`show_full_lists`].
#[must_use]
pub fn format_short_name_list(names: &[impl Borrow<str>]) -> String {
    join_first(SHORT_LIST_LEN, names, ", ")
}

/// Like [`format_name_list`], with another `separator`.
pub(super) fn join_bounded(names: &[impl Borrow<str>], separator: &str) -> String {
    join_first(max_list_len(), names, separator)
}

/// Joins the `causes` of a refusal. Each is a whole clause, so fewer are shown than in a list of names.
pub(super) fn join_causes(causes: &[String]) -> String {
    join_first(if max_list_len() == SHORT_LIST_LEN { EXAMPLE_COUNT } else { usize::MAX }, causes, "; ")
}

/// Joins the first `count` of `names`, and counts the rest.
pub(super) fn join_first(count: usize, names: &[impl Borrow<str>], separator: &str) -> String {
    match names.split_at_checked(count) {
        Some((listed, rest)) if !rest.is_empty() => {
            format!("{} and {} more", listed.join(separator), rest.len())
        }
        _ => names.join(separator),
    }
}

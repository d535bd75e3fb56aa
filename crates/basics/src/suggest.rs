//! "Did you mean" suggestions for misspelled words.

use strsim::osa_distance;

/// Returns the word in `known` that is closest to `word`. The edit distance may be a third of the word's length,
/// clamped to between 1 and 3. A name such as `ACCOUNT/STREAM` also matches its last part.
#[must_use]
pub fn closest_match<'a>(word: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let last_part = format!("/{word}");
    let distance = |known: &str| if known.ends_with(&last_part) { 0 } else { osa_distance(word, known) };
    let (edits, closest) = known.into_iter().map(|known| (distance(known), known)).min()?;
    let max_edits = (word.len() / 3).clamp(1, 3);
    if edits <= max_edits { Some(closest) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn typo_suggestion_is_offered_only_for_a_close_match() {
        assert_eq!(closest_match("grvoe", ["elm", "grove"]), Some("grove"));
        assert_eq!(closest_match("node", ["nodes", "mode", "node"]), Some("node"));
        assert_eq!(closest_match("pine", ["elm", "grove"]), None);
        assert_eq!(closest_match("pine", []), None);
        assert_eq!(closest_match("ORDERS", ["a/BACKORDERS", "production/ORDERS"]), Some("production/ORDERS"));
    }
}

//! Renders a registry change as a unified diff, for `register --dry-run`.

use similar::TextDiff;

/// Returns the unified diff from `before` to `after` with three lines of context, or an empty string if they are equal.
/// Both header lines name `path`.
#[must_use]
pub fn unified(path: &str, before: &str, after: &str) -> String {
    TextDiff::from_lines(before, after).unified_diff().context_radius(3).header(path, path).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn diff_shows_changed_lines_and_is_empty_for_equal_input() {
        assert_eq!(unified("r.json", "a\n", "a\n"), "");
        assert_eq!(
            unified("r.json", "a\nb\n", "a\nc\n"),
            "--- r.json\n+++ r.json\n@@ -1,2 +1,2 @@\n a\n-b\n+c\n"
        );
        assert_eq!(unified("r.json", "", "a\n"), "--- r.json\n+++ r.json\n@@ -0,0 +1 @@\n+a\n");
    }
}

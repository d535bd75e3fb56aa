//! Shows how a deployment changes one of NimsForest's files, without its secrets.

use std::collections::{BTreeMap, BTreeSet};

use forest_basics::redact::{Redactor, is_hard_to_guess};
use forest_basics::secret::Secret;
use serde_json::Value;
use similar::TextDiff;

const MAX_LINES: usize = 20;
const MAX_LINE_BYTES: usize = 160;
const MASK: &str = "***";
/// The keys of forest.yaml whose values are shown. Any other may be a secret.
const SHOWN_KEYS: [&str; 8] =
    ["type", "watches", "subscribes", "listens", "publishes", "script", "prompt", "interval"];
/// The keys of forest.yaml whose values are also hidden in the other files.
const SECRET_KEYS: [&str; 4] = ["secret", "secret_path", "bot_token", "url"];

/// Returns the secrets in the text of a forest.yaml.
#[must_use]
pub fn secrets_in_config(text: &str) -> Vec<Secret> {
    let mut secrets = Vec::new();
    for (key, value) in values_by_key(text).unwrap_or_default() {
        if SECRET_KEYS.contains(&last_part(&key)) {
            secrets.push(value.into());
        } else if last_part(&key) == "path" {
            secrets.extend(value.split('/').filter(|segment| is_hard_to_guess(segment)).map(Secret::from));
        }
    }
    secrets
}

/// Returns the changed lines of a script or a prompt, each with one line of context.
#[must_use]
pub fn diff_text(before: &str, after: &str, redactor: &Redactor) -> Vec<String> {
    let [before, after] = [before, after].map(|text| text.replace("\r\n", "\n"));
    let diff = TextDiff::from_lines(&before, &after);
    let text = diff.unified_diff().context_radius(1).missing_newline_hint(false).to_string();
    shorten(text.lines().map(str::to_owned).collect(), redactor)
}

/// Returns the changed values of a forest.yaml, or `None` if a version does not parse. The lines of the file itself are
/// never shown, because a comment or a mistyped key can hold a secret too.
#[must_use]
pub fn diff_config(before: &str, after: &str, redactor: &Redactor) -> Option<Vec<String>> {
    let before = values_by_key(before)?;
    let after = values_by_key(after)?;
    let mut lines = Vec::new();
    for key in before.keys().chain(after.keys()).collect::<BTreeSet<_>>() {
        if before.get(key) == after.get(key) {
            continue;
        }

        // The keys of a payload or of headers are the operator's own.
        let is_shown = key.split('.').count() == 3 && SHOWN_KEYS.contains(&last_part(key));
        for (sign, values) in [('-', &before), ('+', &after)] {
            if let Some(value) = values.get(key) {
                lines.push(format!("{sign}{key}: {}", if is_shown { value } else { MASK }));
            }
        }
    }
    Some(shorten(lines, redactor))
}

/// Returns each value of a YAML document by its dotted key.
fn values_by_key(text: &str) -> Option<BTreeMap<String, String>> {
    let mut values = BTreeMap::new();
    let mut pending = vec![(Vec::new(), serde_saphyr::from_str::<Value>(text).ok()?)];
    while let Some((key, value)) = pending.pop() {
        match value {
            Value::Object(entries) => {
                let below = |(name, value)| ([key.clone(), vec![name]].concat(), value);
                pending.extend(entries.into_iter().map(below));
            }
            Value::String(text) => _ = values.insert(key.join("."), text),
            other => _ = values.insert(key.join("."), other.to_string()),
        }
    }
    Some(values)
}

fn last_part(key: &str) -> &str {
    key.rsplit('.').next().unwrap_or(key)
}

/// Hides the secrets in `lines`, and limits their length and their number.
fn shorten(lines: Vec<String>, redactor: &Redactor) -> Vec<String> {
    let omitted = lines.len().saturating_sub(MAX_LINES);
    let mut shown = Vec::new();
    for line in lines.into_iter().take(MAX_LINES) {
        let mut line = mask_random_words(&redactor.redact(line.as_bytes()).unwrap_or(line));
        if line.len() > MAX_LINE_BYTES {
            line.replace_range(line.floor_char_boundary(MAX_LINE_BYTES).., "…");
        }
        shown.push(line);
    }
    if omitted > 0 {
        shown.push(format!("… and {omitted} more"));
    }
    shown
}

/// Masks what looks like a key or a token. A long name in camel case has no digit.
fn mask_random_words(line: &str) -> String {
    let words = line.split(|character: char| !character.is_ascii_alphanumeric() && !"_-".contains(character));
    let mut masked = line.to_owned();
    for word in words.filter(|word| is_hard_to_guess(word) && word.bytes().any(|byte| byte.is_ascii_digit()))
    {
        masked = masked.replace(word, MASK);
    }
    masked
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn script_shows_its_changed_lines_without_known_or_random_secrets() {
        let redactor = Redactor::default();
        redactor.add_secrets(&secrets_in_config("sources: { a: { secret: canary-word } }"));
        let after = "a\r\nb\r\nkey = 'canary-word' .. '3f9a1c0be47d52a8b6c1d09e'\r\nd\r\n";

        let lines = diff_text("a\nb\nc\nd\n", after, &redactor);

        assert_eq!(lines, ["@@ -2,3 +2,3 @@", " b", "-c", "+key = '***' .. '***'", " d"]);
    }

    #[test]
    fn long_diff_is_cut() {
        let lines = diff_text("", &format!("{}\n", "ä".repeat(500)).repeat(100), &Redactor::default());

        assert_eq!(lines.last().unwrap(), "… and 81 more");
        assert!(lines.len() == MAX_LINES + 1 && lines.iter().all(|line| line.len() <= MAX_LINE_BYTES + 3));
    }

    #[test]
    fn config_shows_only_the_values_that_cannot_be_secret() {
        let before = "sources: { a: { path: /canary, secrt: abc, publishes: river.a } }";
        let after = "# canary\nsources: { a: { path: /other, secrt: abc, publishes: river.b, payload: { type: canary } } }";

        let lines = diff_config(before, after, &Redactor::default()).unwrap();

        assert_eq!(
            lines,
            [
                "-sources.a.path: ***",
                "+sources.a.path: ***",
                "+sources.a.payload.type: ***",
                "-sources.a.publishes: river.a",
                "+sources.a.publishes: river.b"
            ]
        );
        assert_eq!(diff_config(before, "sources: [", &Redactor::default()), None);
    }
}

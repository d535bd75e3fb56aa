//! Edits the text of a configuration file and preserves everything else, including comments.
//!
//! The parser's positions say where to edit, and a value that was set is parsed again. A file in a style that this
//! module does not understand is therefore rejected rather than corrupted.

use super::YamlLineAndColumn;
use super::raw::{self, YamlNode};

/// Returns the YAML text with the dotted key `name` set to `value`, or `None` if the file's style cannot be edited.
#[must_use]
pub fn set(text: &str, name: &str, value: &str) -> Option<String> {
    let root = raw::parse(text).ok();
    // A double-quoted scalar has the same syntax in YAML and JSON.
    let scalar = serde_json::Value::from(value).to_string();
    let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
    match root.as_ref().and_then(|root| root.find(name)) {
        Some(old) => replace_scalar(&mut lines, old, &scalar)?,
        None => insert_key(&mut lines, root.as_ref(), name, &scalar)?,
    }

    let edited = lines.join("\n") + "\n";
    if raw::parse(&edited).ok()?.find(name)?.text() != Some(value) {
        return None;
    }
    Some(edited)
}

/// Returns the YAML text without the lines of the top-level key `name`, except for unindented comments. Returns `None` if
/// it is not YAML. The caller must check the result, because other keys may share those lines.
#[must_use]
pub fn remove_section(text: &str, name: &str) -> Option<String> {
    let root = raw::parse(text).ok()?;
    let mut edited = String::new();
    for (number, line) in (1..).zip(text.lines()) {
        let section = root.entries().iter().rfind(|(key, _)| key.position.line <= number);
        if section.is_none_or(|(key, _)| key.name != name) || line.starts_with('#') || line.trim().is_empty()
        {
            edited.extend([line, "\n"]);
        }
    }
    Some(edited)
}

fn replace_scalar(lines: &mut [String], old: &YamlNode, scalar: &str) -> Option<()> {
    let (index, column) = zero_based(old.position)?;
    let line = lines.get_mut(index)?;
    let (before, source) = line.split_at(line.char_indices().nth(column)?.0);
    *line = format!("{before}{scalar}{}", strip_scalar(source, old.text()?)?);
    Some(())
}

/// Returns the rest of `source`, which starts with a scalar whose value is `text`.
fn strip_scalar<'a>(source: &'a str, text: &str) -> Option<&'a str> {
    let Some(quote @ ('"' | '\'')) = source.chars().next() else { return source.strip_prefix(text) };
    // Only the parser knows which quotes are escaped.
    let mut splits = source.match_indices(quote).map(|(index, _)| source.split_at(index + 1));
    let (_, rest) =
        splits.find(|(scalar, _)| raw::parse(scalar).is_ok_and(|node| node.text() == Some(text)))?;
    Some(rest)
}

/// Adds a new key under its deepest existing section. If that is in flow style, it must be the key's own parent.
fn insert_key(lines: &mut Vec<String>, root: Option<&YamlNode>, name: &str, scalar: &str) -> Option<()> {
    let mut missing = name;
    let mut entries = root.map_or(&[][..], YamlNode::entries);
    let mut index = lines.len();
    let mut indent = 0;
    while let Some((section, rest)) = missing.split_once('.')
        && let Some((key, node)) = entries.iter().find(|(key, _)| key.name == section)
    {
        missing = rest;
        entries = node.entries();
        (index, indent) = match entries.first() {
            Some((first, _)) => zero_based(first.position)?,
            // The section's last key was deleted.
            None => zero_based(key.position).map(|(index, indent)| (index + 1, indent + 2))?,
        };
    }

    // A mapping written as `{a: b}` gets the key on the same line.
    if let Some(line) = lines.get_mut(index)
        && let Some((start, _)) = line.char_indices().nth(indent)
        && line[..start].trim_end().ends_with('{')
    {
        line.insert_str(start, &format!("{missing}: {scalar}, "));
        return Some(());
    }

    let keys = missing.split('.').enumerate();
    let added: Vec<_> =
        keys.map(|(level, key)| format!("{}{key}:", " ".repeat(indent + 2 * level))).collect();
    lines.insert(index.min(lines.len()), format!("{} {scalar}", added.join("\n")));
    Some(())
}

/// Returns the zero-based line and column of `position`.
fn zero_based(position: YamlLineAndColumn) -> Option<(usize, usize)> {
    Some((usize::try_from(position.line - 1).ok()?, usize::try_from(position.column - 1).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn setting_a_config_value_preserves_the_rest_of_the_yaml_file() {
        let text = "# mine\nmachine:\n  provider: hetzner # for now\n  hetzner: { image: debian-12, location: fsn1 }\n";
        let with = |name, value| set(text, name, value).unwrap();
        assert_eq!(
            with("machine.provider", "local"),
            text.replace("provider: hetzner", "provider: \"local\"")
        );
        assert_eq!(with("machine.hetzner.image", "debian-13"), text.replace("debian-12", "\"debian-13\""));
        let added = with("machine.ssh.key_name", "me");
        assert_eq!(added, text.replace("machine:\n", "machine:\n  ssh:\n    key_name: \"me\"\n"));
        assert_eq!(with("engine.kind", "nimsforest"), format!("{text}engine:\n  kind: \"nimsforest\"\n"));
        assert_eq!(set("secrets:\na: b\n", "secrets.key", "x").unwrap(), "secrets:\n  key: \"x\"\na: b\n");
        assert_eq!(set("", "engine.kind", "x").unwrap(), "engine:\n  kind: \"x\"\n");
    }

    #[test]
    fn config_edit_is_refused_for_invalid_yaml_or_a_new_section_in_an_inline_map() {
        assert_eq!(set("machine: { provider: local }\n", "machine.ssh.key_name", "x"), None);
        assert_eq!(set("machine: [\n", "machine.provider", "x"), None);
    }

    #[test]
    fn scalar_is_replaced_whatever_its_quotes_and_punctuation_are() {
        for old in ["https://a/b,c}#d", "007", "''", "'it''s'", r#""a \" # b""#, "é"] {
            let edited = set(&format!("é: {old} # \"mine\"\nb: c\n"), "é", "new");
            assert_eq!(edited.as_deref(), Some("é: \"new\" # \"mine\"\nb: c\n"), "{old}");
        }
    }

    #[test]
    fn key_is_added_to_an_inline_map() {
        assert_eq!(set("a: {b: c}\n", "a.d", "e").unwrap(), "a: {d: \"e\", b: c}\n");
    }

    #[test]
    fn removing_a_section_keeps_the_comments_and_the_other_sections() {
        let text = "a: b\nlist:\n- 1\n# mine\n- 2\nc:\n  list: d\n";
        assert_eq!(remove_section(text, "list").unwrap(), "a: b\n# mine\nc:\n  list: d\n");
        assert_eq!(remove_section(text, "other").unwrap(), text);
    }
}

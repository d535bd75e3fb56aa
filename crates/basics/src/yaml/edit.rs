//! Sets one value in the text of a configuration file and preserves everything else, including comments.
//!
//! The text is edited line by line, and the result is parsed again to verify the edit. A file in a style that this
//! module does not understand is therefore rejected rather than corrupted.

use super::YamlLineAndColumn;
use super::raw::{self, YamlKey, YamlNode, YamlValue};

/// Returns the YAML text with the dotted key `name` set to `value`, or `None` if the file's style cannot be edited.
pub fn set(text: &str, name: &str, value: &str) -> Option<String> {
    let root = raw::parse(text).ok();
    let scalar = root.as_ref().and_then(|root| root.find(name)).filter(|node| node.text().is_some());
    let edited = match scalar.and_then(|node| zero_based(node.position)) {
        Some((line, column)) => replace_scalar(text, line, column, value)?,
        None => insert_key(text, root.as_ref(), name, value)?,
    };

    let is_verified =
        raw::parse(&edited).is_ok_and(|root| root.find(name).and_then(YamlNode::text) == Some(value));
    if !is_verified {
        return None;
    }
    Some(edited)
}

/// Formats a double-quoted scalar, which has the same syntax in YAML and JSON.
fn quoted(value: &str) -> String {
    serde_json::Value::from(value).to_string()
}

fn replace_scalar(text: &str, line: usize, column: usize, value: &str) -> Option<String> {
    let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
    let old = lines.get_mut(line)?;
    let start = old.char_indices().nth(column)?.0;
    let end = start + scalar_len(&old[start..]);
    old.replace_range(start..end, &quoted(value));
    Some(lines.join("\n") + "\n")
}

/// Returns the length in bytes of the YAML scalar at the start of `text`.
fn scalar_len(text: &str) -> usize {
    let mut chars = text.char_indices();
    match chars.next() {
        Some((_, quote @ ('"' | '\''))) => {
            let mut escaped = false;
            for (index, c) in chars {
                if escaped {
                    escaped = false;
                } else if c == '\\' && quote == '"' {
                    escaped = true;
                } else if c == quote {
                    return index + 1;
                }
            }
            text.len()
        }
        _ => {
            let end = [" #", ", ", ",", " }", "}"].iter().filter_map(|end| text.find(end)).min();
            text[..end.unwrap_or(text.len())].trim_end().len()
        }
    }
}

/// Adds a new key and its value to the YAML text, under the deepest existing parent mapping. If that is in flow style, it
/// must be the key's own parent.
fn insert_key(text: &str, root: Option<&YamlNode>, name: &str, value: &str) -> Option<String> {
    let parts: Vec<&str> = name.split('.').collect();
    let mut depth = (1..parts.len())
        .rev()
        .find(|depth| root.is_some_and(|root| is_nonempty_mapping(root, &parts[..*depth])))
        .unwrap_or(0);
    let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();

    let is_section = depth + 1 < parts.len();
    let empty_section = match root {
        Some(root) if is_section => empty_key(root, &parts[..=depth]),
        _ => None,
    };
    let (insert_line, indent) = match (empty_section, depth) {
        (Some(key), _) => {
            depth += 1;
            zero_based(key.position).map(|(line, indent)| (line + 1, indent + 2))?
        }
        (None, 0) => (lines.len(), 0),
        // New keys go before the mapping's first one.
        (None, _) => zero_based(root?.find(&parts[..depth].join("."))?.entries().first()?.0.position)?,
    };

    // A mapping written as `{a: b}` gets the key on the same line.
    if let ([key], Some(line)) = (&parts[depth..], lines.get_mut(insert_line))
        && let Some((start, _)) = line.char_indices().nth(indent)
        && line[..start].trim_end().ends_with('{')
    {
        line.insert_str(start, &format!("{key}: {}, ", quoted(value)));
        return Some(lines.join("\n") + "\n");
    }

    let mut added = Vec::new();
    for (level, part) in parts[depth..].iter().enumerate() {
        let space = " ".repeat(indent + 2 * level);
        let is_last = depth + level + 1 == parts.len();
        added.push(if is_last {
            format!("{space}{part}: {}", quoted(value))
        } else {
            format!("{space}{part}:")
        });
    }
    lines.splice(insert_line..insert_line, added);
    Some(lines.join("\n") + "\n")
}

fn is_nonempty_mapping(root: &YamlNode, path: &[&str]) -> bool {
    root.find(&path.join(".")).is_some_and(|node| !node.entries().is_empty())
}

/// Returns the key at `path` if it has no value, as is the case after the last key of a section was deleted.
fn empty_key<'a>(root: &'a YamlNode, path: &[&str]) -> Option<&'a YamlKey> {
    let (name, parents) = path.split_last()?;
    let parent = parents.iter().try_fold(root, |node, part| node.find(part))?;
    let (key, value) = parent.entries().iter().find(|(key, _)| key.name == *name)?;
    match value.kind {
        YamlValue::Empty => Some(key),
        _ => None,
    }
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
}

//! Validates and parses the environment variables that the operator passes to an engine.

/// The engine's environment variables that the agent sets itself.
const RESERVED_NAMES: [&str; 5] =
    ["NATS_CLUSTER_NODE_INFO", "NATS_CLUSTER_REGISTRY", "JETSTREAM_DIR", "HOME", "TMPDIR"];
/// Prefix of further environment variables that are reserved for the agent.
const RESERVED_PREFIX: &str = "FOREST_AGENT_";

/// Returns why the environment variable `name` is not allowed, as a phrase that follows the name, or `None` if it is
/// allowed. Callers must not print an invalid name, because it may be a misplaced secret value.
#[must_use]
pub fn name_error(name: &str) -> Option<&'static str> {
    if !is_valid_name(name) {
        Some("is not a valid variable name: use letters, digits and _, and do not start with a digit")
    } else if RESERVED_NAMES.contains(&name) || name.starts_with(RESERVED_PREFIX) {
        Some("is set by the agent itself")
    } else {
        None
    }
}

/// Returns whether `text` is a valid environment variable name: 1 to 128 letters, digits and underscores, not starting
/// with a digit.
#[must_use]
pub fn is_valid_name(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_';
    (1..=128).contains(&text.len())
        && text.bytes().all(is_allowed)
        && !text.starts_with(|c: char| c.is_ascii_digit())
}

/// Parses a file of `NAME=value` lines. A pair of quotes around a value is removed, and lines that start with `#` are
/// comments.
///
/// # Errors
/// Returns the number of the first invalid line, starting at 1, and the reason.
pub fn parse_env_file(text: &str) -> Result<Vec<(&str, &str)>, (usize, &'static str)> {
    let lines = text.lines().map(str::trim).enumerate();
    let lines = lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
    lines
        .map(|(index, line)| {
            let line_error = |message| (index + 1, message);
            let line = line.strip_prefix("export ").unwrap_or(line);
            let (name, value) = line.split_once('=').ok_or(line_error("is not NAME=value"))?;
            match name_error(name) {
                Some(message) => Err(line_error(message)),
                None if value.contains('\0') => Err(line_error("contains a NUL character")),
                None => Ok((name, strip_quotes(value))),
            }
        })
        .collect()
}

fn strip_quotes(value: &str) -> &str {
    let inner = |quote: char| value.strip_prefix(quote)?.strip_suffix(quote);
    inner('"').or_else(|| inner('\'')).unwrap_or(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_and_reserved_environment_variable_names_are_rejected() {
        for name in ["ANTHROPIC_API_KEY", "_x", "a1"] {
            assert_eq!(name_error(name), None, "{name}");
        }
        for name in ["", "1A", "A B", "A=B", "Ä", &"A".repeat(129)] {
            assert!(name_error(name).unwrap().contains("not a valid variable name"), "{name}");
        }
        for name in ["JETSTREAM_DIR", "FOREST_AGENT_CHILD", "HOME"] {
            assert!(name_error(name).unwrap().contains("the agent itself"), "{name}");
        }
    }

    #[test]
    fn env_file_accepts_shell_and_container_syntax() {
        let text = "# keys\n\nexport A=1\r\n  B=\"two words\"\nC='x=y'\nD=\nE=a\"b\"\nF=\"\n";
        let pairs = [("A", "1"), ("B", "two words"), ("C", "x=y"), ("D", ""), ("E", "a\"b\""), ("F", "\"")];
        assert_eq!(parse_env_file(text), Ok(pairs.into()));
        assert_eq!(parse_env_file("A=1\ns3cret\n"), Err((2, "is not NAME=value")));
        assert_eq!(parse_env_file("HOME=/x").unwrap_err().0, 1);
    }
}

//! Validates and parses the environment variables that the operator passes to an engine.

use crate::secret::find_stray_character;

/// The engine's environment variables that the agent sets itself.
const RESERVED_NAMES: [&str; 5] =
    ["NATS_CLUSTER_NODE_INFO", "NATS_CLUSTER_REGISTRY", "JETSTREAM_DIR", "HOME", "TMPDIR"];
/// Prefix of further environment variables that are reserved for the agent.
const RESERVED_PREFIX: &str = "FOREST_AGENT_";
/// The quotes that may enclose a value in an env file.
const QUOTES: [char; 2] = ['"', '\''];
/// Maximum size of `NAME=value` that Linux passes to a program (`MAX_ARG_STRLEN` in execve(2), less the terminator).
pub const MAX_VARIABLE_BYTES: usize = (128 << 10) - 1;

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

/// A `NAME=value` line of an env file.
pub struct EnvFileLine<'a> {
    /// The number of the line, starting at 1.
    pub number: usize,
    /// The name of the variable.
    pub name: &'a str,
    /// The value as it is written, including any quotes.
    written: &'a str,
}

impl<'a> EnvFileLine<'a> {
    /// Returns the value, without a pair of quotes around it. Nothing in it is expanded.
    #[must_use]
    pub fn value(&self) -> &'a str {
        self.quoted().map_or(self.written, |(_, inner)| inner)
    }

    /// Says why the value may include text that does not belong to it, as a phrase that follows the name. Shells, Docker
    /// and dotenv libraries disagree on such lines, so no reading of them is safe.
    #[must_use]
    pub fn ambiguity(&self) -> Option<&'static str> {
        let written = self.written;
        if written.contains('\r') {
            return Some("contains a carriage return, which does not end a line here");
        }

        let has_comment = written.split(char::is_whitespace).skip(1).any(|word| word.starts_with('#'));
        let is_assignment = |word: &str| word.split_once('=').is_some_and(|(name, _)| is_valid_name(name));
        let has_assignment = written.split(char::is_whitespace).skip(1).any(is_assignment);
        match self.quoted() {
            Some((quote, inner)) if inner.contains(quote) => {
                Some("has its own kind of quote inside the quotes")
            }
            Some(('"', inner)) => find_expansion(inner),
            Some(_) => None,
            None if has_comment => Some("is followed by a comment, which some programs drop and others keep"),
            None if has_assignment => Some("is followed by what a shell would take for another variable"),
            None if written.starts_with(QUOTES) => {
                Some("starts with a quote, but its line does not end with one")
            }
            None if written.starts_with(['“', '„', '‘']) => Some("starts with a typographic quote"),
            None if written == "~" || written.starts_with("~/") => {
                Some("starts with a ~, which a shell expands")
            }
            None => find_stray_character(written).or_else(|| find_expansion(written)),
        }
    }

    /// Returns the quote at both ends of the value, and the text between them.
    fn quoted(&self) -> Option<(char, &'a str)> {
        QUOTES
            .into_iter()
            .find_map(|quote| Some((quote, self.written.strip_prefix(quote)?.strip_suffix(quote)?)))
    }
}

/// Says what a shell would replace in `text` outside single quotes, as a phrase that follows the name.
fn find_expansion(text: &str) -> Option<&'static str> {
    let starts_parameter = |c: char| c.is_ascii_alphanumeric() || "_{(['\"$?!#@*-".contains(c);
    if text.contains("$(") || text.contains('`') {
        Some("contains a command, which a shell would run")
    } else if text.match_indices('$').any(|(index, _)| text[index + 1..].starts_with(starts_parameter)) {
        Some("contains a $, at which a shell would insert a variable")
    } else if text.contains('\\') {
        Some("contains a backslash, which some programs take for an escape")
    } else {
        None
    }
}

/// Parses a file of `NAME=value` lines. Lines that start with `#` are comments.
///
/// # Errors
/// Returns the number of the first invalid line, starting at 1, and the reason.
pub fn parse_env_file(text: &str) -> Result<Vec<EnvFileLine<'_>>, (usize, &'static str)> {
    let lines = (1..).zip(text.lines().map(str::trim));
    let lines = lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
    lines
        .map(|(number, line)| {
            let line = line.strip_prefix("export ").unwrap_or(line);
            let (name, written) = line.split_once('=').ok_or((number, "is not NAME=value"))?;
            match name_error(name) {
                Some(_) if name.ends_with(char::is_whitespace) => Err((number, "has a space before the =")),
                Some(message) => Err((number, message)),
                None if written.contains('\0') => Err((number, "contains a NUL character")),
                None => Ok(EnvFileLine { number, name, written }),
            }
        })
        .collect()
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
        let lines = parse_env_file(text).unwrap();
        assert_eq!(Vec::from_iter(lines.iter().map(|line| (line.name, line.value()))), pairs);
        assert_eq!(parse_env_file("A=1\ns3cret\n").err(), Some((2, "is not NAME=value")));
        assert_eq!(parse_env_file("A = 1").err(), Some((1, "has a space before the =")));
        assert_eq!(parse_env_file("HOME=/x").err(), Some((1, "is set by the agent itself")));
    }
}

//! Sanitizes untrusted text for display.
//!
//! Text from nodes, journals, ssh, servers, providers and the registry can contain control sequences that clear the
//! terminal, change its title, inject input or reverse the text direction. Both programs pass all output through
//! [`text`], regardless of its source. JSON output preserves these characters as escapes.

use std::borrow::Cow;
use std::fmt::Write as _;

/// Makes text safe for a terminal. Newlines are kept, tabs become spaces, colour codes are removed, and every other
/// control character is escaped, like `\u{1b}`.
#[must_use]
pub fn text(text: &str) -> Cow<'_, str> {
    if !text.contains('\u{1b}') {
        return escape_controls(text);
    }
    let mut parts = text.split('\u{1b}');
    let mut out = escape_controls(parts.next().unwrap_or_default()).into_owned();
    for part in parts {
        let rest = strip_colour_code(part);
        if rest.is_none() {
            out.push_str("\\u{1b}");
        }
        out.push_str(&escape_controls(rest.unwrap_or(part)));
    }
    out.into()
}

/// Takes the text after an escape character. If it starts with a colour code, returns the text after that code.
fn strip_colour_code(part: &str) -> Option<&str> {
    let numbers = part.strip_prefix('[')?;
    numbers.trim_start_matches(|c: char| c.is_ascii_digit() || c == ';').strip_prefix('m')
}

fn escape_controls(text: &str) -> Cow<'_, str> {
    replace_unsafe_chars(text, |out, c| {
        match c {
            '\t' => out.push(' '),
            // Writing to a String cannot fail.
            _ => _ = write!(out, "{}", c.escape_unicode()),
        }
    })
}

/// Escapes the unsafe characters in serialized JSON, without changing its value.
#[must_use]
pub fn json(json: &str) -> Cow<'_, str> {
    // All unsafe characters are below U+10000, and they occur only inside strings.
    replace_unsafe_chars(json, |out, c| _ = write!(out, "\\u{:04x}", u32::from(c)))
}

/// Joins untrusted text into one line, so that it cannot forge a line of the program's own output.
#[must_use]
pub fn line(text: &str) -> String {
    let line_breaks = ['\n', '\r', '\u{b}', '\u{c}', '\u{85}', '\u{2028}', '\u{2029}'];
    let parts = text.split(line_breaks).map(str::trim_end).filter(|part| !part.is_empty());
    parts.collect::<Vec<_>>().join(" ")
}

fn replace_unsafe_chars(text: &str, write: impl Fn(&mut String, char)) -> Cow<'_, str> {
    if !text.contains(is_unsafe_char) {
        return text.into();
    }
    let mut out = String::with_capacity(text.len() + 16);
    for c in text.chars() {
        if is_unsafe_char(c) {
            write(&mut out, c);
        } else {
            out.push(c);
        }
    }
    out.into()
}

/// Returns whether `c` is a control character other than newline, a Unicode line separator or a bidirectional control.
fn is_unsafe_char(c: char) -> bool {
    match c {
        '\n' => false,
        '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => true,
        c => c.is_control(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn terminal_sanitizer_escapes_control_characters_and_removes_colour_codes() {
        let input = "a\u{1b}]0;x\u{7}b\tc\u{9b}2J\u{202e}d\r\nä 木 👩\u{200d}💻";
        assert_eq!(text(input), "a\\u{1b}]0;x\\u{7}b c\\u{9b}2J\\u{202e}d\\u{d}\nä 木 👩\u{200d}💻");
        assert_eq!(text("\u{1b}[31;1mred\u{1b}[0m \u{1b}[2J\u{1b}"), "red \\u{1b}[2J\\u{1b}");
        assert!(matches!(text("plain\n"), Cow::Borrowed(_)));
        assert_eq!(line("first\r\nerror: nothing\u{2028}\n"), "first error: nothing");
    }

    proptest! {
        #[test]
        fn terminal_sanitizer_leaves_no_unsafe_character_and_sanitized_json_keeps_its_value(input in "\\PC{0,5}[\\x00-\\xff\\u{2020}-\\u{206f}]{0,20}") {
            let is_safe = |c: char| c == '\n' || !is_unsafe_char(c);
            prop_assert!(text(&input).chars().all(is_safe));
            prop_assert!(!text(&line(&input)).contains('\n'));
            let value = serde_json::json!({"text": input});
            let escaped = json(&format!("{value:#}")).into_owned();
            prop_assert!(escaped.chars().all(is_safe));
            prop_assert_eq!(serde_json::from_str::<serde_json::Value>(&escaped).unwrap(), value);
        }
    }
}

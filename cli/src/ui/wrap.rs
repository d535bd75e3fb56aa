//! Wraps messages to the width of the terminal. A command is never broken, so that it can be pasted.

use std::os::fd::AsFd;

/// The labels of the lines that are prose. Any other line may be a table, a file or code, and is left as it is.
const PROSE_LABELS: [&str; 14] = [
    "error",
    "warning",
    "note",
    "fail",
    "warn",
    "effect",
    "symptom",
    "cause",
    "next",
    "incomplete",
    "clients",
    "price",
    "sync",
    "dry run",
];
/// The narrowest terminal to which text is wrapped. A serial console reports a width of 0.
const MIN_WIDTH: u16 = 30;

/// Wraps `text` if `stream` is a terminal. A pipe gets whole lines, so that they can be searched.
pub(super) fn fit_to(stream: impl AsFd, text: String) -> String {
    match rustix::termios::tcgetwinsize(stream) {
        Ok(size) if size.ws_col >= MIN_WIDTH => wrap(&text, size.ws_col.into()),
        _ => text,
    }
}

/// Wraps the prose in `text` at `width` characters, and indents each continuation to the start of its sentence.
pub(crate) fn wrap(text: &str, width: usize) -> String {
    text.split('\n')
        .map(|line| wrap_line(line, width).unwrap_or_else(|| line.to_owned()))
        .collect::<Vec<_>>()
        .join("\n")
}

fn wrap_line(line: &str, width: usize) -> Option<String> {
    let (label, rest) =
        line.split_once(": ").filter(|(label, _)| PROSE_LABELS.contains(&label.trim_start()))?;
    let sentence = rest.trim_start();
    let program = sentence.split(' ').next()?;
    if matches!(label, "next" | "clients")
        && ["morpheus", "forest-agent", "sudo", "nats", "ssh"].iter().any(|name| program.ends_with(name))
    {
        return None;
    }

    let indent = line.len() - sentence.len();
    let mut wrapped = line[..indent].to_owned();
    let mut column = indent;
    let mut is_in_command = false;
    let words = sentence.split(|character| {
        is_in_command ^= character == '`';
        character == ' ' && !is_in_command
    });

    for word in words {
        let length = word.chars().count();
        if column > indent && column + 1 + length > width {
            wrapped.push_str(&format!("\n{:indent$}", ""));
            column = indent;
        } else if column > indent {
            wrapped.push(' ');
            column += 1;
        }
        wrapped.push_str(word);
        column += length;
    }
    Some(wrapped)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prose_is_wrapped_but_neither_a_command_nor_a_file() {
        assert_eq!(
            wrap("note: first run `morpheus node repair grove`, and then wait for it", 24),
            "note: first run\n      `morpheus node repair grove`,\n      and then wait for\n      it"
        );
        for line in
            ["next: ./morpheus node repair grove --cancel", "description: the orders of all our shops"]
        {
            assert_eq!(wrap(line, 24), line);
        }
    }
}

//! Wraps text at spaces. A command is never broken, so that it can be pasted.

use std::os::fd::AsFd;

use super::terminal;

/// The labels of the lines that are known to be sentences.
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
/// The programs that mark a line as a command if it names them without backticks.
const PROGRAMS: [&str; 8] =
    ["morpheus", "forest-agent", "nats", "nats-server", "sudo", "ssh", "curl", "export"];
/// The length of the longest label below whose text a line continues.
const MAX_LABEL_LEN: usize = 10;
/// The length of the longest label that can precede a command.
const MAX_COMMAND_LABEL_LEN: usize = 20;
/// The further indentation of the continuation of a line that has no label.
const CONTINUATION_INDENT: usize = 2;

/// Wraps `text` if `stream` is a terminal. With `-v`, which shows files and whole tables, only labelled lines are wrapped.
pub(super) fn fit_to(stream: impl AsFd, text: String) -> String {
    match terminal::width_of(stream) {
        Some(width) if terminal::fits_everything() => wrap(&text, width),
        Some(width) => wrap_lines(&text, width, has_prose_label),
        None => text,
    }
}

/// Wraps each line of `text` at `width` characters. The continuation of a labelled line starts below its sentence.
pub(crate) fn wrap(text: &str, width: usize) -> String {
    wrap_lines(text, width, |_| true)
}

fn wrap_lines(text: &str, width: usize, is_selected: impl Fn(&str) -> bool) -> String {
    let wrap_line = |line: &str| {
        if line.chars().count() <= width || !is_selected(line) || is_command(line) {
            return line.to_owned();
        }
        if let Some((label, sentence)) = split_label(line) {
            return wrap_after(label, sentence, label.len(), width);
        }

        let sentence = line.trim_start();
        let margin = &line[..line.len() - sentence.len()];
        wrap_after(margin, sentence, margin.len() + CONTINUATION_INDENT, width)
    };
    text.split('\n').map(wrap_line).collect::<Vec<_>>().join("\n")
}

/// Returns `prefix` followed by `sentence`, whose further lines are indented by `indent` spaces. A word or a command in
/// backticks that fits only with less indentation gets less, because the terminal would break it.
pub(crate) fn wrap_after(prefix: &str, sentence: &str, indent: usize, width: usize) -> String {
    let mut is_in_command = false;
    let words = sentence.split(|character| {
        is_in_command ^= character == '`';
        character == ' ' && !is_in_command
    });

    let mut wrapped = prefix.to_owned();
    let mut column = prefix.chars().count();
    for (position, word) in words.enumerate() {
        let length = word.chars().count();
        let needs_own_line = if position == 0 {
            !prefix.trim().is_empty() && column + length > width && length <= width
        } else {
            length > 0 && column + 1 + length > width
        };

        if needs_own_line {
            wrapped.truncate(wrapped.trim_end().len());
            column = width.checked_sub(length).map_or(indent, |room| room.min(indent));
            wrapped.push_str(&format!("\n{:column$}", ""));
        } else if position > 0 {
            wrapped.push(' ');
            column += 1;
        }
        wrapped.push_str(word);
        column += length;
    }
    wrapped
}

fn has_prose_label(line: &str) -> bool {
    line.split_once(": ").is_some_and(|(label, _)| PROSE_LABELS.contains(&label.trim_start()))
}

/// Splits a line into its label, with the spaces around it, and its sentence.
fn split_label(line: &str) -> Option<(&str, &str)> {
    let (label, rest) = line.trim_start().split_once(": ")?;
    if label.len() > MAX_LABEL_LEN || !label.chars().all(|c| c.is_ascii_lowercase() || c == ' ') {
        return None;
    }

    let sentence = rest.trim_start();
    Some((&line[..line.len() - sentence.len()], sentence))
}

/// Returns whether `line` is a command, apart from a label such as `next:`, `try:` or `to resume:`.
fn is_command(line: &str) -> bool {
    let starts_with_program = |text: &str| {
        let mut words = text.split_whitespace();
        let program = words.next().and_then(|path| path.rsplit('/').next());
        program.is_some_and(|program| PROGRAMS.contains(&program))
    };

    match line.split_once(": ") {
        Some((label, _)) if matches!(label.trim_start(), "error" | "warning" | "note") => false,
        // A longer text before the colon is the start of a sentence, such as that of an event.
        Some((label, rest)) => {
            starts_with_program(line)
                || (label.trim_start().len() <= MAX_COMMAND_LABEL_LEN && starts_with_program(rest))
        }
        None => starts_with_program(line),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sentence_continues_below_its_start_and_keeps_a_command_in_one_piece() {
        assert_eq!(
            wrap("note: first run `morpheus node repair grove`, and then wait for it", 24),
            "note: first run\n      `morpheus node repair grove`,\n      and then wait for\n      it"
        );
    }

    #[test]
    fn word_gets_less_indentation_if_it_then_fits() {
        assert_eq!(
            wrap("note: see bot.example.org/shop now", 24),
            "note: see\n    bot.example.org/shop\n      now"
        );
        assert_eq!(wrap("note: bot.example.org/shop", 24), "note:\n    bot.example.org/shop");
    }

    #[test]
    fn line_without_a_label_continues_with_an_indentation() {
        assert_eq!(wrap("  ORDERS: moves off node-1 first", 24), "  ORDERS: moves off\n    node-1 first");
    }

    #[test]
    fn event_that_names_a_program_is_wrapped() {
        assert_eq!(
            wrap("2027-01-04T16:21:35Z  n1  agent info: forest-agent 0.1.0 started", 45),
            "2027-01-04T16:21:35Z  n1  agent info:\n  forest-agent 0.1.0 started"
        );
    }

    #[test]
    fn line_that_is_a_command_is_not_wrapped() {
        for line in [
            "next: ./morpheus node repair grove --cancel",
            "to resume: morpheus node repair grove",
            "      sudo forest-agent restart --wait",
        ] {
            assert_eq!(wrap(line, 24), line);
        }
    }
}

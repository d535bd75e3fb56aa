//! Wraps prose at spaces. A command in backticks is never broken, so that it can be pasted.

/// The further indentation of the continuation of a line that has no label.
const CONTINUATION_INDENT: usize = 2;

/// Returns `label` and `prose`, wrapped at `width` characters. The first line of `prose` continues below its start, after
/// the label. A line without a label keeps its own margin, and continues a little to the right of it.
pub(super) fn wrap(label: &str, prose: &str, width: usize) -> String {
    let wrap_line = |(index, line): (usize, &str)| {
        if index == 0 && !label.is_empty() {
            return wrap_after(label, line, label.len(), width);
        }
        let sentence = line.trim_start();
        let margin = &line[..line.len() - sentence.len()];
        wrap_after(margin, sentence, margin.len() + CONTINUATION_INDENT, width)
    };
    prose.split('\n').enumerate().map(wrap_line).collect::<Vec<_>>().join("\n")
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sentence_continues_below_its_start_and_keeps_a_command_in_one_piece() {
        assert_eq!(
            wrap("note: ", "first run `morpheus node repair grove`, and then wait for it", 24),
            "note: first run\n      `morpheus node repair grove`,\n      and then wait for\n      it"
        );
    }

    #[test]
    fn word_gets_less_indentation_if_it_then_fits() {
        assert_eq!(
            wrap("note: ", "see bot.example.org/shop now", 24),
            "note: see\n    bot.example.org/shop\n      now"
        );
        assert_eq!(wrap("note: ", "bot.example.org/shop", 24), "note:\n    bot.example.org/shop");
    }

    #[test]
    fn line_without_a_label_continues_with_an_indentation() {
        assert_eq!(wrap("", "  ORDERS: moves off node-1 first", 24), "  ORDERS: moves off\n    node-1 first");
    }
}

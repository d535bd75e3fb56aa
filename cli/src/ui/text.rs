//! Output for people, as lines that say what they are: prose, a command, a table, or text that must stay as it is.
//!
//! Commands build a [`Text`], and only [`Text::render`] wraps and colours it. Nothing is guessed from the words. Within
//! prose, backticks mark a command, because that text may come from another machine.

use std::fmt;

use super::colour::Colour;
use super::suggestions::SuggestionContext;
use super::table::Table;
use super::terminal::Layout;
use super::wrap::wrap;
use crate::sanitize;

/// The column at which the value of a field starts.
const FIELD_LABEL_WIDTH: usize = 10;

/// Lines of output. A string converts to prose without a label, and an empty one to no line.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Text(Vec<Line>);

#[derive(Debug, Clone, PartialEq, Eq)]
enum Line {
    /// A sentence, which is wrapped below its start. The `colour` is that of the label.
    Prose {
        label: String,
        colour: Option<Colour>,
        sentence: String,
    },
    /// A command, which is adapted to the operator and never wrapped, so that it can be pasted.
    Command {
        label: &'static str,
        command: String,
    },
    /// A word such as `pass`, which has the colour of its meaning.
    Status {
        label: String,
        word: String,
    },
    Verbatim(String),
    Table(Table),
}

impl Text {
    /// Creates prose after `label`, which includes its colon and the spaces after that.
    pub(crate) fn labelled(label: &str, sentence: impl fmt::Display) -> Self {
        Self::coloured(label, None, sentence)
    }

    /// Like [`Self::labelled`], with a colour for the label.
    pub(crate) fn coloured(label: &str, colour: Option<Colour>, sentence: impl fmt::Display) -> Self {
        Self(vec![Line::Prose { label: label.to_owned(), colour, sentence: sentence.to_string() }])
    }

    /// Creates prose after `name` and a colon, aligned with other fields. Without a name, it continues the field above.
    pub(crate) fn field(name: &str, value: impl fmt::Display) -> Self {
        let label = if name.is_empty() { String::new() } else { format!("{name}:") };
        Self::labelled(&format!("{label:FIELD_LABEL_WIDTH$}"), value)
    }

    pub(crate) fn note(sentence: impl fmt::Display) -> Self {
        Self::field("note", sentence)
    }

    pub(crate) fn warning(sentence: impl fmt::Display) -> Self {
        Self::coloured("warning:  ", Some(Colour::WARNING), sentence)
    }

    pub(crate) fn command(label: &'static str, command: impl Into<String>) -> Self {
        Self(vec![Line::Command { label, command: command.into() }])
    }

    pub(crate) fn status(subject: &str, word: impl Into<String>) -> Self {
        Self(vec![Line::Status { label: format!("{subject}: "), word: word.into() }])
    }

    /// Creates text that is neither adapted nor wrapped, such as a file or a value of the user's.
    pub(crate) fn verbatim(text: impl Into<String>) -> Self {
        Self(vec![Line::Verbatim(text.into())])
    }

    /// Appends the lines of `text`.
    pub(crate) fn push(&mut self, text: impl Into<Self>) {
        self.0.extend(text.into().0);
    }

    /// Appends the lines of `text`, after a blank line unless either text is empty.
    pub(crate) fn push_paragraph(&mut self, text: impl Into<Self>) {
        let text = text.into();
        if !self.0.is_empty() && !text.0.is_empty() {
            self.push(Self::verbatim(""));
        }
        self.push(text);
    }

    /// Returns the text with its commands adapted to the operator.
    pub(super) fn adapted(mut self, context: &SuggestionContext) -> Self {
        for line in &mut self.0 {
            match line {
                Line::Prose { sentence, .. } => *sentence = context.adapt(sentence),
                Line::Command { command, .. } => *command = context.adapt_command(command),
                Line::Table(table) => table.map_cells(|cell| context.adapt(cell)),
                Line::Status { .. } | Line::Verbatim(_) => {}
            }
        }
        self
    }

    /// Returns the sanitized text, wrapped and coloured for `layout`.
    pub(crate) fn render(&self, layout: Layout) -> String {
        self.0.iter().map(|line| line.render(layout)).collect::<Vec<_>>().join("\n")
    }

    /// Returns each line as a pipe gets it.
    pub(crate) fn to_strings(&self) -> Vec<String> {
        self.0.iter().map(|line| line.render(Layout::default())).collect()
    }
}

impl Line {
    fn render(&self, layout: Layout) -> String {
        match self {
            Self::Prose { label, colour, sentence } => {
                let text = wrap(label, &sanitize::text(sentence), layout.width.unwrap_or(usize::MAX));
                layout.paint(text, 0..label.trim_end().len(), *colour)
            }
            Self::Command { label, command } => format!("{label}{}", sanitize::text(command)),
            Self::Status { label, word } => {
                let word = layout.paint(word.clone(), 0..word.len(), Colour::of_status(word));
                format!("{}{word}", sanitize::text(label))
            }
            Self::Verbatim(text) => sanitize::text(text).into_owned(),
            Self::Table(table) => table.clone().render(layout),
        }
    }
}

/// Prints the text as a pipe gets it.
impl fmt::Display for Text {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.render(Layout::default()))
    }
}

impl<S: AsRef<str>> From<S> for Text {
    fn from(prose: S) -> Self {
        if prose.as_ref().is_empty() { Self::default() } else { Self::labelled("", prose.as_ref()) }
    }
}

impl Table {
    /// Returns the table, with a count in place of the rows that would make it too long.
    pub(crate) fn shortened(mut self) -> Text {
        let omitted = self.truncate();
        let mut text = Text::from(self);
        if omitted > 0 {
            text.push(format!("and {omitted} more, which -v shows"));
        }
        text
    }
}

impl From<Table> for Text {
    fn from(table: Table) -> Self {
        Self(vec![Line::Table(table)])
    }
}

impl<T: Into<Self>> Extend<T> for Text {
    fn extend<I: IntoIterator<Item = T>>(&mut self, texts: I) {
        self.0.extend(texts.into_iter().flat_map(|text| text.into().0));
    }
}

impl<T: Into<Self>> FromIterator<T> for Text {
    fn from_iter<I: IntoIterator<Item = T>>(texts: I) -> Self {
        Self(texts.into_iter().flat_map(|text| text.into().0).collect())
    }
}

/// Compares `text`, at each of the [`super::terminal::TESTED_WIDTHS`], with `tests/golden/NAME.txt`.
#[cfg(test)]
#[track_caller]
pub(crate) fn assert_terminals_match_golden_file(name: &str, text: &Text) {
    let at_width = |width| {
        let ruler = format!("{:-<width$}", format!("-- {width} columns "));
        format!("{ruler}\n{}\n", text.render(Layout::of_width(width)).trim_end())
    };
    crate::golden::assert_text_matches_golden_file(
        &format!("{name}.txt"),
        &super::terminal::TESTED_WIDTHS.map(at_width).join("\n"),
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    const COLOURED: Layout = Layout { width: None, has_colour: true, shows_whole_tables: false };

    #[test]
    fn prose_is_wrapped_even_if_it_starts_with_the_name_of_a_program() {
        let text = Text::labelled("  effect: ", "nats-server accepts no clients");
        assert_eq!(text.render(Layout::of_width(30)), "  effect: nats-server accepts\n          no clients");
    }

    #[test]
    fn continuation_of_a_field_keeps_the_indentation_of_its_value() {
        let text = Text::from_iter([
            Text::field("price", "9 EUR"),
            Text::field("", "more if that offer is sold out"),
        ]);
        assert_eq!(
            text.render(Layout::of_width(30)),
            "price:    9 EUR\n          more if that offer\n          is sold out"
        );
    }

    #[test]
    fn command_is_never_wrapped() {
        let text = Text::command("to resume: ", "rsync --archive /var/lib/a /var/lib/b");
        assert_eq!(text.render(Layout::of_width(30)), "to resume: rsync --archive /var/lib/a /var/lib/b");
    }

    #[test]
    fn verbatim_text_is_only_sanitized() {
        let mut context = SuggestionContext::default();
        context.forest = Some("grove".to_owned());
        let text = Text::verbatim("warning: see `morpheus status FOREST`\u{7}").adapted(&context);
        assert_eq!(
            text.render(Layout { width: Some(30), ..COLOURED }),
            "warning: see `morpheus status FOREST`\\u{7}"
        );
    }

    #[test]
    fn only_labels_and_statuses_are_coloured_whatever_the_prose_says() {
        let text =
            Text::from_iter([Text::status("grove", "pass"), Text::warning("a"), "fail: failed".into()]);
        assert_eq!(
            text.render(COLOURED),
            "grove: \u{1b}[32mpass\u{1b}[0m\n\u{1b}[1;33mwarning:\u{1b}[0m  a\nfail: failed"
        );
    }
}

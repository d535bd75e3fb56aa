//! The parts of the help that clap cannot lay out.
//!
//! clap has only one heading for all subcommands, so the top-level help renders its list by task from the commands'
//! definitions. clap also wraps examples like prose, after which they could not be pasted.

use crate::ui::wrap::wrap_after;

/// clap's default template, without the text that follows the options.
const OPTIONS_TEMPLATE: &str = "{before-help}{about-with-newline}\n{usage-heading} {usage}\n\n{all-args}";

/// The first command of each group, and the group's heading.
const HEADINGS: [(&str, &str); 3] =
    [("plant", "Everyday commands"), ("open", "Monitoring and troubleshooting"), ("grow", "Administration")];

/// Returns `root` with a help that groups its commands. The examples are left to the man page, to save lines.
/// `terminal_width` is `None` if the help goes to no terminal.
pub(crate) fn with_grouped_help(root: clap::Command, terminal_width: Option<usize>) -> clap::Command {
    let header = root.get_styles().get_header();
    let literal = root.get_styles().get_literal();
    let width = root.get_subcommands().map(|command| command.get_name().len()).max().unwrap_or_default();
    let mut template = "{about}\n\n{usage-heading} {usage}\n".to_owned();
    for command in root.get_subcommands().filter(|command| !command.is_hide_set()) {
        let name = command.get_name();
        if let Some((_, heading)) = HEADINGS.iter().find(|(first, _)| *first == name) {
            template.push_str(&format!("\n{header}{heading}:{header:#}\n"));
        }
        let about = command.get_about().unwrap_or_default().to_string();
        let margin = " ".repeat(width + 4);
        let about = wrap_after(&margin, &about, margin.len(), terminal_width.unwrap_or(usize::MAX));
        template.push_str(&format!("  {literal}{name:width$}{literal:#}  {}\n", about.trim_start()));
    }
    template.push_str(&format!("\n{header}Global options:{header:#}\n{{options}}"));

    let root = root.help_template(template);
    match terminal_width {
        Some(width) => root.term_width(width).mut_subcommands(with_whole_examples),
        None => root,
    }
}

/// Moves the examples of `command` and its subcommands into their templates, which clap does not wrap.
fn with_whole_examples(command: clap::Command) -> clap::Command {
    let command = command.mut_subcommands(with_whole_examples);
    let Some(examples) = command.get_after_help().map(ToString::to_string) else { return command };
    command.help_template(format!("{OPTIONS_TEMPLATE}\n\n{examples}"))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::commands::Cli;
    use crate::golden::assert_text_matches_golden_file;
    use crate::ui::terminal::TESTED_WIDTHS;

    #[test]
    fn help_fits_a_phone_and_a_small_window_and_keeps_each_example_on_one_line() {
        let mut text = String::new();
        for width in TESTED_WIDTHS {
            for line in ["morpheus --help", "morpheus doctor --help"] {
                let root = with_grouped_help(Cli::command(), Some(width));
                let help = root.try_get_matches_from(line.split(' ')).unwrap_err();
                text.push_str(&format!("$ {line}  # {width} columns\n{help}\n"));
            }
        }
        assert_text_matches_golden_file("help.txt", &text);
    }
}

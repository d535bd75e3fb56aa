//! The top-level help, which lists the commands by task.
//!
//! clap has only one heading for all subcommands. This module therefore renders the list from the commands' definitions,
//! in their order.

/// The first command of each group, and the group's heading.
const HEADINGS: [(&str, &str); 3] =
    [("plant", "Everyday commands"), ("open", "Monitoring and troubleshooting"), ("grow", "Administration")];

/// Returns `root` with a help that groups its commands. The examples are left to the man page, to save lines.
pub(crate) fn with_grouped_help(root: clap::Command) -> clap::Command {
    let header = root.get_styles().get_header();
    let literal = root.get_styles().get_literal();
    let width = root.get_subcommands().map(|command| command.get_name().len()).max().unwrap_or_default();
    let mut template = "{about}\n\n{usage-heading} {usage}\n".to_owned();
    for command in root.get_subcommands().filter(|command| !command.is_hide_set()) {
        let name = command.get_name();
        if let Some((_, heading)) = HEADINGS.iter().find(|(first, _)| *first == name) {
            template.push_str(&format!("\n{header}{heading}:{header:#}\n"));
        }
        let about = command.get_about().unwrap_or_default();
        template.push_str(&format!("  {literal}{name:width$}{literal:#}  {about}\n"));
    }
    template.push_str(&format!("\n{header}Global options:{header:#}\n{{options}}"));
    root.help_template(template)
}

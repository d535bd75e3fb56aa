//! The top-level help, which lists the commands by task.
//!
//! clap has only one heading for all subcommands. Each command therefore names its [`HelpGroup`] as its display order,
//! and this module renders the list from the commands' definitions.

/// A heading of the top-level help. The values are above the display orders that clap assigns by itself.
#[derive(Debug, Clone, Copy)]
pub(super) enum HelpGroup {
    Everyday = 100,
    Monitoring,
    Administration,
}

const HEADINGS: [(HelpGroup, &str); 3] = [
    (HelpGroup::Everyday, "Everyday commands"),
    (HelpGroup::Monitoring, "Monitoring and troubleshooting"),
    (HelpGroup::Administration, "Administration"),
];

/// Returns `root` with a help that groups its commands. The examples are left to the man page, to save lines.
pub(crate) fn with_grouped_help(root: clap::Command) -> clap::Command {
    let header = root.get_styles().get_header();
    let literal = root.get_styles().get_literal();
    let width = root.get_subcommands().map(|command| command.get_name().len()).max().unwrap_or_default();
    let mut template = "{about}\n\n{usage-heading} {usage}\n".to_owned();
    for (group, heading) in HEADINGS {
        template.push_str(&format!("\n{header}{heading}:{header:#}\n"));
        for command in root.get_subcommands().filter(|command| command.get_display_order() == group as usize)
        {
            let name = command.get_name();
            let about = command.get_about().unwrap_or_default();
            template.push_str(&format!("  {literal}{name:width$}{literal:#}  {about}\n"));
        }
    }
    template.push_str(&format!("\n{header}Global options:{header:#}\n{{options}}"));
    root.help_template(template)
}

//! Generates docs/reference/commands.md and the man pages from the command lines of both programs.

use std::collections::BTreeMap;

#[cfg(feature = "manual")]
use anyhow::Context as _;
use clap::builder::PossibleValue;
use clap::{Arg, ArgAction, Command};

const COMMAND_REFERENCE: &str = "docs/reference/commands.md";
const INTRODUCTION: &str = "# Commands

<!-- This page is generated. To update it, run: make manual -->

For examples, run a command with `--help`.";
/// The heading under which both programs list the options that every command accepts.
const GLOBAL_HEADING: &str = "Global options";

/// The descriptions of arguments by their labels, such as `--timeout <DURATION>`.
type Descriptions = BTreeMap<String, String>;

/// Overwrites docs/reference/commands.md with the generated command reference.
#[cfg(feature = "manual")]
pub(crate) fn write_command_reference() -> anyhow::Result<()> {
    let path = crate::workspace::root().join(COMMAND_REFERENCE);
    std::fs::write(&path, command_reference()).with_context(|| format!("cannot write {}", path.display()))
}

/// Writes one man page per command into `directory`, which is created if necessary.
#[cfg(feature = "manual")]
pub(crate) fn write_man_pages(directory: &std::path::Path) -> anyhow::Result<()> {
    std::fs::create_dir_all(directory).with_context(|| format!("cannot create {}", directory.display()))?;
    for command in commands() {
        clap_mangen::generate_to(command, directory)
            .with_context(|| format!("cannot write man pages to {}", directory.display()))?;
    }
    Ok(())
}

fn commands() -> [Command; 2] {
    [morpheus::testing::command_line(), forest_agent::testing::command_line()]
}

/// Renders the help of all morpheus and forest-agent commands as one Markdown document.
fn command_reference() -> String {
    format!("{INTRODUCTION}\n\n{}\n", commands().map(render_program).join("\n\n"))
}

fn render_program(program: Command) -> String {
    let mut program = program.disable_help_subcommand(true);
    // This gives each command its full name and the options that it inherits.
    program.build();
    let commands = runnable_commands(&program);
    let arguments = commands.iter().flat_map(|command| documented_arguments(command));
    let (global, others): (Vec<_>, Vec<_>) = arguments.partition(|argument| is_global(argument));
    let global: Descriptions = global.into_iter().map(describe).collect();
    let shared = shared_descriptions(&others);
    let render_list = |descriptions: &Descriptions| {
        descriptions.iter().map(|(label, text)| list_item(label, text)).collect::<Vec<_>>().join("\n")
    };
    let mut blocks = vec![
        format!("## {}", program.get_name()),
        "Every command accepts these options:".to_owned(),
        render_list(&global),
        "Several commands share these arguments and options:".to_owned(),
        render_list(&shared),
    ];
    blocks.extend(commands.iter().map(|command| render_command(command, &shared)));
    blocks.join("\n\n")
}

fn render_command(command: &Command, shared: &Descriptions) -> String {
    let mut items = Vec::new();
    let mut shared_options = Vec::new();
    for argument in documented_arguments(command).filter(|argument| !is_global(argument)) {
        let (label, text) = describe(argument);
        if shared.get(&label) != Some(&text) {
            items.push(list_item(&label, &text));
        } else if let Some(name) = argument.get_long() {
            shared_options.push(format!("`--{name}`"));
        }
    }
    if !shared_options.is_empty() {
        items.push(format!("- Shared: {}", shared_options.join(", ")));
    }
    let about = command.get_long_about().or(command.get_about()).unwrap_or_default();
    let usage = command.clone().render_usage().to_string();
    let section = format!(
        "### {}\n\n{about}\n\n`{}`\n\n{}",
        command.get_bin_name().unwrap_or_default(),
        usage.trim_start_matches("Usage: "),
        items.join("\n")
    );
    section.trim_end().to_owned()
}

/// Returns the visible commands at any depth, except those that only group others.
fn runnable_commands(command: &Command) -> Vec<&Command> {
    if !command.has_subcommands() {
        return vec![command];
    }
    command.get_subcommands().filter(|nested| !nested.is_hide_set()).flat_map(runnable_commands).collect()
}

fn documented_arguments(command: &Command) -> impl Iterator<Item = &Arg> {
    command.get_arguments().filter(|argument| {
        !argument.is_hide_set() && !matches!(argument.get_action(), ArgAction::Help | ArgAction::Version)
    })
}

fn is_global(argument: &Arg) -> bool {
    argument.get_help_heading() == Some(GLOBAL_HEADING)
}

/// Returns the most frequent description of each label, if it occurs more than once.
fn shared_descriptions(arguments: &[&Arg]) -> Descriptions {
    let mut counts = BTreeMap::new();
    for argument in arguments {
        *counts.entry(describe(argument)).or_insert(0) += 1;
    }
    let mut repeated: Vec<_> = counts.into_iter().filter(|(_, count)| *count > 1).collect();
    repeated.sort_by_key(|(_, count)| *count);
    let mut shared = Descriptions::new();
    // A more frequent description replaces a rarer one.
    shared.extend(repeated.into_iter().map(|(description, _)| description));
    shared
}

/// Returns the label of `argument` and its description.
fn describe(argument: &Arg) -> (String, String) {
    let short = argument.get_short().map(|short| format!("-{short}, ")).unwrap_or_default();
    let mut text = argument.get_help().unwrap_or_default().to_string();
    if argument.get_action().takes_values() {
        let values = argument.get_possible_values();
        let names: Vec<_> =
            values.iter().filter(|value| !value.is_hide_set()).map(PossibleValue::get_name).collect();
        if names.iter().any(|name| !text.contains(name)) {
            text.push_str(&format!(" ({})", names.join(", ")));
        }
        if let [default] = argument.get_default_values()
            && !argument.is_hide_default_value_set()
        {
            text.push_str(&format!(" (default: {})", default.to_string_lossy()));
        }
    }
    (format!("{short}{argument}"), text)
}

fn list_item(label: &str, text: &str) -> String {
    format!("- `{label}`: {text}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reference_names_nested_commands_in_full_and_omits_hidden_ones() {
        let reference = command_reference();
        assert!(reference.contains("\n### morpheus auth operator add\n"));
        for hidden in ["morpheus version", "morpheus help", "forest-agent rpc", "forest-agent check-state"] {
            assert!(!reference.contains(&format!("### {hidden}")), "{hidden}");
        }
    }

    #[test]
    fn shared_option_is_described_once_unless_a_command_gives_it_another_meaning() {
        let command = |name: &'static str, help: &'static str| {
            Command::new(name).arg(Arg::new("force").long("force").action(ArgAction::SetTrue).help(help))
        };
        let commands = [command("add", "Overwrite"), command("copy", "Overwrite"), command("stop", "Kill")];

        let reference = render_program(Command::new("tool").subcommands(commands));

        assert_eq!(reference.matches("Overwrite").count(), 1, "{reference}");
        assert_eq!(reference.matches("- Shared: `--force`").count(), 2, "{reference}");
        assert!(reference.ends_with("- `--force`: Kill"), "{reference}");
    }

    #[test]
    fn committed_command_reference_matches_the_one_generated_from_the_cli_definitions() {
        let committed = std::fs::read_to_string(crate::workspace::root().join(COMMAND_REFERENCE)).unwrap();
        assert!(committed == command_reference(), "{COMMAND_REFERENCE} is out of date; run `make manual`");
    }
}

//! Parses the command line and reports usage errors.

use std::ffi::OsString;
use std::io;
use std::process::ExitCode;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{CommandFactory as _, FromArgMatches as _};

use crate::commands::{Cli, Command, with_grouped_help};
use crate::error::{CliError, CliExitCode};
use crate::ui;

/// Verbs that other tools use, with the subcommands that may have the same meaning here. They are not aliases, because
/// the arguments differ and a guess must not destroy a forest.
const FOREIGN_VERBS: [(&[&str], &[&str]); 7] = [
    (&["create", "new"], &["plant", "add"]),
    (&["delete", "destroy", "remove", "rm"], &["teardown", "remove", "delete"]),
    (&["scale", "resize"], &["grow", "shrink"]),
    (&["ls", "ps"], &["list"]),
    (&["shell", "exec"], &["ssh"]),
    (&["up"], &["plant", "node start"]),
    (&["down"], &["node stop"]),
];

/// A command line that runs no command: a request for help or the version, or a usage error.
#[derive(Debug)]
pub struct CliParseEarlyExit {
    error: clap::Error,
    json: bool,
}

/// Parses the command line, and returns it together with the effective arguments.
///
/// If only the forest name is missing, the default forest that the callback returns is appended. `teardown`,
/// `shrink` and `node replace` destroy data, so they always require an explicit name.
///
/// # Errors
/// Returns a [`CliParseEarlyExit`] for a usage error, and also if help or the version was requested.
pub fn parse(
    arguments: impl IntoIterator<Item = OsString>,
    default_forest: impl FnOnce() -> Option<String>,
) -> Result<(Cli, Vec<OsString>), Box<CliParseEarlyExit>> {
    let mut arguments: Vec<OsString> = arguments.into_iter().collect();
    let parsed = try_parse(&arguments);
    if parsed.as_ref().is_err_and(is_missing_forest_error)
        && let Some(forest) = default_forest()
    {
        arguments.push(forest.into());
        if let Ok(cli) = try_parse(&arguments)
            && !matches!(cli.command, Command::Teardown(_) | Command::Shrink(_))
        {
            return Ok((cli, arguments));
        }
    }

    match parsed {
        Ok(cli) => Ok((cli, arguments)),
        Err(mut error) => {
            suggest_commands(&mut error, &arguments);
            let json = arguments.iter().any(|argument| argument == "--json");
            Err(Box::new(CliParseEarlyExit { error, json }))
        }
    }
}

fn try_parse(arguments: &[OsString]) -> Result<Cli, clap::Error> {
    let command = with_grouped_help(Cli::command(), ui::terminal::width_of(io::stdout()));
    Cli::from_arg_matches(&command.try_get_matches_from(arguments)?)
}

/// Replaces clap's suggestion, which is based on spelling, if the unknown subcommand is a verb of another tool or the
/// name of a nested command.
fn suggest_commands(error: &mut clap::Error, arguments: &[OsString]) {
    let Some(ContextValue::String(typed)) = error.get(ContextKind::InvalidSubcommand) else { return };

    let mut root = Cli::command().disable_help_subcommand(true);
    // This gives each command its full name, such as `morpheus backup restore`.
    root.build();
    let preceding = arguments.iter().take_while(|argument| argument.to_str() != Some(typed.as_str()));
    let parent = preceding.fold(&root, |parent, argument| parent.find_subcommand(argument).unwrap_or(parent));

    let equivalents = FOREIGN_VERBS
        .into_iter()
        .filter(|(verbs, _)| verbs.contains(&typed.as_str()))
        .flat_map(|(_, subcommands)| subcommands)
        .filter_map(|path| path.split(' ').try_fold(parent, clap::Command::find_subcommand));
    let suggestions: Vec<String> = equivalents
        .chain(find_nested_commands(parent, typed))
        .filter_map(clap::Command::get_bin_name)
        .map(str::to_owned)
        .collect();
    if !suggestions.is_empty() {
        error.insert(ContextKind::SuggestedSubcommand, ContextValue::Strings(suggestions));
    }
}

/// Returns the commands called `name` at any depth below `parent`.
fn find_nested_commands<'a>(parent: &'a clap::Command, name: &str) -> Vec<&'a clap::Command> {
    let deeper = parent.get_subcommands().flat_map(|command| find_nested_commands(command, name));
    parent.find_subcommand(name).into_iter().chain(deeper).collect()
}

fn is_missing_forest_error(err: &clap::Error) -> bool {
    let missing = err.get(ContextKind::InvalidArg);
    err.kind() == ErrorKind::MissingRequiredArgument
        && matches!(missing, Some(ContextValue::Strings(names)) if names.as_slice() == ["<FOREST>"])
}

impl CliParseEarlyExit {
    /// Prints help to stdout or a usage error to stderr, and returns the exit code. If machine-readable output was
    /// requested, the error goes to stdout as JSON.
    pub fn print(&self) -> ExitCode {
        if self.json && self.error.use_stderr() {
            let error = CliError::usage(self.error.render().to_string().trim());
            let text = ui::to_json(&error.to_output());
            // The exit code reports the failure even if printing fails.
            let _ = ui::print_stdout(&format!("{text:#}"));
            return ExitCode::from(CliExitCode::Usage as u8);
        }

        if self.error.use_stderr() {
            let _ = self.error.print();
            if is_missing_forest_error(&self.error) {
                ui::print_stderr("\nto see the existing forests, run `morpheus list`", "\n");
            }
            return ExitCode::from(CliExitCode::Usage as u8);
        }

        let exit = match self.error.print() {
            Err(err) if err.kind() != io::ErrorKind::BrokenPipe => {
                let message = format!("failed to write to standard output: {err}");
                ui::print_stderr(ui::Text::labelled("error: ", message), "\n");
                CliExitCode::Failed
            }
            _ => CliExitCode::Success,
        };
        ExitCode::from(exit as u8)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_line(line: &str) -> Result<Cli, Box<CliParseEarlyExit>> {
        parse(line.split(' ').map(OsString::from), || Some("grove".to_owned())).map(|(cli, _)| cli)
    }

    #[test]
    fn usage_error_is_json_when_machine_readable_output_was_requested() {
        for (line, json) in [
            ("morpheus statsu --json", true),
            ("morpheus statsu json", false),
            ("morpheus status grove --json --unknown", true),
        ] {
            assert_eq!(parse_line(line).unwrap_err().json, json, "{line}");
        }
    }

    #[test]
    fn default_forest_is_used_when_none_is_named_except_for_destructive_commands() {
        assert!(
            matches!(parse_line("morpheus status").unwrap().command, Command::Status(args) if args.forest == "grove")
        );
        assert!(
            matches!(parse_line("morpheus logs -f").unwrap().command, Command::Logs(args) if args.forest == "grove")
        );
        assert!(
            matches!(parse_line("morpheus status elm").unwrap().command, Command::Status(args) if args.forest == "elm")
        );
        for line in ["morpheus teardown", "morpheus teardown --yes", "morpheus shrink", "morpheus statsu"] {
            parse_line(line).unwrap_err();
        }
    }

    #[test]
    fn only_repairs_and_removals_run_without_the_lock_on_a_full_share() {
        let runs = |line: &str| {
            parse_line(&format!("morpheus {line}")).unwrap().command.lock_policy().runs_on_full_share()
        };
        for line in ["teardown grove", "node repair grove", "backup restore grove --from latest"] {
            assert!(runs(line), "{line}");
        }
        for line in ["apply -f grove.yaml", "grow grove --nodes 1", "plant local", "user remove grove shop"] {
            assert!(!runs(line), "{line}");
        }
    }
}

//! Parses the command line and reports usage errors.

use std::ffi::OsString;
use std::io;
use std::process::ExitCode;

use clap::Parser;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use forest_core::reason::Reason;
use serde_json::json;

use crate::commands::{Cli, Command};
use crate::failure::{Exit, Failure};
use crate::ui;

/// A command line that runs no command: a request for help or the version, or a usage error.
#[derive(Debug)]
pub struct Refusal {
    clap: clap::Error,
    json: bool,
}

/// Parses the command line, and returns it together with the effective arguments.
///
/// If only the forest name is missing, the default forest that the callback returns is appended. `teardown` and
/// `shrink` destroy data, so they always require an explicit name.
///
/// # Errors
/// Returns a [`Refusal`] for a usage error, and also if help or the version was requested.
pub fn parse(
    arguments: impl IntoIterator<Item = OsString>,
    usual: impl FnOnce() -> Option<String>,
) -> Result<(Cli, Vec<OsString>), Box<Refusal>> {
    let mut arguments: Vec<OsString> = arguments.into_iter().collect();
    let parsed = Cli::try_parse_from(&arguments);
    if parsed.as_ref().is_err_and(lacks_a_forest)
        && let Some(forest) = usual()
    {
        arguments.push(forest.into());
        let meant = Cli::try_parse_from(&arguments).ok();
        if let Some(cli) =
            meant.filter(|cli| !matches!(cli.command, Command::Teardown(_) | Command::Shrink(_)))
        {
            return Ok((cli, arguments));
        }
    }
    match parsed {
        Ok(cli) => Ok((cli, arguments)),
        Err(clap) => Err(Box::new(Refusal { clap, json: is_for_programs(&arguments) })),
    }
}

/// Returns whether an unparsable command line requests JSON or YAML. A JSON error serves both, because JSON is valid
/// YAML.
fn is_for_programs(arguments: &[OsString]) -> bool {
    let words: Vec<_> = arguments.iter().map(|word| word.to_string_lossy()).collect();
    let forms = ["json", "yaml"];
    let alone = |word: &str| {
        let form = word.strip_prefix("--output=").or_else(|| word.strip_prefix("-o"));
        word == "--json" || form.is_some_and(|form| forms.contains(&form.trim_start_matches('=')))
    };
    words.iter().any(|word| alone(word))
        || words.windows(2).any(|pair| ["-o", "--output"].contains(&&*pair[0]) && forms.contains(&&*pair[1]))
}

fn lacks_a_forest(err: &clap::Error) -> bool {
    let lacks = err.get(ContextKind::InvalidArg);
    err.kind() == ErrorKind::MissingRequiredArgument
        && matches!(lacks, Some(ContextValue::Strings(names)) if names.as_slice() == ["<FOREST>"])
}

impl Refusal {
    /// Prints help to stdout or a usage error to stderr, and returns the exit code. If machine-readable output was
    /// requested, the error goes to stdout as JSON.
    pub fn show(&self) -> ExitCode {
        if self.json && self.clap.use_stderr() {
            let failure = Failure::new(Reason::Usage, self.clap.render().to_string().trim());
            let text = json!({"error": failure.json()});
            // The exit code reports the failure even if printing fails.
            let _ = ui::print(&format!("{text:#}"));
            return ExitCode::from(Exit::Usage as u8);
        }
        let exit = match self.clap.print() {
            _ if self.clap.use_stderr() => {
                if lacks_a_forest(&self.clap) {
                    ui::note("\nto see the existing forests, run `morpheus list`", "\n");
                }
                Exit::Usage
            }
            Err(err) if err.kind() != io::ErrorKind::BrokenPipe => {
                ui::note(&format!("error: failed to write to standard output: {err}"), "\n");
                Exit::Failed
            }
            _ => Exit::Done,
        };
        ExitCode::from(exit as u8)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(line: &str) -> Result<Cli, Box<Refusal>> {
        parse(line.split(' ').map(OsString::from), || Some("grove".to_owned())).map(|(cli, _)| cli)
    }

    #[test]
    fn usage_error_is_json_when_machine_readable_output_was_requested() {
        for (line, json) in [
            ("morpheus statsu --json", true),
            ("morpheus statsu -o json", true),
            ("morpheus statsu -oyaml", true),
            ("morpheus statsu --output=json", true),
            ("morpheus statsu -o wide", false),
            ("morpheus statsu json", false),
            ("morpheus status grove --json -o yaml", true),
        ] {
            assert_eq!(parsed(line).unwrap_err().json, json, "{line}");
        }
    }

    #[test]
    fn default_forest_is_used_when_none_is_named_except_for_destructive_commands() {
        assert!(
            matches!(parsed("morpheus status").unwrap().command, Command::Status(args) if args.forest == "grove")
        );
        assert!(
            matches!(parsed("morpheus logs -f").unwrap().command, Command::Logs(args) if args.forest == "grove")
        );
        assert!(
            matches!(parsed("morpheus status elm").unwrap().command, Command::Status(args) if args.forest == "elm")
        );
        for refused in ["morpheus teardown", "morpheus teardown --yes", "morpheus shrink", "morpheus statsu"]
        {
            parsed(refused).unwrap_err();
        }
    }
}

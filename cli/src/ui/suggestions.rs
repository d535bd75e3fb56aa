//! Adapts the commands that messages suggest to the operator's command line and to the forest's provider, so that they
//! work when they are pasted. [`forest_core::diagnosis::suggested_command`] describes how a message marks them.

use std::io::{self, IsTerminal as _};
use std::path::Path;

use forest_basics::build::link_docs;
use forest_core::diagnosis::ForestReach;
use forest_core::diagnosis::suggested_command::{
    AdaptedCommand, adapt_commands, equivalent_for_unmanaged_forest, fill_placeholder, quote_if_needed,
    with_config_option,
};
use serde_json::Value;

use crate::host::environment::EnvironmentVariables;

/// The keys of JSON output whose values are sentences for the operator.
const MESSAGE_KEYS: [&str; 2] = ["message", "next"];

/// What a suggested command needs in order to work for this operator.
#[derive(Debug, Clone, Default)]
pub(crate) struct SuggestionContext {
    /// The path by which morpheus was started, if a shell would not find it by name.
    program: Option<String>,
    /// Value of `--config`.
    config: Option<String>,
    /// The forest that the command works on.
    pub(super) forest: Option<String>,
    pub(super) reach: Option<ForestReach>,
}

impl SuggestionContext {
    /// Creates the context of a process that was started as `program`.
    pub(super) fn new(program: Option<&String>, config: Option<&Path>, env: &EnvironmentVariables) -> Self {
        let is_in_path = || {
            std::env::split_paths(env.get("PATH").unwrap_or_default())
                .any(|dir| dir.join("morpheus").is_file())
        };
        // Cron and other programs use an absolute path, and their PATH says nothing about that of the reader.
        let was_typed = |program: &str| !program.starts_with('/') || io::stderr().is_terminal();
        let program = match program {
            Some(program) if was_typed(program) && !is_in_path() => Some(quote_if_needed(program)),
            _ => None,
        };

        Self { program, config: config.map(|path| path.display().to_string()), ..Self::default() }
    }

    /// Returns `text` with its commands adapted, and with links to the documentation that it cites.
    pub(crate) fn adapt(&self, text: &str) -> String {
        let text = fill_placeholder(text, "FOREST", self.forest.as_deref().unwrap_or("FOREST"));
        let text = adapt_commands(&text, |command| self.adapt_to_provider(command.line));
        adapt_commands(&link_docs(&text), |command| self.adapt_to_operator(command.line).map(Into::into))
    }

    /// Returns the command `line` in its adapted form. Where or when to run it follows as a comment.
    pub(super) fn adapt_command(&self, line: &str) -> String {
        let AdaptedCommand { line, remark } = self.adapt_to_provider(line).unwrap_or(line.to_owned().into());
        let line = self.adapt_to_operator(&line).unwrap_or(line);
        match remark {
            Some(remark) => format!("{line}  # {}", self.adapt(&remark)),
            None => line,
        }
    }

    /// Adapts the commands in the messages of a JSON result.
    pub(super) fn adapt_json(&self, value: &mut Value) {
        match value {
            Value::Array(items) => {
                for item in items {
                    self.adapt_json(item);
                }
            }
            Value::Object(entries) => {
                for (key, value) in entries {
                    match value {
                        Value::String(text) if MESSAGE_KEYS.contains(&key.as_str()) => {
                            *text = self.adapt(text);
                        }
                        other => self.adapt_json(other),
                    }
                }
            }
            _ => {}
        }
    }

    fn adapt_to_operator(&self, line: &str) -> Option<String> {
        let arguments = line.strip_prefix("morpheus ")?;
        let line = format!("{} {arguments}", self.program.as_deref().unwrap_or("morpheus"));
        Some(match &self.config {
            Some(path) => with_config_option(&line, path),
            None => line,
        })
    }

    fn adapt_to_provider(&self, line: &str) -> Option<AdaptedCommand> {
        let forest = self.forest.as_deref()?;
        let reach = self.reach?;
        if reach == ForestReach::Unmanaged && !line.starts_with("nats ") {
            return equivalent_for_unmanaged_forest(line, forest);
        }
        reach.adapt_nats_command(line, forest)
    }
}

#[cfg(test)]
mod tests {
    use forest_core::diagnosis::suggested_command::for_node;

    use super::*;

    fn context(reach: ForestReach) -> SuggestionContext {
        SuggestionContext { forest: Some("grove".to_owned()), reach: Some(reach), ..Default::default() }
    }

    #[test]
    fn suggestion_repeats_the_program_path_and_the_config_option() {
        let program = "./morpheus".to_owned();
        let context =
            SuggestionContext::new(Some(&program), Some("a.yaml".as_ref()), &EnvironmentVariables::default());
        assert_eq!(
            context.adapt("locked by `grow`; `morpheus list` shows more"),
            "locked by `grow`; `./morpheus list --config a.yaml` shows more"
        );
    }

    #[test]
    fn command_for_a_node_goes_through_morpheus_unless_the_node_was_set_up_by_hand() {
        let message = for_node("run `forest-agent rejoin`", "n2");
        assert_eq!(
            context(ForestReach::Remote).adapt(&message),
            "run `morpheus ssh grove n2 -- forest-agent rejoin`"
        );
        assert_eq!(context(ForestReach::Unmanaged).adapt(&message), "run `sudo forest-agent rejoin` on n2");
    }

    #[test]
    fn command_on_a_line_of_its_own_says_in_a_comment_where_to_run_it() {
        let adapt = |reach| context(reach).adapt_command("morpheus logs grove n2");
        assert_eq!(adapt(ForestReach::Remote), "morpheus logs grove n2");
        assert_eq!(adapt(ForestReach::Unmanaged), "sudo journalctl -u forest-agent  # on n2");
    }

    #[test]
    fn nats_command_says_how_to_reach_the_forest() {
        let adapt = |reach| context(reach).adapt("run `nats stream info A`");
        let local = ForestReach::Local("127.1.1.1:4222".parse().ok());
        assert_eq!(adapt(local), "run `nats stream info A --no-context --server 127.1.1.1:4222`");
        assert_eq!(
            adapt(ForestReach::Unmanaged),
            "run `nats stream info A --no-context --server 127.0.0.1:4222` on a running node of grove"
        );
        assert!(adapt(ForestReach::Remote).contains("(while `morpheus connect grove --port "));
    }

    #[test]
    fn server_is_named_before_the_end_of_the_options() {
        let adapted =
            context(ForestReach::Local("127.1.1.1:4222".parse().ok())).adapt("`nats stream info -- -a`");
        assert_eq!(adapted, "`nats stream info --no-context --server 127.1.1.1:4222 -- -a`");
    }

    #[test]
    fn nats_command_for_an_account_names_a_context_of_the_forest() {
        let adapted = context(ForestReach::Remote).adapt("run `nats --context CONTEXT stream info A`");
        assert_eq!(adapted, "run `nats --context grove.USER stream info A`");
    }
}

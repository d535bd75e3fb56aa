//! Finds the commands in a message, so that they can be adapted to the reader. The module is pure.
//!
//! Most messages are written where the forest, its provider and the reader's command line are unknown, and many come
//! from another machine. They therefore follow a convention: a command is in backticks, and `FOREST` stands for the
//! forest's name. The program that prints a message completes it.
//!
//! The words around a command have no meaning here. A message that only names a command leaves out the program, as in
//! "locked by `grow`".

use std::ops::Range;

use forest_basics::sanitize;

use crate::nats::account::{DEFAULT_ACCOUNT, account_of, unqualified};

/// The programs whose commands are recognized.
const PROGRAMS: [&str; 3] = ["morpheus", "forest-agent", "nats"];

/// A command in a message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommandInText<'a> {
    /// The command line, without backticks.
    pub line: &'a str,
    /// The position of `line` in the message, in bytes.
    range: Range<usize>,
}

/// The replacement for a command in a message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AdaptedCommand {
    /// The new command line.
    pub line: String,
    /// Where or when to run it, such as `on that node`.
    pub remark: Option<String>,
}

impl From<String> for AdaptedCommand {
    fn from(line: String) -> Self {
        Self { line, remark: None }
    }
}

/// Returns the commands in `text`, in their order.
#[must_use]
pub fn find_commands(text: &str) -> Vec<CommandInText<'_>> {
    let is_command = |line: &str| {
        let line = line.strip_prefix("sudo ").unwrap_or(line);
        line.split_once(' ').is_some_and(|(program, _)| PROGRAMS.contains(&program))
    };

    let backticks: Vec<_> = text.match_indices('`').map(|(index, _)| index).collect();
    let mut commands = Vec::new();
    for pair in backticks.windows(2) {
        let range = pair[0] + 1..pair[1];
        let line = &text[range.clone()];
        if is_command(line) && !line.contains('\n') {
            commands.push(CommandInText { line, range });
        }
    }
    commands
}

/// Replaces each command in `text` for which `adapt` returns a replacement.
pub fn adapt_commands(text: &str, adapt: impl Fn(&CommandInText<'_>) -> Option<AdaptedCommand>) -> String {
    let mut adapted = text.to_owned();
    // Working backwards keeps the positions of the remaining commands valid.
    for command in find_commands(text).into_iter().rev() {
        let Some(AdaptedCommand { line, remark }) = adapt(&command) else { continue };
        if let Some(remark) = remark {
            // The remark follows the closing backtick.
            adapted.insert_str(command.range.end + 1, &format!(" {remark}"));
        }
        adapted.replace_range(command.range, &line);
    }
    adapted
}

/// Replaces the argument `placeholder`, such as `NODE`, with `value` in the commands in `text`.
///
/// Clients choose the names of streams, and nodes report their own ids. A value that a shell could interpret is
/// therefore not filled in. One that looks like an option is filled in only for `nats`, after `--`.
#[must_use]
pub fn fill_placeholder(text: &str, placeholder: &str, value: &str) -> String {
    if !is_plain_argument(value) {
        return text.to_owned();
    }
    let looks_like_option = value.starts_with('-') || unqualified(value).starts_with('-');
    adapt_commands(text, |command| {
        // The `nats` tool takes no forest, but a stream may have that name.
        let is_nats = command.line.starts_with("nats ");
        if placeholder == "FOREST" && is_nats || looks_like_option && !is_nats {
            return None;
        }

        let mut words: Vec<_> = command.line.split(' ').collect();
        if looks_like_option && !words.contains(&"--") {
            let start = words.iter().position(|word| *word == placeholder)?;
            let count = words[start..].iter().take_while(|word| !word.starts_with('-')).count();
            let arguments: Vec<_> = words.drain(start..start + count).collect();
            words.push("--");
            words.extend(arguments);
        }
        let words = words.into_iter().map(|word| if word == placeholder { value } else { word });
        Some(words.collect::<Vec<_>>().join(" ").into())
    })
}

/// Adapts the `nats` commands in `text` to the account of `object`, which starts with the qualified name of a stream.
#[must_use]
pub fn adapt_to_account(text: &str, object: &str) -> String {
    let account = account_of(object);
    adapt_commands(text, |command| {
        let line = command.line.strip_prefix("nats ")?;
        if account == DEFAULT_ACCOUNT || !is_plain_argument(account) {
            return None;
        }

        let line = format!("nats --context CONTEXT {}", line.replace(&format!(" {account}/"), " "));
        Some(AdaptedCommand {
            line,
            remark: Some(format!("with the context of a user of account {account}")),
        })
    })
}

/// Returns what to run in place of the command `line` if the nodes of `forest` were set up by hand, so that morpheus has
/// no access to their machines. Returns `None` if the command has no equivalent, needs no such access or is not about `forest`.
#[must_use]
pub fn equivalent_for_unmanaged_forest(line: &str, forest: &str) -> Option<AdaptedCommand> {
    const IN_TURN: &str = "one node after another";
    let arguments: Vec<&str> = line.strip_prefix("morpheus ")?.split(' ').collect();
    if !arguments.contains(&forest) {
        return None;
    }

    let agent =
        |command: &str, options: &[&str]| [&["forest-agent", command][..], options].concat().join(" ");
    let (command, place) = match *arguments.as_slice() {
        ["connect", _] => return Some("ssh -N -L 4222:127.0.0.1:4222 USER@HOST".to_owned().into()),
        ["connect", _, "--port", port] => {
            return Some(format!("ssh -N -L {port}:127.0.0.1:4222 USER@HOST").into());
        }
        ["node", "repair", ..] => ("systemctl start forest-agent".to_owned(), "the affected node"),
        ["logs", _] => ("journalctl -u forest-agent".to_owned(), "the affected node"),
        ["logs", _, "--errors"] => ("journalctl -u forest-agent -p warning".to_owned(), "the affected node"),
        ["logs", _, node, "--errors"] => ("journalctl -u forest-agent -p warning".to_owned(), node),
        ["logs", _, node] => ("journalctl -u forest-agent".to_owned(), node),
        ["node", "restart", _, node] => (agent("restart", &[]), node),
        ["node", "restart", ..] => (agent("restart", &[]), IN_TURN),
        ["grow", ..] => (agent("install", &[]), "a new machine (see docs/guides/hand-made.md)"),
        ["shrink", _, node, ref options @ ..] => (agent("leave", options), node),
        ["node", "replace", _, node, ..] => (agent("forget", &[node]), "another node"),
        // Unlike `teardown`, `uninstall --data` would delete the streams without asking.
        ["teardown", ..] => (agent("uninstall", &[]), "every node"),
        ["upgrade", _, "--agent-binary", _] => {
            (agent("upgrade", &["--agent", "URL", "--agent-sha256", "HEX"]), IN_TURN)
        }
        ["upgrade", ..] => (agent("upgrade", &["--engine", "URL", "--engine-sha256", "HEX"]), IN_TURN),
        // An agent lists its streams only for its own machine and its peers.
        ["stream", "list", _, ref options @ ..] => (agent("streams", options), "a node"),
        ["queue", command, _, ref options @ ..] => (agent(&format!("queue {command}"), options), "a node"),
        ["stream", command @ ("read" | "replay" | "verify" | "rebalance"), _, ref options @ ..] => {
            (agent(command, options), "a node")
        }
        ["ssh", _, node, "--", ref command @ ..] => (command.join(" "), node),
        _ => return None,
    };

    Some(AdaptedCommand { line: format!("sudo {command}"), remark: Some(format!("on {place}")) })
}

/// Adapts a message from the agent of `node`, so that the forest-agent commands in it can be run with morpheus.
#[must_use]
pub fn for_node(message: &str, node: &str) -> String {
    adapt_commands(message, |command| {
        let is_for_node = command.line.starts_with("forest-agent ");
        // The daemon would end with the session.
        if !is_for_node || command.line == "forest-agent run" {
            return None;
        }
        Some(format!("morpheus ssh FOREST {} -- {}", quote_if_needed(node), command.line).into())
    })
}

/// Quotes `word` so that a POSIX shell reads it as one literal argument.
#[must_use]
pub fn quote(word: &str) -> String {
    format!("'{}'", word.replace('\'', r"'\''"))
}

/// Formats an argument of a suggested command, quoting it only if necessary.
#[must_use]
pub fn quote_if_needed(argument: &str) -> String {
    if is_plain_argument(argument) { argument.to_owned() } else { sanitize::line(&quote(argument)) }
}

fn is_plain_argument(argument: &str) -> bool {
    !argument.is_empty() && argument.chars().all(|c| c.is_ascii_alphanumeric() || "-_./=:,@%+".contains(c))
}

/// Adds `--config` with `path` to a command line that does not have it, ahead of any arguments for another program.
#[must_use]
pub fn with_config_option(line: &str, path: &str) -> String {
    let (own, other) = line.split_at(line.find(" -- ").unwrap_or(line.len()));
    if own.contains(" --config") {
        return line.to_owned();
    }
    format!("{own} --config {}{other}", quote_if_needed(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_are_found_only_in_backticks() {
        let text = "locked by `grow`; set `address`, or run `morpheus list`\nnext:  morpheus config check\nnote: morpheus waits";
        let found: Vec<_> = find_commands(text).iter().map(|command| command.line).collect();
        assert_eq!(found, ["morpheus list"]);
    }

    #[test]
    fn placeholder_is_filled_only_in_commands_and_only_with_a_plain_value() {
        let text = "STREAM is full; run `nats stream purge STREAM`";
        assert_eq!(fill_placeholder(text, "STREAM", "LOGS"), "STREAM is full; run `nats stream purge LOGS`");
        for hostile in ["$(reboot)", "a;b", ""] {
            assert_eq!(fill_placeholder(text, "STREAM", hostile), text);
        }
    }

    #[test]
    fn name_that_looks_like_an_option_follows_the_end_of_the_options() {
        let text =
            fill_placeholder("`nats consumer reset STREAM CONSUMER --sequence 3`", "STREAM", "--force");
        assert_eq!(
            fill_placeholder(&text, "CONSUMER", "-c"),
            "`nats consumer reset --sequence 3 -- --force -c`"
        );
        assert_eq!(
            fill_placeholder("`nats stream info STREAM`", "STREAM", "a/-b"),
            "`nats stream info -- a/-b`"
        );
        assert_eq!(fill_placeholder("`morpheus logs FOREST`", "FOREST", "-x"), "`morpheus logs FOREST`");
    }

    #[test]
    fn config_option_is_quoted_and_added_once() {
        let line = with_config_option("morpheus ssh grove -- uptime", "my config");
        assert_eq!(line, "morpheus ssh grove --config 'my config' -- uptime");
        assert_eq!(with_config_option(&line, "my config"), line);
    }
}

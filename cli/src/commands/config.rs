//! `morpheus config`: shows and edits the configuration file.

use std::io::{BufRead, IsTerminal, stdin};
use std::path::{Path, PathBuf};

use clap::Subcommand;
use forest_basics::reason::Reason;
use forest_basics::secret::{BYTE_ORDER_MARK, Secret, find_stray_character};
use forest_basics::suggest::closest_match;
use forest_basics::yaml::raw::YamlNode;
use forest_basics::yaml::{ConfigError, edit};
use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};
use schemars::JsonSchema;
use serde::Serialize;

use crate::config::{self, CONFIG_KEYS, CliConfig, is_secret, legacy, locate_config};
use crate::error::CliError;
use crate::host::atomic_file;
use crate::host::environment::EnvironmentVariables;
use crate::ui::table::Table;
use crate::ui::{CliCommandResult, CommandResult, print_stderr};

/// The subcommands of `morpheus config` that read or edit the configuration file.
#[derive(Debug, Subcommand)]
pub enum ConfigFileCommand {
    /// Print the path of the configuration file in use
    #[command(after_help = "Examples:\n  morpheus config path")]
    Path,
    /// Print a configuration value; secrets are masked
    #[command(after_help = "Examples:\n  morpheus config get machine.provider")]
    Get {
        /// Configuration key, such as machine.provider
        key: String,
    },
    /// Set a configuration value; secrets are prompted for, or read from standard input
    #[command(after_help = "Examples:
  morpheus config set machine.provider hetzner
  morpheus config set secrets.hetzner_api_token")]
    Set {
        /// Configuration key, such as machine.provider
        key: String,
        /// New value of the configuration key; omit it to be prompted
        value: Option<String>,
    },
    /// Print all configuration values; secrets are masked
    #[command(after_help = "Examples:\n  morpheus config list")]
    List,
}

/// The location of the configuration file.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct ConfigPathOutput {
    pub(super) path: String,
    /// The name of the Storage Box that holds the registry. Only `config init cloud` prints it.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub(super) storage_box: Option<String>,
}

impl ConfigPathOutput {
    pub(super) fn new(path: &Path) -> Self {
        Self { path: path.display().to_string(), storage_box: None }
    }
}

/// One setting of the configuration file.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct ConfigValueOutput<'a> {
    key: &'a str,
    /// The value. Secrets are masked.
    value: &'a str,
    secret: bool,
}

/// All settings of the configuration file.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct ConfigListOutput<'a> {
    path: String,
    values: Vec<ConfigValueOutput<'a>>,
}

/// The setting that was changed.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct ConfigSetOutput<'a> {
    path: String,
    key: &'a str,
}

pub(super) fn run(
    args: &ConfigFileCommand,
    config_path: Option<&Path>,
    env: &EnvironmentVariables,
) -> CommandResult {
    let path = locate_config(config_path, env).require_path()?;
    match args {
        ConfigFileCommand::Path => {
            Ok(CliCommandResult::new(&ConfigPathOutput::new(&path), path.display().to_string()).verbatim())
        }
        ConfigFileCommand::Get { key } => get(&path, legacy::current_key(key), env),
        ConfigFileCommand::Set { key, value } => set(&path, legacy::current_key(key), value.as_deref(), env),
        ConfigFileCommand::List => list(&path, env),
    }
}

/// Validates the configuration file, and returns its values as they are written.
fn read_values(path: &Path, env: &EnvironmentVariables) -> Result<YamlNode, ConfigError> {
    let text = config::read_config_file(path)?;
    CliConfig::parse(&text, path, env)?;
    legacy::parse_config(&text).map_err(|problem| ConfigError::invalid(path, &problem))
}

fn get(path: &Path, key: &str, env: &EnvironmentVariables) -> CommandResult {
    require_known_key(key)?;
    let Some(entry) = config::display_value(&read_values(path, env)?, key) else {
        let message = format!("{}: {key} is not set", path.display());
        let next = format!("set it with `morpheus config set {key}`");
        return Err(CliError::new(Reason::ConfigInvalid, message).with_next(next));
    };

    let output = ConfigValueOutput { key, value: &entry.text, secret: is_secret(key) };
    Ok(CliCommandResult::new(&output, &entry.text).verbatim())
}

fn list(path: &Path, env: &EnvironmentVariables) -> CommandResult {
    let values = config::display_values(&read_values(path, env)?);
    let outputs = values.iter().map(|entry| ConfigValueOutput {
        key: &entry.name,
        value: &entry.text,
        secret: is_secret(&entry.name),
    });
    let output = ConfigListOutput { path: path.display().to_string(), values: outputs.collect() };
    let rows = values.iter().map(|entry| vec![entry.name.clone(), entry.text.clone()]);
    Ok(CliCommandResult::new(&output, Table::new(&["key", "value"], rows)))
}

fn set(path: &Path, key: &str, value: Option<&str>, env: &EnvironmentVariables) -> CommandResult {
    require_known_key(key)?;
    let input = match value {
        Some(value) if is_secret(key) && !value.starts_with("${") => {
            let message = "other users can read a secret on the command line";
            let next = format!(
                "omit the value to be prompted for it, or refer to an environment variable: \
                 `morpheus config set {key} '${{MORPHEUS_SECRET}}'`"
            );
            return Err(CliError::usage(message).with_next(next));
        }
        Some(value) => value.into(),
        None => prompt_for_value(key, key, "as an argument")?,
    };
    if let Some(error) = config::find_disallowed_variable(input.expose()) {
        return Err(CliError::usage(format!("{key}: {}", error.problem)).with_next(error.remedy));
    }

    let old_text = config::read_config_file(path)?;
    CliConfig::parse(&old_text, path, env)?;
    let new_text = edit::set(&old_text, key, input.expose())
        .ok_or_else(|| layout_error(path, key).with_next("edit it by hand"))?;
    CliConfig::parse(&new_text, path, env)?;

    atomic_file::replace(&absolute_path(path)?, &new_text)?;
    let output = ConfigSetOutput { path: path.display().to_string(), key };
    Ok(CliCommandResult::new(&output, format!("set {key} in {}", path.display())))
}

/// Returns the error for a file in which `key` cannot be set without changing something else.
pub(super) fn layout_error(path: &Path, key: &str) -> CliError {
    let path = path.display();
    let message =
        format!("failed to set {key} in {path}: the file's YAML layout cannot be edited automatically");
    CliError::new(Reason::ConfigInvalid, message)
}

fn require_known_key(key: &str) -> Result<(), CliError> {
    let names: Vec<&str> = CONFIG_KEYS.value_keys().map(|key| key.name.as_str()).collect();
    if names.contains(&key) {
        return Ok(());
    }
    let suggestion = closest_match(key, names.iter().copied())
        .map(|suggestion| format!(" (did you mean `{suggestion}`?)"));
    let message = format!(
        "unknown configuration key `{}`{}; known keys: {}",
        key.escape_default(),
        suggestion.unwrap_or_default(),
        names.join(", ")
    );
    Err(CliError::usage(message))
}

pub(super) fn absolute_path(path: &Path) -> Result<PathBuf, CliError> {
    std::path::absolute(path).map_err(|err| CliError::local_io("resolve", path, &err))
}

/// Reads the value of the configuration key `key` as one line from standard input. On a terminal it shows a prompt, and
/// hides the input of a secret. The error for an empty line names `alternative` as the other way to pass the value.
pub(super) fn prompt_for_value(key: &str, prompt: &str, alternative: &str) -> Result<Secret, CliError> {
    let hides_input = is_secret(key) && stdin().is_terminal();
    let saved_termios = if hides_input { tcgetattr(stdin()).ok() } else { None };
    if stdin().is_terminal() {
        print_stderr(format!("{prompt}: "), "");
    }
    if let Some(original) = &saved_termios {
        let mut without_echo = original.clone();
        without_echo.local_modes -= LocalModes::ECHO;
        tcsetattr(stdin(), OptionalActions::Flush, &without_echo)
            .map_err(|err| stdin_error(key, &err.into()))?;
    }

    let mut line = String::new();
    let result = stdin().lock().read_line(&mut line);
    if let Some(original) = &saved_termios {
        // The input has been read, so a failure to restore the terminal is left to the shell.
        let _ = tcsetattr(stdin(), OptionalActions::Flush, original);
        print_stderr("", "\n");
    }

    result.map_err(|err| stdin_error(key, &err))?;
    let line = Secret::from(line);
    let value = line.expose().trim_start_matches(BYTE_ORDER_MARK).trim_end_matches(['\r', '\n']);
    if let Some(problem) = find_stray_character(value) {
        let next = "enter it without that, or write it in quotes in config.yaml";
        return Err(CliError::usage(format!("the value of {key} {problem}")).with_next(next));
    }
    match value {
        "" => {
            let message = format!("no value for {key}");
            let next = format!("pass it {alternative} or on standard input");
            Err(CliError::usage(message).with_next(next))
        }
        value => Ok(value.into()),
    }
}

fn stdin_error(key: &str, err: &std::io::Error) -> CliError {
    CliError::usage(format!("failed to read the value of {key} from standard input: {err}"))
}

//! `morpheus config`: shows and edits the configuration file.

use std::io::{BufRead, IsTerminal, stdin};
use std::path::{Path, PathBuf};

use clap::Subcommand;
use forest_core::reason::Reason;
use forest_core::secret::Secret;
use forest_core::suggest::nearest;
use forest_core::yaml::ConfigError;
use forest_core::yaml::raw::Node;
use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};
use serde_json::json;

use crate::config::{self, Config, VOCABULARY, earlier, edit, find, is_secret};
use crate::environment::Environment;
use crate::failure::Failure;
use crate::files;
use crate::ui::table::table;
use crate::ui::{Done, note};

/// Arguments of `morpheus config`.
#[derive(Debug, Subcommand)]
#[command(after_help = "Examples:
  morpheus config list
  morpheus config set machine.provider hetzner")]
pub enum Action {
    /// Print the path of the configuration file in use
    #[command(after_help = "Examples:\n  morpheus config path")]
    Path,
    /// Print a value
    #[command(after_help = "Examples:\n  morpheus config get machine.provider")]
    Get {
        /// Configuration key, such as machine.provider
        key: String,
    },
    /// Set a value; secrets are prompted for, or read from standard input
    #[command(after_help = "Examples:
  morpheus config set machine.provider hetzner
  morpheus config set secrets.hetzner_api_token")]
    Set {
        /// Configuration key, such as machine.provider
        key: String,
        /// New value; omit it to be prompted
        value: Option<String>,
    },
    /// Print all values; secrets are masked
    #[command(after_help = "Examples:\n  morpheus config list")]
    List,
}

pub(super) fn run(args: &Action, named: Option<&Path>, env: &Environment) -> Result<Done, Failure> {
    let path = in_use(named, env)?;
    match args {
        Action::Path => Ok(Done::new(json!({"path": path}), path.display().to_string())),
        Action::Get { key } => get(&path, key),
        Action::Set { key, value } => set(&path, key, value.as_deref(), env),
        Action::List => list(&path, env),
    }
}

fn in_use(named: Option<&Path>, env: &Environment) -> Result<PathBuf, Failure> {
    find(named, env).file()
}

fn get(path: &Path, key: &str) -> Result<Done, Failure> {
    known(key)?;
    let Some(shown) = config::value(&tree(path, &config::load(path)?)?, key) else {
        let message = format!("{}: {key} is not set; set it with `morpheus config set {key}`", path.display());
        return Err(Failure::new(Reason::ConfigInvalid, message));
    };
    Ok(Done::new(json!({"key": key, "value": shown.text, "secret": is_secret(key)}), shown.text))
}

fn list(path: &Path, env: &Environment) -> Result<Done, Failure> {
    let text = config::load(path)?;
    Config::parse(&text, path, env)?;
    let values = config::values(&tree(path, &text)?);
    let json: Vec<_> = values
        .iter()
        .map(|shown| json!({"key": shown.name, "value": shown.text, "secret": is_secret(&shown.name)}))
        .collect();
    let rows = values.into_iter().map(|shown| vec![shown.name, shown.text]);
    Ok(Done::new(json!({"path": path, "values": json}), table(&["key", "value"], rows)))
}

fn set(path: &Path, key: &str, value: Option<&str>, env: &Environment) -> Result<Done, Failure> {
    known(key)?;
    let given = match value {
        Some(value) if is_secret(key) && !value.starts_with("${") => {
            let message = format!(
                "other users can read a secret on the command line; omit the value to be prompted for it, \
                 or refer to an environment variable: morpheus config set {key} '${{MORPHEUS_SECRET}}'"
            );
            return Err(Failure::new(Reason::Usage, message));
        }
        Some(value) => value.into(),
        None => ask(key, key)?,
    };
    if let Some((what, remedy)) = config::stranger(given.expose()) {
        return Err(Failure::new(Reason::Usage, format!("{key}: {what}; {remedy}")));
    }
    let old = config::load(path)?;
    Config::parse(&old, path, env)?;
    let Some(new) = edit::set(&old, key, given.expose()) else {
        let message =
            format!("failed to set {key} in {}: the file's YAML layout cannot be edited automatically; edit it \
                 by hand", path.display());
        return Err(Failure::new(Reason::ConfigInvalid, message));
    };
    Config::parse(&new, path, env)?;
    files::replace(&absolute(path)?, &new)?;
    Ok(Done::new(json!({"path": path, "key": key}), format!("set {key} in {}", path.display())))
}

fn known(key: &str) -> Result<(), Failure> {
    let names: Vec<String> = VOCABULARY.names().collect();
    if names.iter().any(|name| name == key) {
        return Ok(());
    }
    let near = nearest(key, names.iter().map(String::as_str)).map(|near| format!(" (did you mean `{near}`?)"));
    let message =
        format!("unknown configuration key `{}`{}; known keys: {}", key.escape_default(), near.unwrap_or_default(), names.join(", "));
    Err(Failure::new(Reason::Usage, message))
}

fn tree(path: &Path, text: &str) -> Result<Node, Failure> {
    earlier::read(text).map_err(|problem| ConfigError::invalid(path, problem).into())
}

pub(super) fn absolute(path: &Path) -> Result<PathBuf, Failure> {
    std::path::absolute(path).map_err(|err| Failure::state("resolve", path, &err))
}

/// Reads the value of `key` as one line from standard input. On a terminal it shows a prompt, and hides the input of a
/// secret.
pub(super) fn ask(key: &str, asked: &str) -> Result<Secret, Failure> {
    let hidden = (is_secret(key) && stdin().is_terminal()).then(|| tcgetattr(stdin()).ok()).flatten();
    if stdin().is_terminal() {
        note(&format!("{asked}: "), "");
    }
    if let Some(shown) = &hidden {
        let mut silent = shown.clone();
        silent.local_modes -= LocalModes::ECHO;
        tcsetattr(stdin(), OptionalActions::Flush, &silent).map_err(|err| unread(key, &err.into()))?;
    }
    let mut line = String::new();
    let read = stdin().lock().read_line(&mut line);
    if let Some(shown) = &hidden {
        // The input has been read, so a failure to restore the terminal is left to the shell.
        let _ = tcsetattr(stdin(), OptionalActions::Flush, shown);
        note("", "\n");
    }
    read.map_err(|err| unread(key, &err))?;
    match Secret::from(line).expose().trim_end_matches(['\r', '\n']) {
        "" => Err(Failure::new(
            Reason::Usage,
            format!("no value for {key}; pass it as an argument or on standard input"),
        )),
        value => Ok(value.into()),
    }
}

fn unread(key: &str, err: &std::io::Error) -> Failure {
    Failure::new(Reason::Usage, format!("failed to read the value of {key} from standard input: {err}"))
}

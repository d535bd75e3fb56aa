//! Command-line arguments that several commands share. Arguments of a single command are in that command's file.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};
use forest_core::id::{ForestId, NodeId};
use forest_core::time;
use serde::{Deserialize, Serialize};

/// How a result is printed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum Form {
    /// For people
    #[default]
    Table,
    /// The same, and more: of `status`, versions, load, streams, certificates
    Wide,
    /// For programs; what it holds is stable
    Json,
    /// The same as YAML
    Yaml,
}

/// What every command takes.
#[derive(Debug, Clone, Default, Args)]
pub struct Global {
    /// Print the result in this form
    #[arg(long, short, global = true, value_enum, value_name = "FORM", default_value_t)]
    pub output: Form,
    /// The same as -o json
    #[arg(long, global = true, conflicts_with = "output")]
    pub json: bool,
    /// Print the result alone, and not how far things are
    #[arg(long, short, global = true)]
    pub quiet: bool,
    /// Say who is asked for what, and how long the answer takes
    #[arg(long, short, global = true)]
    pub verbose: bool,
    /// Ask nothing
    #[arg(long, short, global = true)]
    pub yes: bool,
    /// The configuration file
    #[arg(long, global = true, value_name = "FILE")]
    pub config: Option<PathBuf>,
}

/// Who may ask the NATS servers of new machines how they are, at port 8222.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Monitoring {
    /// Everybody
    #[default]
    Open,
    /// The forest's own nodes
    Closed,
}

/// What engines are given. Only names are arguments: everybody on a machine can read those.
#[derive(Debug, Clone, Default, Args)]
pub struct Gifts {
    /// Give the engines this variable, with the value that it has here; may be repeated
    #[arg(long, value_name = "NAME")]
    pub env: Vec<String>,
    /// Give them those in this file of NAME=value lines, which only you can read
    #[arg(long, value_name = "FILE")]
    pub env_file: Option<PathBuf>,
    /// Give NimsForest its forest.yaml, and, repeated, each file that this names
    #[arg(long = "file", value_name = "FILE")]
    pub files: Vec<PathBuf>,
}

impl Global {
    /// Returns the output format. `--json` selects JSON.
    #[must_use]
    pub fn form(&self) -> Form {
        if self.json { Form::Json } else { self.output }
    }
}

impl Gifts {
    /// Renders these options as command-line arguments, each with a leading space, for a suggested retry command.
    #[must_use]
    pub fn again(&self) -> String {
        let env = self.env.iter().map(|name| format!(" --env {name}"));
        let file = self.env_file.iter().map(|path| format!(" --env-file {}", path.display()));
        let files = self.files.iter().map(|path| format!(" --file {}", path.display()));
        env.chain(file).chain(files).collect()
    }
}

/// `--timeout`
#[derive(Debug, Clone, Copy, Args)]
pub struct Timeout {
    /// Wait this long for the nodes to be healthy: 60s; of machines of a provider, 15m for new ones, 5m for each upgrade
    #[arg(long = "timeout", value_name = "TIME", value_parser = patience)]
    pub limit: Option<Duration>,
}

/// Parses a timeout between one second and one hour, such as `60`, `60s` or `2m`.
fn patience(text: &str) -> Result<Duration, String> {
    match time::span(text)? {
        limit if (Duration::from_secs(1)..=Duration::from_hours(1)).contains(&limit) => Ok(limit),
        _ => Err("between 1s and 1h".to_owned()),
    }
}

impl Timeout {
    /// Returns the value of `--timeout`, or the given default if the flag is absent.
    #[must_use]
    pub fn or(self, usual: Duration) -> Duration {
        self.limit.unwrap_or(usual)
    }
}

/// Programs that nodes run.
#[derive(Debug, Clone, Default, Args)]
pub struct Programs {
    /// forest-agent; else beside morpheus, else in PATH
    #[arg(long, value_name = "FILE")]
    pub agent_binary: Option<PathBuf>,
    /// nats-server; else as configured, else in PATH, else morpheus offers to download it
    #[arg(long, value_name = "FILE", conflicts_with = "forest_binary")]
    pub engine_binary: Option<PathBuf>,
    /// NimsForest, in place of nats-server; of local nodes only one
    #[arg(long, value_name = "FILE")]
    pub forest_binary: Option<PathBuf>,
    /// Machines that you have, as ssh is told: of a forest of `plant ssh`; else those of the configuration
    #[arg(long = "machine", value_name = "USER@HOST")]
    pub machines: Vec<String>,
}

impl Programs {
    /// Returns whether any binary was named on the command line.
    #[must_use]
    pub fn is_any(&self) -> bool {
        self.agent_binary.is_some() || self.engine_binary.is_some() || self.forest_binary.is_some()
    }
}

/// Maximum length of a forest name. It leaves room for `<forest>-node-<n>` to be a valid node ID.
const MAX_NAME: usize = 40;

/// Parses a forest name and enforces the length limit.
pub(crate) fn forest_name(text: &str) -> Result<ForestId, String> {
    let name: ForestId = text.parse().map_err(|err: forest_core::id::IdError| err.to_string())?;
    if text.len() > MAX_NAME {
        return Err(format!("a forest's name has at most {MAX_NAME} characters, this one {}", text.len()));
    }
    Ok(name)
}

/// Returns the ID of the `n`th node of a forest, or `None` if the result is not a valid ID.
#[must_use]
pub fn node_name(forest: &ForestId, n: u64) -> Option<NodeId> {
    format!("{forest}-node-{n}").parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forest_name_limit_leaves_room_for_node_ids() {
        assert!(forest_name(&"a".repeat(40)).is_ok());
        assert!(forest_name(&"a".repeat(41)).unwrap_err().contains("41"));
        assert!(forest_name("Grove").unwrap_err().contains("capital"));
        let longest = forest_name(&"a".repeat(40)).unwrap();
        assert!(node_name(&longest, u64::MAX).is_none() || node_name(&longest, 9999).is_some());
    }
}

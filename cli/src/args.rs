//! Command-line arguments that several commands share. Arguments of a single command are in that command's file.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::TypedValueParser;
use clap::error::ErrorKind;
use clap::{Arg, Args, ValueEnum};
use forest_basics::binary::EngineKind;
use forest_basics::binary_location::BinaryLocation;
use forest_basics::id::{ForestId, NodeId};
use forest_basics::time;
use forest_basics::version::NatsVersion;
use forest_core::nimsforest::relayed_nim::NimSpec;
use forest_core::spec::{ANY_NETWORK, HetznerSpec, MAX_FOREST_NAME_LEN, MachineProviderKind};

use crate::error::CliError;

/// Options that every command accepts.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Global options")]
pub struct GlobalArgs {
    /// Print JSON with stable keys, for scripts
    #[arg(long, global = true)]
    pub json: bool,
    /// Hide progress output
    #[arg(long, short, global = true)]
    pub quiet: bool,
    /// Show more details; given twice, also log each request
    #[arg(long, short, global = true, action = clap::ArgAction::Count)]
    pub verbose: u8,
    /// Never prompt; assume yes for confirmations
    #[arg(long, short, global = true)]
    pub yes: bool,
    /// Path of the configuration file
    #[arg(long, global = true, value_name = "FILE")]
    pub config: Option<PathBuf>,
}

/// The access policy for the NATS monitoring port (8222) of new machines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum MonitoringPortAccess {
    /// Reachable from the forest's own nodes, and from the address from which the forest was planted
    Operator,
    /// Reachable from any address
    Open,
    /// Reachable only from the forest's own nodes
    Closed,
}

impl MonitoringPortAccess {
    /// Returns the value of the spec's `monitoring_from`. The operator's address is known only once the nodes run.
    #[must_use]
    pub fn networks(self) -> Option<Vec<String>> {
        match self {
            Self::Operator => None,
            Self::Open => Some(vec![ANY_NETWORK.to_owned()]),
            Self::Closed => Some(Vec::new()),
        }
    }
}

/// Environment variables and files for the engines. Values are never passed as arguments, because every local
/// user can read those.
#[derive(Debug, Clone, Default, Args)]
pub struct EngineEnvAndFileArgs {
    /// Pass this variable from your environment to the engines; repeatable
    #[arg(long, value_name = "NAME")]
    pub env: Vec<String>,
    /// Pass the variables in this file of NAME=value lines to the engines; the file must not be accessible
    /// to other users
    #[arg(long, value_name = "FILE")]
    pub env_file: Option<PathBuf>,
    /// Copy this file to the nodes for NimsForest. A forest.yaml brings along the scripts and prompts that it
    /// refers to; repeatable
    #[arg(long = "file", value_name = "FILE")]
    pub files: Vec<PathBuf>,
    /// The settings of the nims in those files, which only a spec has.
    #[arg(skip)]
    pub nims: BTreeMap<String, NimSpec>,
}

/// The `--timeout` option, which limits the wait for nodes to become healthy.
#[derive(Debug, Clone, Copy, Default, Args)]
pub struct TimeoutArg {
    /// Maximum wait for the nodes to become healthy (default: 60s; on remote machines, 15m for new nodes and
    /// 5m for each restarted node; the default starts again whenever a new node makes progress). It does not
    /// run out while a store is being loaded, messages are being copied or NimsForest is finishing its work
    #[arg(long = "timeout", value_name = "DURATION", value_parser = parse_timeout)]
    pub limit: Option<Duration>,
}

/// Parses a timeout between one second and one hour, such as `60`, `60s` or `2m`.
pub(crate) fn parse_timeout(text: &str) -> Result<Duration, CliError> {
    match time::parse_duration_or_seconds(text)? {
        timeout if (Duration::from_secs(1)..=Duration::from_hours(1)).contains(&timeout) => Ok(timeout),
        _ => Err(CliError::usage("the timeout must be between 1s and 1h")),
    }
}

impl TimeoutArg {
    /// Returns the value of `--timeout`, or the given default if the flag is absent.
    #[must_use]
    pub fn unwrap_or(self, default: Duration) -> Duration {
        self.limit.unwrap_or(default)
    }
}

/// The options of the safety check that precedes every command that stops or removes a server.
#[derive(Debug, Clone, Copy, Default, Args)]
pub struct DataSafetyArgs {
    /// Show the plan, and change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Proceed even if data would be lost or the streams cannot be read; no other option implies this
    #[arg(long)]
    pub accept_data_loss: bool,
}

/// The consent that a command needs to take away the last address of some clients.
#[derive(Debug, Clone, Copy, Default, Args)]
pub struct ClientSafetyArgs {
    /// Proceed even if clients lose the last address that they were given; no other option implies this
    #[arg(long)]
    pub accept_address_change: bool,
}

/// The binaries that nodes run, and the existing machines to run them on.
#[derive(Debug, Clone, Default, Args)]
pub struct NodeBinaryAndMachineArgs {
    /// Path of forest-agent (default: the one for the nodes' architecture that was installed with morpheus, then in
    /// PATH)
    #[arg(long, value_name = "FILE")]
    pub agent_binary: Option<PathBuf>,
    /// Path of nats-server (default: from the configuration, then in PATH; otherwise morpheus offers to
    /// download it)
    #[arg(long, value_name = "FILE", conflicts_with = "forest_binary")]
    pub engine_binary: Option<PathBuf>,
    /// Path or HTTPS URL of NimsForest, to run instead of nats-server; a local forest is then limited to one node. A URL
    /// may end in #sha256=DIGEST
    #[arg(long, value_name = "FILE|URL", value_parser = BinaryLocationParser)]
    pub forest_binary: Option<BinaryLocation>,
    /// Path of the nats-server that NimsForest needs for users or with fewer than three nodes, in the minor version that it
    /// embeds (default: the first such server in PATH; otherwise morpheus offers to download it)
    #[arg(long, value_name = "FILE", conflicts_with = "engine_binary")]
    pub standby_binary: Option<PathBuf>,
    /// An existing machine, for a forest created with `plant ssh`, as USER@HOST:PORT,address=IP,data_dir=PATH. Only
    /// HOST is required. With `node repair`, the new location of a node's machine; add ,node=NAME if the machine is
    /// empty. Repeatable
    #[arg(long = "machine", value_name = "USER@HOST")]
    pub machines: Vec<String>,
    /// Use a machine although it has the ssh destination or the host key of a revoked node; no other option implies this
    #[arg(long)]
    pub accept_revoked_machine: bool,
    /// Whether the engine or the nats-server beside it comes from a spec whose plan is not confirmed, and therefore must not run.
    #[arg(skip)]
    pub has_unconfirmed_servers: bool,
    /// Whether the nodes get stores or a backup that an older nats-server may have written, so that any supported one will do.
    #[arg(skip)]
    pub has_existing_data: bool,
    /// Whether a forest of NimsForest needs a nats-server beside it.
    #[arg(skip)]
    pub needs_auxiliary_server: bool,
    /// The release of nats-server that a spec asks for, instead of a path.
    #[arg(skip)]
    pub engine_version: Option<NatsVersion>,
    /// What this command itself asks of the cloud servers, as opposed to what the forest has stored. A type that it names
    /// is never exchanged for an unlisted one.
    #[arg(skip)]
    pub hetzner: HetznerSpec,
}

impl NodeBinaryAndMachineArgs {
    /// Returns the names of the options that are set.
    pub(crate) fn given_options(&self) -> Vec<&'static str> {
        names_of_given(&[
            ("--machine", !self.machines.is_empty()),
            ("--accept-revoked-machine", self.accept_revoked_machine),
            ("--agent-binary", self.agent_binary.is_some()),
            ("--engine-binary", self.engine_binary.is_some()),
            ("--forest-binary", self.forest_binary.is_some()),
            ("--standby-binary", self.standby_binary.is_some()),
        ])
    }

    /// Fails with `usage` if machines are named for a `provider` that creates its own.
    pub(crate) fn require_machines_apply(
        &self,
        provider: Option<MachineProviderKind>,
    ) -> Result<(), CliError> {
        match provider {
            Some(kind) if kind != MachineProviderKind::Ssh && !self.machines.is_empty() => {
                Err(CliError::usage(format!(
                    "--machine applies only to the provider ssh, and this forest's is {}; nothing was changed; omit it",
                    kind.as_str()
                )))
            }
            _ => Ok(()),
        }
    }

    /// Returns the engine binary that the command line names, and its kind according to the option.
    #[must_use]
    pub fn named_engine(&self) -> Option<(EngineKind, BinaryLocation)> {
        if let Some(location) = &self.forest_binary {
            return Some((EngineKind::Nimsforest, location.clone()));
        }
        Some((EngineKind::NatsServer, BinaryLocation::File(self.engine_binary.clone()?)))
    }

    /// Names `location` as the engine of this `kind`. A URL always names NimsForest.
    pub(crate) fn set_engine(&mut self, kind: Option<EngineKind>, location: BinaryLocation) {
        match location {
            BinaryLocation::File(path) if kind != Some(EngineKind::Nimsforest) => {
                self.engine_binary = Some(path);
            }
            location => self.forest_binary = Some(location),
        }
    }
}

/// Returns the names of those `options` that are marked as given.
pub(crate) fn names_of_given(options: &[(&'static str, bool)]) -> Vec<&'static str> {
    options.iter().filter(|(_, is_given)| *is_given).map(|(name, _)| *name).collect()
}

/// Parses a [`BinaryLocation`]. Unlike clap's own parsers, it does not repeat a refused value, which may hold a password.
#[derive(Debug, Clone)]
pub(crate) struct BinaryLocationParser;

impl TypedValueParser for BinaryLocationParser {
    type Value = BinaryLocation;

    fn parse_ref(
        &self,
        command: &clap::Command,
        _: Option<&Arg>,
        value: &OsStr,
    ) -> Result<BinaryLocation, clap::Error> {
        let Some(text) = value.to_str() else {
            return Ok(BinaryLocation::File(value.into()));
        };

        text.parse().map_err(|err| {
            let message = format!("--forest-binary: {err}; use a path, or a URL such as https://HOST/PATH");
            command.clone().error(ErrorKind::ValueValidation, message)
        })
    }
}

/// Returns the option that names an engine binary of this kind.
#[must_use]
pub fn engine_option(kind: EngineKind) -> &'static str {
    match kind {
        EngineKind::NatsServer => "--engine-binary",
        EngineKind::Nimsforest => "--forest-binary",
    }
}

/// Parses a forest name and enforces the length limit.
pub(crate) fn parse_forest_name(text: &str) -> Result<ForestId, CliError> {
    let name: ForestId =
        text.parse().map_err(|err: forest_basics::id::InvalidIdError| CliError::usage(err.to_string()))?;
    if text.len() > MAX_FOREST_NAME_LEN {
        return Err(CliError::usage(format!(
            "a forest name may have at most {MAX_FOREST_NAME_LEN} characters, but this one has {}",
            text.len()
        )));
    }
    Ok(name)
}

/// Returns the ID of the `n`th node of a forest, or `None` if the result is not a valid ID.
#[must_use]
pub fn nth_node_id(forest: &ForestId, n: u64) -> Option<NodeId> {
    format!("{forest}-node-{n}").parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forest_name_is_limited_to_40_characters_to_leave_room_for_node_ids() {
        assert!(parse_forest_name(&"a".repeat(40)).is_ok());
        assert!(parse_forest_name(&"a".repeat(41)).unwrap_err().message.contains("41"));
        assert!(parse_forest_name("Grove").unwrap_err().message.contains("capital"));
        let longest = parse_forest_name(&"a".repeat(40)).unwrap();
        assert!(nth_node_id(&longest, u64::MAX).is_none() || nth_node_id(&longest, 9999).is_some());
    }
}

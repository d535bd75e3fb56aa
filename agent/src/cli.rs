//! Definition of the command line: subcommands and their arguments. The commands are implemented elsewhere.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};
use clap_complete::Shell;
use forest_core::id::NodeId;
use forest_core::program::Sha256;
use forest_core::time;
use url::Url;

use crate::settings::Download;

/// Turns a bare machine into a healthy node of a NATS cluster, and keeps it one.
#[derive(Debug, Parser)]
#[command(name = "forest-agent", version = forest_core::build::FULL.as_str(), arg_required_else_help = true, propagate_version = true)]
pub struct Cli {
    /// What to do.
    #[command(subcommand)]
    pub command: Command,
}

/// The commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// The daemon: converges this machine, supervises the engine, serves /health
    Run(Common),
    /// Write the systemd unit, enable and start it
    Install(Common),
    /// Take back what `install` and the agent did to this machine; what the node stored is kept
    Uninstall {
        /// Delete that too: streams, state, and what the node is called
        #[arg(long)]
        data: bool,
        /// What all commands take.
        #[command(flatten)]
        common: Common,
    },
    /// Mount the share for an agent that asks at the socket on standard input (forest-share.service)
    #[command(hide = true)]
    Mount(Common),
    /// Put this node's entry into the registry
    Register {
        /// Say what would change, and touch nothing
        #[arg(long)]
        dry_run: bool,
        /// What all commands take.
        #[command(flatten)]
        common: Common,
    },
    /// Look at every step of `run` and do none: what would change, what would fail and why
    Check(Common),
    /// Check that this binary can read the node's state; upgrades run this on the new binary
    #[command(hide = true)]
    CheckState {
        /// The state directory; by default the one in agent.yaml
        state_dir: Option<PathBuf>,
        /// Options of every command.
        #[command(flatten)]
        common: Common,
    },
    /// Leave the forest for good: streams are moved to the others, then the engine ends and the entry goes
    Leave {
        /// Also where streams or the quorum would be lost; says what it destroyed
        #[arg(long)]
        force: bool,
        /// What all commands take.
        #[command(flatten)]
        common: Common,
    },
    /// Bring this node back after it left its forest, or was taken out: it joins again with an empty store
    Rejoin(Common),
    /// Open the share by another account, which standard input tells as JSON: source, username, password
    Remount(Common),
    /// Restart the engine by what is configured now; its clients are told to go elsewhere first
    Restart {
        /// Wait at most this long until it is well
        #[arg(long, value_name = "TIME", value_parser = time::span, default_value = "180s")]
        wait: Duration,
        /// Go back to an older server, where it can read all streams
        #[arg(long)]
        downgrade: bool,
        /// The node's store is lost for good: begin anew on an empty one; says which streams had no other copy
        #[arg(long, conflicts_with = "downgrade")]
        accept_empty_store: bool,
        /// What all commands take.
        #[command(flatten)]
        common: Common,
    },
    /// Move NimsForest to this node, which stands by; nothing that was acknowledged is lost
    Promote {
        /// Wait at most this long until it works here
        #[arg(long, value_name = "TIME", value_parser = time::span, default_value = "180s")]
        wait: Duration,
        /// What all commands take.
        #[command(flatten)]
        common: Common,
    },
    /// Take a node that is dead for good out of the group and the registry
    Forget {
        /// The dead node
        node: NodeId,
        /// Bring back the quorum that was lost with it; only where it will never come back
        #[arg(long)]
        rescue: bool,
        /// What all commands take.
        #[command(flatten)]
        common: Common,
    },
    /// Carry the streams of a standalone nats-server's store into the forest; the old store is kept
    TakeOver {
        /// Do without this stream, which stays in the old store alone; may be given several times
        #[arg(long, value_name = "STREAM")]
        leave_behind: Vec<String>,
        /// What all commands take.
        #[command(flatten)]
        common: Common,
    },
    /// Go over to newer programs, fetched and checked: the agent without its engine noticing, the engine as `restart` does
    Upgrade {
        /// Which.
        #[command(flatten)]
        newer: Box<Newer>,
        /// What all commands take.
        #[command(flatten)]
        common: Common,
    },
    /// The local /health, for a person
    Status {
        /// Wait until all is well, or nothing has got better for this long, before saying how it is: 60, 60s or 2m
        #[arg(long, value_name = "TIME", value_parser = time::span)]
        wait: Option<Duration>,
        /// What all commands take.
        #[command(flatten)]
        common: Common,
    },
    /// Print a script for a shell's start-up file, by which it completes these commands
    Completions {
        /// For this shell
        shell: Shell,
        /// What all commands take.
        #[command(flatten)]
        common: Common,
    },
}

/// Newer programs, and where they are.
#[derive(Debug, Clone, Args)]
pub struct Newer {
    /// Where the newer forest-agent is: https, http, or file, as on the share
    #[arg(long, value_name = "URL", value_parser = url, requires = "agent_sha256")]
    agent: Option<Url>,
    /// What `sha256sum` prints of it
    #[arg(long, value_name = "HEX", requires = "agent")]
    agent_sha256: Option<Sha256>,
    /// Where the newer engine is; `engine.download` of agent.yaml comes to say so
    #[arg(long, value_name = "URL", value_parser = url, requires = "engine_sha256")]
    engine: Option<Url>,
    /// What `sha256sum` prints of it
    #[arg(long, value_name = "HEX", requires = "engine")]
    engine_sha256: Option<Sha256>,
    /// Go back to an older engine, where it can read all streams
    #[arg(long, requires = "engine")]
    pub downgrade: bool,
    /// Fetch and check the binaries, but replace nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Wait at most this long until the engine is well
    #[arg(long, value_name = "TIME", value_parser = time::span, default_value = "180s")]
    pub wait: Duration,
}

impl Newer {
    /// Returns the URL and digest of the new agent binary, if one was given.
    pub fn agent(&self) -> Option<Download> {
        Some(Download { url: self.agent.clone()?, sha256: self.agent_sha256? })
    }

    /// Returns the URL and digest of the new engine binary, if one was given.
    pub fn engine(&self) -> Option<Download> {
        Some(Download { url: self.engine.clone()?, sha256: self.engine_sha256? })
    }
}

fn url(text: &str) -> Result<Url, String> {
    let url: Url = text.parse().map_err(|err| format!("{err}; write https://host/path or file:///path"))?;
    match url.scheme() {
        "https" | "http" | "file" => Ok(url),
        other => Err(format!("{other} is not supported: use https, http or file")),
    }
}

/// Options that every command takes.
#[derive(Debug, Clone, Args)]
pub struct Common {
    /// Path of agent.yaml
    #[arg(
        long,
        value_name = "FILE",
        env = "FOREST_AGENT_CONFIG",
        default_value = "/etc/morpheus/agent.yaml"
    )]
    pub config: PathBuf,
    /// Print JSON to stdout
    #[arg(long)]
    pub json: bool,
}

impl Command {
    /// Returns whether the command must be refused if the node's state has an unknown format. Only commands that cannot
    /// change the state are exempt, so that an operator can still diagnose the node.
    pub fn needs_readable_state(&self) -> bool {
        !matches!(self, Self::Check(_) | Self::Status { .. } | Self::Register { dry_run: true, .. })
    }

    /// Returns the options that all commands share.
    pub fn common(&self) -> &Common {
        match self {
            Self::Run(common)
            | Self::Install(common)
            | Self::Mount(common)
            | Self::Check(common)
            | Self::Rejoin(common)
            | Self::Remount(common) => common,
            Self::Register { common, .. }
            | Self::CheckState { common, .. }
            | Self::Uninstall { common, .. }
            | Self::Leave { common, .. }
            | Self::Restart { common, .. }
            | Self::Promote { common, .. }
            | Self::Forget { common, .. }
            | Self::TakeOver { common, .. }
            | Self::Upgrade { common, .. }
            | Self::Status { common, .. }
            | Self::Completions { common, .. } => common,
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn cli_definition_passes_clap_assertions() {
        Cli::command().debug_assert();
    }

    #[test]
    fn upgrade_requires_a_supported_url_together_with_a_valid_digest() {
        let newer = |more: &[&str]| match Cli::try_parse_from([&["forest-agent", "upgrade"], more].concat()) {
            Ok(Cli { command: Command::Upgrade { newer, .. } }) => Ok(newer.engine()),
            Ok(_) => Ok(None),
            Err(err) => Err(err.kind()),
        };
        let digest = "0f".repeat(32);
        let given =
            newer(&["--engine", "file:///mnt/forest/bin/x", "--engine-sha256", &digest]).unwrap().unwrap();
        assert_eq!((given.url.path(), given.sha256), ("/mnt/forest/bin/x", Sha256([15; 32])));
        assert_eq!(newer(&[]), Ok(None));
        for wrong in [
            &["--engine", "file:///x"][..],
            &["--engine-sha256", &digest],
            &["--engine", "ftp://h/x", "--engine-sha256", &digest],
            &["--engine", "file:///x", "--engine-sha256", &digest[1..]],
        ] {
            assert!(newer(wrong).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn wait_option_parses_durations_and_plain_seconds() {
        let wait = |text: &str| match Cli::try_parse_from(["forest-agent", "status", "--wait", text]) {
            Ok(Cli { command: Command::Status { wait, .. } }) => wait,
            _ => None,
        };
        assert_eq!(wait("60s"), Some(Duration::from_secs(60)));
        assert_eq!(wait("1m 500ms"), Some(Duration::from_millis(60_500)));
        assert_eq!(wait("60"), Some(Duration::from_secs(60)));
        assert_eq!(wait("-1s"), None);
    }
}

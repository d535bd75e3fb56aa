//! Definition of the command line: subcommands and their arguments. The commands are implemented elsewhere.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::anyhow;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, Parser, Subcommand};
use clap_complete::Shell;
use forest_basics::binary::Sha256;
use forest_basics::id::NodeId;
use forest_basics::time;
use forest_core::keys::OperatorPublicKey;
use forest_core::output::{EventState, QueueAction, StoredEventId};
use forest_core::rpc::QueueEvents;
use forest_core::rpc::RestartOptions;
use url::Url;

use crate::config::BinaryDownloadUrlAndDigest;

/// Path of agent.yaml on a node that runs the agent as a system service.
pub const DEFAULT_CONFIG_PATH: &str = "/etc/morpheus/agent.yaml";

/// Turns a bare machine into a NATS cluster node and keeps it healthy.
#[derive(Debug, Parser)]
#[command(name = "forest-agent", version = forest_basics::build::FULL_VERSION.as_str(), arg_required_else_help = true, propagate_version = true)]
#[command(after_help = "Examples:\n  forest-agent check\n  forest-agent status --wait 2m")]
pub struct AgentCli {
    /// The subcommand to run.
    #[command(subcommand)]
    pub command: AgentCliSubcommand,
    /// Options shared by all commands.
    #[command(flatten)]
    pub common: CommonArgs,
}

/// The subcommands of forest-agent.
#[derive(Debug, Subcommand)]
pub enum AgentCliSubcommand {
    /// Run the daemon: reconcile this node, supervise the engine and serve /health
    #[command(after_help = "Examples:\n  forest-agent run\n  forest-agent run --config ./agent.yaml")]
    Run,
    /// Install the systemd units, then enable and start the agent
    #[command(after_help = "Examples:\n  \
        forest-agent install\n  \
        forest-agent install --config /srv/agent.yaml")]
    Install {
        /// Also install and enable unattended-upgrades in the background, on Debian and Ubuntu
        #[arg(long)]
        security_updates: bool,
    },
    /// Remove the units, firewall rules, mount and downloaded binaries; keep the node's data
    #[command(after_help = "Examples:\n  forest-agent uninstall\n  forest-agent uninstall --data")]
    Uninstall {
        /// Also delete the node's data: its streams, state and identity
        #[arg(long)]
        data: bool,
    },
    /// Run the mount helper on the socket passed as standard input (started by forest-share.service)
    #[command(hide = true)]
    #[command(after_help = "Examples:\n  forest-agent mount --config /etc/morpheus/agent.yaml")]
    Mount,
    /// Add or update this node's entry in the registry
    #[command(after_help = "Examples:\n  forest-agent register --dry-run\n  forest-agent register")]
    Register {
        /// Show what would change, without writing anything
        #[arg(long)]
        dry_run: bool,
    },
    /// Dry-run every step of `run`: show what would change, and what would fail and why
    #[command(after_help = "Examples:\n  \
        forest-agent check\n  \
        forest-agent check --config ./agent.yaml --json")]
    Check,
    /// Check that this binary can read the node's state; upgrades run this on the new binary
    #[command(hide = true)]
    #[command(after_help = "Examples:\n  forest-agent check-state /var/lib/forest-agent")]
    CheckState {
        /// The state directory; by default the one in agent.yaml
        state_dir: Option<PathBuf>,
    },
    /// Remove this node from the forest: evacuate its streams, stop the engine and deregister
    #[command(after_help = "Examples:\n  forest-agent leave --dry-run\n  forest-agent leave")]
    Leave {
        /// Leave even as the last node or if the quorum would be lost; with streams, this also requires --accept-data-loss
        #[arg(long)]
        force: bool,
        /// Options of the safety check.
        #[command(flatten)]
        safety: DataSafetyArgs,
    },
    /// Rejoin the forest with an empty store, after this node left or was removed
    #[command(after_help = "Examples:\n  forest-agent rejoin && forest-agent status --wait 6m")]
    Rejoin {
        /// Keep the store, because the removal was forged and the node never left the meta group
        #[arg(long)]
        keep_store: bool,
    },
    /// Switch the share to another account, read from standard input as JSON (source, username, password)
    #[command(after_help = "Examples:\n  forest-agent remount < account.json")]
    Remount,
    /// Show the operator keys that this node pins, or replace them
    #[command(after_help = "Examples:\n  forest-agent pin\n  forest-agent pin --json")]
    Pin(PinArgs),
    /// Serve one request of morpheus on standard input and output
    #[command(hide = true)]
    #[command(after_help = "Examples:\n  forest-agent rpc < request.json")]
    Rpc,
    /// Restart the engine with the current configuration, after moving its memory streams and draining its clients
    #[command(after_help = "Examples:\n  forest-agent restart\n  forest-agent restart --wait 5m")]
    Restart {
        /// Maximum time to wait for each stage: moving memory streams, starting the engine, and catching up
        #[arg(long, value_name = "DURATION", value_parser = time::parse_duration_or_seconds, default_value = "180s")]
        wait: Duration,
        /// Allow an older server version, if it can read all streams
        #[arg(long)]
        downgrade: bool,
        /// Accept that this node's store is lost and start with an empty one; streams with no other replica are listed
        #[arg(long, conflicts_with = "downgrade")]
        accept_empty_store: bool,
        /// Start a server that is stopped because its disk is almost full, so that its streams can be trimmed
        #[arg(long, conflicts_with_all = ["downgrade", "accept_empty_store", "dry_run"])]
        ignore_full_disk: bool,
        /// Options of the safety check.
        #[command(flatten)]
        safety: DataSafetyArgs,
    },
    /// Move NimsForest to this standby node without losing acknowledged messages
    #[command(after_help = "Examples:\n  forest-agent promote\n  forest-agent promote --wait 5m")]
    Promote {
        /// Maximum time to wait for NimsForest to run on this node
        #[arg(long, value_name = "DURATION", value_parser = time::parse_duration_or_seconds, default_value = "180s")]
        wait: Duration,
        /// Switch over even if the memory streams of the active node cannot be moved
        #[arg(long)]
        accept_data_loss: bool,
    },
    /// List, show, replay or discard NimsForest's events
    #[command(after_help = "Examples:\n  forest-agent queue list\n  forest-agent queue replay --id 17")]
    Queue(QueueArgs),
    /// Remove a permanently dead node from the JetStream meta group and the registry
    #[command(after_help = "Examples:\n  \
        forest-agent forget grove-node-3\n  \
        forest-agent forget grove-node-2 --rescue --accept-data-loss")]
    Forget(ForgetArgs),
    /// Download, verify and switch to a new agent or engine binary; only an engine upgrade restarts the engine
    #[command(after_help = "Examples:\n  \
        forest-agent upgrade --agent file:///mnt/forest/bin/forest-agent --agent-sha256 HEX\n  \
        forest-agent upgrade --engine https://example.org/nats-server --engine-sha256 HEX --dry-run")]
    Upgrade(Box<UpgradeArgs>),
    /// Show this node's health report (/health)
    #[command(after_help = "Examples:\n  forest-agent status\n  forest-agent status --wait 2m")]
    Status {
        /// Wait for all checks to pass; give up after this long without progress (for example 60s or 2m)
        #[arg(long, value_name = "DURATION", value_parser = time::parse_duration_or_seconds)]
        wait: Option<Duration>,
    },
    /// List the streams of the whole forest and the state of their replicas (/streams)
    #[command(after_help = "Examples:\n  forest-agent streams\n  forest-agent streams --json")]
    Streams,
    /// Print the last messages of a stream, or the keys and values of a bucket
    #[command(after_help = "Examples:\n  forest-agent read ORDERS\n  forest-agent read ORDERS --from 17")]
    Read(ReadArgs),
    /// Make a work queue deliver its failed jobs again
    #[command(after_help = "Examples:\n  forest-agent replay JOBS --dry-run\n  forest-agent replay JOBS")]
    Replay {
        /// Name of the work queue; ACCOUNT/NAME in a named account
        stream: String,
        /// Count the failed jobs, and change nothing
        #[arg(long)]
        dry_run: bool,
    },
    /// Compare the contents of each stream's replicas in the whole forest, and optionally repair them
    #[command(
        after_help = "Examples:\n  forest-agent verify\n  forest-agent verify --stream ORDERS --repair"
    )]
    Verify(VerifyArgs),
    /// Even out the stream replicas and the leaders among all nodes of the forest
    #[command(
        after_help = "Examples:\n  forest-agent rebalance --dry-run\n  forest-agent rebalance --leaders-only"
    )]
    Rebalance(RebalanceArgs),
    /// Back up the forest's streams from this node
    #[command(subcommand)]
    Backup(BackupSubcommand),
    /// Print a shell completion script
    #[command(after_help = "Examples:\n  forest-agent completions bash >> ~/.bashrc")]
    Completions {
        /// The shell to print the script for
        shell: Shell,
    },
}

/// Arguments of `forget`.
#[derive(Debug, Args)]
pub struct ForgetArgs {
    /// Id of the dead node
    pub node: NodeId,
    /// Restore the quorum that was lost with the node; use only if the node will never return
    #[arg(long)]
    pub rescue: bool,
    /// Remove the node even if it responds or has no registry entry, because it is compromised
    #[arg(long)]
    pub compromised: bool,
    /// Options of the safety check.
    #[command(flatten)]
    pub safety: DataSafetyArgs,
}

/// Arguments of `pin`.
#[derive(Debug, Args)]
pub struct PinArgs {
    /// Public key of an operator; can be repeated, and replaces all pinned keys
    #[arg(long, value_name = "KEY")]
    pub key: Vec<OperatorPublicKey>,
    /// Instance that the signed document must name, as `morpheus auth operator list --json` prints it
    #[arg(long, value_name = "ID", requires = "key")]
    pub instance: Option<String>,
    /// Lowest version of the signed document to accept
    #[arg(long, value_name = "NUMBER", requires = "key", default_value_t = 1)]
    pub min_counter: u64,
}

/// Arguments of `upgrade`.
#[derive(Debug, Clone, Args)]
pub struct UpgradeArgs {
    /// URL of the new forest-agent binary (https, http or file)
    #[arg(long, value_name = "URL", value_parser = parse_url, requires = "agent_sha256")]
    agent: Option<Url>,
    /// SHA-256 of the new forest-agent binary, as printed by `sha256sum`
    #[arg(long, value_name = "HEX", requires = "agent")]
    agent_sha256: Option<Sha256>,
    /// URL of the new engine binary; it is saved as `engine.download` in agent.yaml
    #[arg(long, value_name = "URL", value_parser = parse_url, requires = "engine_sha256")]
    engine: Option<Url>,
    /// SHA-256 of the new engine binary, as printed by `sha256sum`
    #[arg(long, value_name = "HEX", requires = "engine")]
    engine_sha256: Option<Sha256>,
    /// Allow an older engine version, if it can read all streams
    #[arg(long, requires = "engine")]
    pub downgrade: bool,
    /// Options of the safety check. A dry run also fetches and checks the binaries.
    #[command(flatten)]
    pub safety: DataSafetyArgs,
    /// Maximum time to wait for each stage: moving memory streams, starting the engine, and catching up
    #[arg(long, value_name = "DURATION", value_parser = time::parse_duration_or_seconds, default_value = "180s")]
    pub wait: Duration,
}

impl UpgradeArgs {
    /// Returns the URL and digest of the new agent binary, if one was given.
    pub fn agent(&self) -> Option<BinaryDownloadUrlAndDigest> {
        Some(BinaryDownloadUrlAndDigest { url: self.agent.clone()?, sha256: self.agent_sha256? })
    }

    /// Returns the URL and digest of the new engine binary, if one was given.
    pub fn engine(&self) -> Option<BinaryDownloadUrlAndDigest> {
        Some(BinaryDownloadUrlAndDigest { url: self.engine.clone()?, sha256: self.engine_sha256? })
    }
}

fn parse_url(text: &str) -> anyhow::Result<Url> {
    let url: Url = text.parse().map_err(|err| anyhow!("{err}; use https://host/path or file:///path"))?;
    match url.scheme() {
        "https" | "http" | "file" => Ok(url),
        other => Err(anyhow!("unsupported URL scheme `{other}`; use https, http or file")),
    }
}

/// Options of the safety check that precedes every command that stops or removes a server.
#[derive(Debug, Clone, Copy, Args)]
pub struct DataSafetyArgs {
    /// Run the checks, show what would happen to each stream and consumer, and change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Proceed even if data would be lost or the streams cannot be read; no other option implies this
    #[arg(long)]
    pub accept_data_loss: bool,
}

impl DataSafetyArgs {
    /// Returns the options of a restart that the operator has asked for on the command line.
    pub fn restart_options(self, wait: Duration, allow_downgrade: bool) -> RestartOptions {
        RestartOptions { wait, accept_data_loss: self.accept_data_loss, allow_downgrade, is_rollback: false }
    }
}

/// The arguments of `forest-agent queue`.
#[derive(Debug, Args)]
pub struct QueueArgs {
    /// The action on the events; only `list` takes more than the parked ones by default
    #[arg(value_parser = PossibleValuesParser::new(["list", "show", "replay", "discard"]).try_map(|name| name.parse::<QueueAction>()))]
    action: QueueAction,
    /// Only the event with this id, as `list` shows it; may be repeated
    #[arg(long = "id", value_name = "ID", conflicts_with_all = ["source", "state"])]
    ids: Vec<StoredEventId>,
    /// Only the events from this source of forest.yaml, or on this subject
    #[arg(long, value_name = "NAME")]
    source: Option<String>,
    /// Only the events in this state
    #[arg(long, value_parser = PossibleValuesParser::new(EventState::NAMES).try_map(|name| name.parse::<EventState>()))]
    state: Option<EventState>,
    /// Maximum number of events in each state that are listed or shown
    #[arg(long, value_name = "N", default_value_t = QueueEvents::DEFAULT_LIMIT)]
    #[arg(value_parser = clap::value_parser!(u16).range(QueueEvents::LIMITS))]
    limit: u16,
}

impl QueueArgs {
    pub(crate) fn to_request(&self) -> QueueEvents {
        let Self { action, ref ids, ref source, state, limit } = *self;
        QueueEvents { action, ids: ids.clone(), source: source.clone(), state, limit }
    }
}

/// The subcommands of `forest-agent backup`.
#[derive(Debug, Subcommand)]
#[command(after_help = "Examples:\n  forest-agent backup create")]
pub enum BackupSubcommand {
    /// Write a backup to the share, encrypted to the forest's operator keys
    #[command(
        after_help = "Examples:\n  forest-agent backup create\n  forest-agent backup create --stream ORDERS"
    )]
    Create(CreateBackupArgs),
}

/// Arguments of `forest-agent backup create`.
#[derive(Debug, Args)]
pub struct CreateBackupArgs {
    /// Back up only this stream; can be repeated
    #[arg(long, value_name = "STREAM", allow_hyphen_values = true)]
    pub stream: Vec<String>,
    /// Copy every message, even if an earlier backup has it
    #[arg(long)]
    pub full: bool,
    /// Back up only if the schedule says so, delete expired backups, and stop when the standard input ends
    #[arg(long, hide = true, conflicts_with = "full")]
    pub scheduled: bool,
}

/// The heading under which the help lists [`CommonArgs`].
const GLOBAL_HEADING: &str = "Global options";

/// Options that every command takes.
#[derive(Debug, Clone, Args)]
pub struct CommonArgs {
    /// Path of agent.yaml
    #[arg(
        long,
        global = true,
        value_name = "FILE",
        env = "FOREST_AGENT_CONFIG",
        default_value = DEFAULT_CONFIG_PATH,
        help_heading = GLOBAL_HEADING
    )]
    pub config: PathBuf,
    /// Print JSON to stdout
    #[arg(long, global = true, help_heading = GLOBAL_HEADING)]
    pub json: bool,
}

/// Arguments of `forest-agent rebalance`.
#[derive(Debug, Args)]
pub struct RebalanceArgs {
    /// Show what would move, without changing anything
    #[arg(long)]
    pub dry_run: bool,
    /// Change only leaders, and copy no replica
    #[arg(long)]
    pub leaders_only: bool,
    /// Move the leaders off this node, and give it no further replica; can be repeated
    #[arg(long, value_name = "NODE")]
    pub slow_node: Vec<NodeId>,
    /// Maximum time in which no messages are copied
    #[arg(long, value_name = "DURATION", value_parser = time::parse_duration_or_seconds, default_value = "1h")]
    pub wait: Duration,
}

/// Arguments of `read`.
#[derive(Debug, Clone, Args)]
pub struct ReadArgs {
    /// Name of the stream or the bucket; ACCOUNT/NAME in a named account
    pub stream: String,
    /// Print only the messages with this subject, or this key; it may have wildcards
    #[arg(long, visible_alias = "key")]
    pub subject: Option<String>,
    /// Print the messages from this sequence on, including a bucket's earlier values and deletions
    #[arg(long, value_name = "SEQUENCE")]
    pub from: Option<u64>,
    /// Print at most this many messages or keys, up to 1000
    #[arg(long, short = 'n', default_value_t = 10, value_parser = clap::value_parser!(u16).range(1..=1000))]
    pub count: u16,
    /// Print whole payloads, up to 4 MiB in all, instead of the first 1000 bytes of each
    #[arg(long)]
    pub full: bool,
}

/// Arguments of `forest-agent verify`.
#[derive(Debug, Args)]
pub struct VerifyArgs {
    /// Verify only this stream; can be repeated
    #[arg(long, value_name = "STREAM", allow_hyphen_values = true)]
    pub stream: Vec<String>,
    /// Rebuild each replica that differs from an agreeing majority
    #[arg(long)]
    pub repair: bool,
    /// Repair even if that discards messages that the majority lacks
    #[arg(long, requires = "repair")]
    pub accept_data_loss: bool,
    /// Pause between batches of messages, and stop when the standard input ends
    #[arg(long, hide = true, conflicts_with = "repair")]
    pub scheduled: bool,
}

impl AgentCliSubcommand {
    /// Returns whether the command must be refused if the node's state has an unknown format. Only commands that cannot
    /// change the state are exempt, so that an operator can still diagnose the node.
    pub fn needs_readable_state(&self) -> bool {
        !matches!(
            self,
            Self::Check
                | Self::Streams
                | Self::Read(_)
                | Self::Status { .. }
                | Self::Register { dry_run: true }
        )
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn cli_definition_passes_clap_assertions() {
        AgentCli::command().debug_assert();
    }

    #[test]
    fn nested_command_takes_the_global_options() {
        let cli = AgentCli::parse_from(["forest-agent", "backup", "create", "--json", "--config", "a.yaml"]);
        assert_eq!((cli.common.json, cli.common.config), (true, PathBuf::from("a.yaml")));
    }

    #[test]
    fn upgrade_command_requires_a_supported_download_url_together_with_a_valid_sha256() {
        let parse_engine =
            |args: &[&str]| match AgentCli::try_parse_from([&["forest-agent", "upgrade"], args].concat()) {
                Ok(AgentCli { command: AgentCliSubcommand::Upgrade(args), .. }) => Ok(args.engine()),
                Ok(_) => Ok(None),
                Err(err) => Err(err.kind()),
            };
        let digest = "0f".repeat(32);
        let download = parse_engine(&["--engine", "file:///mnt/forest/bin/x", "--engine-sha256", &digest])
            .unwrap()
            .unwrap();
        assert_eq!((download.url.path(), download.sha256), ("/mnt/forest/bin/x", Sha256([15; 32])));
        assert_eq!(parse_engine(&[]), Ok(None));
        for invalid_args in [
            &["--engine", "file:///x"][..],
            &["--engine-sha256", &digest],
            &["--engine", "ftp://h/x", "--engine-sha256", &digest],
            &["--engine", "file:///x", "--engine-sha256", &digest[1..]],
        ] {
            assert!(parse_engine(invalid_args).is_err(), "{invalid_args:?}");
        }
    }

    #[test]
    fn status_command_wait_option_parses_durations_and_plain_seconds() {
        let wait = |text: &str| match AgentCli::try_parse_from(["forest-agent", "status", "--wait", text]) {
            Ok(AgentCli { command: AgentCliSubcommand::Status { wait }, .. }) => wait,
            _ => None,
        };
        assert_eq!(wait("60s"), Some(Duration::from_secs(60)));
        assert_eq!(wait("1m 500ms"), Some(Duration::from_millis(60_500)));
        assert_eq!(wait("60"), Some(Duration::from_secs(60)));
        assert_eq!(wait("-1s"), None);
    }
}

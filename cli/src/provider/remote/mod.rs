//! The code that the Hetzner and SSH providers share. Their nodes run under systemd on remote machines, get their
//! binaries from the CLI host, and are reached over SSH.

pub(super) mod binaries;
pub(super) mod expected_binaries;
mod journal;
pub(super) mod ssh;

use std::time::Duration;

use forest_core::id::NodeId;
use futures::future::join_all;
use tokio::process::Command;

use crate::error::CliError;
use crate::forest::discovery::ForestWithNodeAddresses;
use crate::forest::logs::LogLine;
use crate::forest::provider::{ForestAccess, LogQuery, NodeAccess, NodeSession, TunnelUse};

/// Path of the agent binary on a node.
const AGENT_PATH: &str = "/usr/local/bin/forest-agent";

/// SSH access to the machines of a forest's nodes. A provider that has it needs nothing else for [`NodeAccess`].
pub(crate) trait SshAccess: ForestAccess {
    /// Returns the SSH destination of a node's machine, and an ssh command that runs `remote_args` there as root. The
    /// destination must not come from data that nodes can write.
    async fn ssh_command(
        &self,
        forest: &ForestWithNodeAddresses<'_, Self>,
        node: &NodeId,
        remote_args: &[&str],
    ) -> Result<(String, Command), CliError>;

    /// Returns an ssh command that opens the login user's shell, or runs the session's command as root.
    async fn login_command(
        &self,
        forest: &ForestWithNodeAddresses<'_, Self>,
        node: &NodeId,
        session: NodeSession<'_>,
    ) -> Result<Command, CliError>;

    /// Returns an ssh command with the port forwarding `options` that runs until it is killed.
    async fn forwarding_command(
        &self,
        forest: &ForestWithNodeAddresses<'_, Self>,
        node: &NodeId,
        options: &[&str],
        tunnel_use: TunnelUse,
    ) -> Result<Command, CliError>;
}

impl<P: SshAccess> NodeAccess for P {
    /// Long enough to download binaries, drain clients and restart a server.
    const RESTART_TIMEOUT: Duration = Duration::from_secs(300);
    const HAS_RAW_LOGS: bool = false;

    async fn agent_command(
        &self,
        forest: &ForestWithNodeAddresses<'_, Self>,
        node: &NodeId,
        args: &[&str],
    ) -> Result<Command, CliError> {
        let (_, command) =
            self.ssh_command(forest, node, &[&[AGENT_PATH], args, &["--json"]].concat()).await?;
        Ok(command)
    }

    async fn session_command(
        &self,
        forest: &ForestWithNodeAddresses<'_, Self>,
        node: &NodeId,
        session: NodeSession<'_>,
    ) -> Result<Command, CliError> {
        self.login_command(forest, node, session).await
    }

    async fn tunnel_command(
        &self,
        forest: &ForestWithNodeAddresses<'_, Self>,
        node: &NodeId,
        forward: &str,
        tunnel_use: TunnelUse,
    ) -> Result<Option<Command>, CliError> {
        let options = ["-o", "ExitOnForwardFailure=yes", "-L", forward];
        self.forwarding_command(forest, node, &options, tunnel_use).await.map(Some)
    }

    async fn stream_logs(
        &self,
        forest: &ForestWithNodeAddresses<'_, Self>,
        nodes: Vec<NodeId>,
        query: LogQuery,
        on_line: &mut dyn FnMut(LogLine) -> Result<bool, CliError>,
    ) -> Result<(), CliError> {
        let remote_args = journal::journalctl_args(query);
        let remote_args: Vec<&str> = remote_args.iter().map(String::as_str).collect();
        let commands = join_all(nodes.iter().map(|node| self.ssh_command(forest, node, &remote_args))).await;
        journal::stream_journals(nodes.into_iter().zip(commands), on_line).await
    }
}

//! The code that the Hetzner and SSH providers share. Their nodes run under systemd on remote machines, get their
//! binaries from the CLI host, and are reached over SSH.

pub(super) mod binaries;
mod journal;
pub(super) mod ssh;

use std::net::IpAddr;
use std::time::Duration;

use forest_core::id::NodeId;
use tokio::process::Command;

use crate::error::CliError;
use crate::forest::discovery::ForestWithNodeAddresses;
use crate::forest::logs::LogLine;
use crate::forest::provider::{ForestAccess, LogQuery, NodeAccess};

/// Path of the agent binary on a node.
const AGENT_PATH: &str = "/usr/local/bin/forest-agent";

/// SSH access to the machines of a forest's nodes. A provider that has it needs nothing else for [`NodeAccess`].
pub(crate) trait SshAccess: ForestAccess {
    /// Returns the address of a node's machine, and an ssh command with the additional `options` that runs
    /// `remote_args` there. The destination must not come from data that nodes can write.
    fn ssh_command(
        &self,
        forest: &ForestWithNodeAddresses<'_, Self>,
        node: &NodeId,
        options: &[&str],
        remote_args: &[&str],
    ) -> Result<(IpAddr, Command), CliError>;
}

impl<P: SshAccess> NodeAccess for P {
    /// Long enough to download binaries, drain clients and restart a server.
    const RESTART_TIMEOUT: Duration = Duration::from_secs(300);

    fn agent_command(
        &self,
        forest: &ForestWithNodeAddresses<'_, Self>,
        node: &NodeId,
        args: &[&str],
    ) -> Result<Command, CliError> {
        let (_, command) =
            self.ssh_command(forest, node, &[], &[&[AGENT_PATH], args, &["--json"]].concat())?;
        Ok(command)
    }

    fn tunnel_command(
        &self,
        forest: &ForestWithNodeAddresses<'_, Self>,
        node: &NodeId,
        forward: &str,
    ) -> Result<Option<Command>, CliError> {
        let options = ["-o", "ExitOnForwardFailure=yes", "-N", "-L", forward];
        let (_, command) = self.ssh_command(forest, node, &options, &[])?;
        Ok(Some(command))
    }

    async fn stream_logs(
        &self,
        forest: &ForestWithNodeAddresses<'_, Self>,
        nodes: Vec<NodeId>,
        query: LogQuery,
        on_line: &mut dyn FnMut(LogLine) -> Result<bool, CliError>,
    ) -> Result<(), CliError> {
        let command = |node: &NodeId, remote_args: &[&str]| self.ssh_command(forest, node, &[], remote_args);
        journal::stream_journals(command, nodes, query, on_line).await
    }
}

//! The ways to reach a node: read-only HTTP requests, and programs that run on its machine.

pub mod hosts;
pub(crate) mod journal;
pub(crate) mod log_files;
pub mod log_source;
pub mod logs;
pub mod probe;
pub(crate) mod remote_shell;
pub(crate) mod rpc;
pub(crate) mod share_session;
pub mod shell_quote;
pub(crate) mod ssh;

use std::sync::Arc;

use async_trait::async_trait;
use forest_core::rpc::AnyAgentRequest;
use tokio::process::Command;

use crate::error::CliError;
use crate::record::artifacts::ShareArtifactRef;
use crate::ui::progress::ProgressReporter;
use log_source::LogSource;
use logs::LogQuery;
use rpc::RpcFileAccess;

/// The way to the machine of one node. Where it leads never depends on data that nodes can write.
#[async_trait(?Send)]
pub(crate) trait Transport {
    /// Sends `request` to the node, and returns the line for [`rpc::parse_result`]. Fails like [`rpc::call`].
    async fn send(
        &self,
        label: &str,
        request: AnyAgentRequest,
        files: RpcFileAccess<'_>,
        progress: &mut ProgressReporter,
    ) -> Result<Vec<u8>, CliError>;

    /// Builds the command for an operator's session.
    fn session_command(&self, session: NodeSession<'_>) -> Command;

    /// Builds the command that forwards a port until it is killed. `forward` has the syntax of `ssh -L`. Returns `None`
    /// if clients on this machine can reach the node directly.
    fn tunnel_command(&self, forward: &str, tunnel_use: TunnelUse) -> Option<Command>;

    /// Asks the node to admit the Unix user as which a tunnel connects there. Returns that user if it is new to the node.
    async fn admit_login(&self) -> Result<Option<String>, CliError> {
        Ok(None)
    }

    /// Returns where the logs of the agent and its servers are read.
    fn log_source(&self, query: &LogQuery) -> LogSource;

    /// Adds to the `error` of a refused login how this machine gets one, if the provider knows that.
    fn advise_on_login(&self, error: CliError) -> CliError {
        error
    }

    /// Returns the place from which the agent fetches binaries.
    fn staging_area(&self) -> &dyn StagingArea;
}

/// A directory from which agents fetch binaries. They check each file against its digest.
#[async_trait(?Send)]
pub(crate) trait StagingArea {
    /// Returns the absolute path of the directory on a node.
    fn path_on_node(&self) -> String;

    /// Returns whether the directory has `artifact`.
    async fn has(&self, artifact: &ShareArtifactRef) -> Result<bool, CliError>;

    /// Atomically stores `bytes` as `artifact`.
    async fn put(
        &self,
        artifact: &ShareArtifactRef,
        bytes: &Arc<Vec<u8>>,
        progress: &mut ProgressReporter,
    ) -> Result<(), CliError>;
}

/// The purpose of a command that opens a tunnel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TunnelUse {
    /// morpheus runs the command, so it may share a connection that is already open.
    Run,
    /// morpheus prints the command, so it must work after morpheus has exited.
    Print,
}

/// A shell or a command that the operator runs on a node.
#[derive(Debug, Clone, Copy)]
pub(crate) struct NodeSession<'a> {
    /// The program and its arguments. It is empty for a shell.
    pub(crate) command: &'a [&'a str],
    /// Whether the session is attached to a terminal.
    pub(crate) has_terminal: bool,
}

impl NodeSession<'_> {
    /// Returns the options of ssh for this session. `-t` overrides an earlier `RequestTTY=no`.
    pub(crate) fn ssh_options(self) -> [&'static str; 3] {
        [if self.has_terminal { "-t" } else { "-T" }, "-o", "ClearAllForwardings=yes"]
    }
}

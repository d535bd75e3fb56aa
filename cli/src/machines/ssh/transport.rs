//! Runs programs on a machine over an open SSH connection, and moves binaries to it and from it.

use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use base64::Engine as _;
use forest_core::rpc::AnyAgentRequest;
use tokio::io::AsyncReadExt as _;
use tokio::process::Command;

use super::connection::SshConnection;
use super::paths::REMOTE_ARTIFACT_DIR;
use crate::error::CliError;
use crate::record::artifacts::ShareArtifactRef;
use crate::transport::log_source::LogSource;
use crate::transport::logs::LogQuery;
use crate::transport::remote_shell::command_output;
use crate::transport::rpc::{RpcFileAccess, run_agent};
use crate::transport::ssh::{RPC_COMMAND_LINE, forwarding_options};
use crate::transport::{NodeSession, StagingArea, Transport, TunnelUse};
use crate::ui::progress::ProgressReporter;

/// Maximum number of bytes that a node may send for one file, in Base64.
const MAX_DOWNLOAD_BYTES: u64 = 1 << 30;
/// Maximum time for fetching one file from one node.
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(600);

/// The connection to a machine whose identity has been checked.
pub(super) struct SshTransport(pub(super) Arc<SshConnection>);

#[async_trait(?Send)]
impl Transport for SshTransport {
    async fn send(
        &self,
        label: &str,
        request: AnyAgentRequest,
        files: RpcFileAccess<'_>,
        progress: &mut ProgressReporter,
    ) -> Result<Vec<u8>, CliError> {
        run_agent(self.0.root_command(&RPC_COMMAND_LINE), label, request, files, progress).await
    }

    fn session_command(&self, session: NodeSession<'_>) -> Command {
        self.0.session_command(session)
    }

    fn tunnel_command(&self, forward: &str, tunnel_use: TunnelUse) -> Option<Command> {
        Some(self.0.tunnel_command(&forwarding_options(forward), tunnel_use == TunnelUse::Print))
    }

    async fn admit_login(&self) -> Result<Option<String>, CliError> {
        self.0.record_login().await
    }

    fn log_source(&self, query: &LogQuery) -> LogSource {
        LogSource::journal(self.0.target.destination.clone(), query, |args| self.0.root_command(args))
    }

    fn staging_area(&self) -> &dyn StagingArea {
        self.0.as_ref()
    }
}

#[async_trait(?Send)]
impl StagingArea for SshConnection {
    fn path_on_node(&self) -> String {
        REMOTE_ARTIFACT_DIR.to_owned()
    }

    async fn has(&self, artifact: &ShareArtifactRef) -> Result<bool, CliError> {
        let path = format!("{REMOTE_ARTIFACT_DIR}/{}", artifact.file);
        Ok(!self.run_script(r#"[ ! -e "$1" ] || echo exists"#, &[&path], b"").await?.is_empty())
    }

    async fn put(
        &self,
        artifact: &ShareArtifactRef,
        bytes: &Arc<Vec<u8>>,
        _: &mut ProgressReporter,
    ) -> Result<(), CliError> {
        self.check_install_dirs(None).await?;
        self.write_file(&format!("{REMOTE_ARTIFACT_DIR}/{}", artifact.file), "755", bytes).await
    }
}

impl SshConnection {
    /// Returns the machine's copy of `artifact`, unless it is missing or has another digest.
    pub(super) async fn download_artifact(&self, artifact: &ShareArtifactRef) -> Option<Vec<u8>> {
        // The file travels as one line of text, because the login shell may print something before and after it.
        let path = format!("{REMOTE_ARTIFACT_DIR}/{}", artifact.file);
        let mut command = self.root_command(&["sh", "-c", r#"base64 -w 0 "$1"; echo"#, "sh", &path]);
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().ok()?;
        let mut stdout = child.stdout.take()?.take(MAX_DOWNLOAD_BYTES);
        let mut printed = Vec::new();
        tokio::time::timeout(DOWNLOAD_TIMEOUT, stdout.read_to_end(&mut printed)).await.ok()?.ok()?;

        let printed = String::from_utf8_lossy(&printed);
        let bytes = base64::engine::general_purpose::STANDARD
            .decode(command_output(&printed)?.lines().next()?)
            .ok()?;
        if !artifact.matches(&bytes) {
            return None;
        }
        Some(bytes)
    }
}

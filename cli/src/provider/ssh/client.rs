//! Runs commands on existing machines with the operator's own SSH configuration, keys and known hosts. Secrets are
//! never passed as arguments.

use std::net::IpAddr;
use std::process::{Output, Stdio};

use forest_core::reason::Reason;
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

use crate::environment::EnvironmentVariables;
use crate::error::CliError;
use crate::provider::remote::ssh::SshCommandBuilder;
use crate::sanitize;

/// The connect timeout of ssh. It is long enough for a busy machine and limits the wait for a dead one.
const CONNECT_TIMEOUT_OPTION: &str = "ConnectTimeout=30";
/// Exit status of ssh when the connection fails.
const CONNECTION_FAILED_STATUS: i32 = 255;

/// SSH client for the operator's own machines, on which nodes are installed.
#[derive(Debug, Clone)]
pub(super) struct SshClient {
    pub(super) commands: SshCommandBuilder,
}

impl SshClient {
    pub(super) fn new(env: &EnvironmentVariables) -> Result<Self, CliError> {
        let args = vec!["-o".to_owned(), CONNECT_TIMEOUT_OPTION.to_owned()];
        Ok(Self { commands: SshCommandBuilder::new(args, env)? })
    }

    /// Runs a shell script on the machine with these arguments and `input` on stdin. Returns its stdout.
    ///
    /// # Errors
    /// Fails with `ssh_failed` if the machine is unreachable, and with `agent_start` and the last line of stderr if the
    /// script fails.
    pub(super) async fn run_script(
        &self,
        destination: &str,
        script: &str,
        arguments: &[&str],
        input: &[u8],
    ) -> Result<String, CliError> {
        tracing::debug!("running a script over ssh on {destination} with arguments {arguments:?}");
        let remote_args = [&["sh", "-c", script, "sh"], arguments].concat();
        let output = run_with_stdin(self.commands.command(destination, &[], &remote_args), input).await;
        let output = output.map_err(|err| {
            CliError::new(Reason::SshFailed, format!("failed to run ssh for {destination}: {err}"))
        })?;
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        let stderr = String::from_utf8_lossy(&output.stderr);
        let last_line = sanitize::line(
            stderr.trim().lines().next_back().unwrap_or("the script failed without any output on stderr"),
        );
        Err(match output.status.code() {
            Some(CONNECTION_FAILED_STATUS) => {
                let message = format!(
                    "ssh to {destination} failed: {last_line}; make sure that this works without a prompt: ssh \
                             {destination} true"
                );
                CliError::new(Reason::SshFailed, message)
            }
            _ => CliError::new(Reason::AgentStart, format!("{destination}: {last_line}")),
        })
    }

    /// Resolves the address that ssh would connect to for `destination`.
    pub(super) async fn resolve_address(&self, destination: &str) -> Result<IpAddr, CliError> {
        let output = self.commands.command(destination, &["-G"], &[]).output().await;
        let text =
            output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default();
        let name = text.lines().find_map(|line| line.strip_prefix("hostname ")).unwrap_or(destination);
        let resolved =
            tokio::net::lookup_host((name, 22)).await.ok().and_then(|mut resolved| resolved.next());
        resolved.map(|resolved| resolved.ip()).ok_or_else(|| {
            CliError::new(
                Reason::SshFailed,
                format!("{destination}: failed to resolve host name {}", sanitize::line(name)),
            )
        })
    }
}

async fn run_with_stdin(mut command: Command, input: &[u8]) -> std::io::Result<Output> {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn()?;
    let stdin = child.stdin.take();
    let write = async {
        if let Some(mut stdin) = stdin {
            // If the child stops reading early, its exit status and stderr explain why.
            let _ = stdin.write_all(input).await;
        }
    };
    futures::join!(write, child.wait_with_output()).1
}

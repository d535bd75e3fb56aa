//! Runs commands on existing machines with the operator's own SSH configuration, keys and known hosts. Secrets are
//! never passed as arguments.

use std::net::IpAddr;
use std::path::PathBuf;
use std::process::{Output, Stdio};

use forest_core::reason::Reason;
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

use crate::environment::EnvironmentVariables;
use crate::error::CliError;
use crate::provider::hetzner::ssh::find_ssh_binary;
use crate::{sanitize, shell_quote};

/// SSH options that disable prompts and forwarding. The user's configuration cannot override them, because ssh uses the
/// first value it finds and reads the command line first. The 30 s connect timeout is long enough for a busy machine
/// and limits the wait for a dead one.
const SSH_OPTIONS: [&str; 8] = [
    "BatchMode=yes",
    "ConnectTimeout=30",
    "ServerAliveInterval=15",
    "ForwardAgent=no",
    "ForwardX11=no",
    "GSSAPIDelegateCredentials=no",
    "PermitLocalCommand=no",
    "Tunnel=no",
];
/// Exit status of ssh when the connection fails.
const CONNECTION_FAILED_STATUS: i32 = 255;

/// SSH client for the operator's own machines, on which nodes are installed.
#[derive(Debug, Clone)]
pub(super) struct SshClient {
    binary: PathBuf,
    /// Variables removed from ssh's environment, because the user's configuration could forward them.
    hidden_env_vars: Vec<String>,
}

impl SshClient {
    pub(super) fn new(env: &EnvironmentVariables) -> Result<Self, CliError> {
        Ok(Self { binary: find_ssh_binary(env)?, hidden_env_vars: env.reserved_names() })
    }

    /// Returns an ssh command that runs `remote_args` on `destination`. `extra_options` holds additional ssh options.
    pub(super) fn command(&self, destination: &str, extra_options: &[&str], remote_args: &[&str]) -> Command {
        let mut command = Command::new(&self.binary);
        command
            .args(SSH_OPTIONS.iter().flat_map(|option| ["-o", option]))
            .args(extra_options)
            .args(["--", destination]);
        command.args(remote_args.iter().map(|arg| shell_quote::quote(arg)));
        command.stdin(Stdio::null()).kill_on_drop(true);
        for name in &self.hidden_env_vars {
            command.env_remove(name);
        }
        command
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
        let output = run_with_stdin(
            self.command(destination, &["-o", "ClearAllForwardings=yes"], &remote_args),
            input,
        )
        .await;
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
        let mut command = Command::new(&self.binary);
        let output = command.args(["-G", "--", destination]).stdin(Stdio::null()).output().await;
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

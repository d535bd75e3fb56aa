//! Builds ssh commands that never prompt. A node may be compromised, so neither the SSH agent, nor X11, nor morpheus's
//! environment variables are forwarded to it.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use forest_basics::platform::OperatingSystem;
use forest_basics::reason::Reason;
use tokio::process::Command;

use crate::error::CliError;
use crate::host::environment::EnvironmentVariables;
use crate::transport::shell_quote;

/// Path of the agent binary on a remote node.
pub(crate) const AGENT_PATH: &str = "/usr/local/bin/forest-agent";
/// The command line with which a remote node takes a request.
pub(crate) const RPC_COMMAND_LINE: [&str; 2] = [AGENT_PATH, forest_core::rpc::SUBCOMMAND];
/// The exit status with which ssh reports that it could not connect, or has lost the connection.
pub(crate) const CONNECTION_FAILED_STATUS: i32 = 255;

/// Options that the user's SSH configuration cannot override, because ssh uses the first value it finds and reads the
/// command line first.
const SSH_OPTIONS: [&str; 9] = [
    "BatchMode=yes",
    "ServerAliveInterval=15",
    // A compromised node could otherwise log in elsewhere as the operator, or capture keystrokes.
    "ForwardAgent=no",
    "ForwardX11=no",
    "GSSAPIDelegateCredentials=no",
    "PermitLocalCommand=no",
    "Tunnel=no",
    // A terminal would alter binary input and mix stderr into stdout.
    "RequestTTY=no",
    "RemoteCommand=none",
];

/// The ssh binary, with the arguments that a provider passes for all its machines.
#[derive(Debug, Clone)]
pub struct SshCommandBuilder {
    binary: PathBuf,
    provider_args: Vec<String>,
    /// Variables removed from ssh's environment, because the user's configuration could forward them.
    hidden_env_vars: Vec<String>,
}

impl SshCommandBuilder {
    /// Creates a builder that passes `provider_args` to ssh. Fails if ssh is not installed.
    pub fn new(provider_args: Vec<String>, env: &EnvironmentVariables) -> Result<Self, CliError> {
        Ok(Self { binary: find_ssh_binary(env)?, provider_args, hidden_env_vars: env.reserved_names() })
    }

    /// Returns an ssh command that runs `remote_args` on `destination`. `extra_options` holds additional ssh options.
    pub fn command(&self, destination: &str, extra_options: &[&str], remote_args: &[&str]) -> Command {
        let mut command = Command::new(&self.binary);
        for option in SSH_OPTIONS {
            command.args(["-o", option]);
        }
        // A remote command must not open the user's configured port forwards. A tunnel has no remote command and needs
        // forwarding.
        if !remote_args.is_empty() {
            command.args(["-o", "ClearAllForwardings=yes"]);
        }
        command.args(&self.provider_args).args(extra_options).args(["--", destination]);
        command.args(remote_args.iter().map(|arg| shell_quote::quote(arg)));
        command.stdin(Stdio::null()).kill_on_drop(true);
        for name in &self.hidden_env_vars {
            command.env_remove(name);
        }
        command
    }
}

/// Returns the error for a command on `host` whose connection has ended after the login.
///
/// It quotes no output. A command on a shared connection prints nothing about the loss, so its last line is whatever
/// sudo or the login shell has printed before.
pub(crate) fn connection_lost_error(host: &str) -> CliError {
    CliError::new(Reason::SshFailed, format!("{host}: the ssh connection was lost"))
        .or_next("make sure that this machine can reach the node, then run the command again")
}

/// Returns the options with which ssh forwards a port, or fails.
pub(crate) fn forwarding_options(forward: &str) -> [&str; 4] {
    ["-o", "ExitOnForwardFailure=yes", "-L", forward]
}

/// Quotes a path for an ssh option that takes several paths and expands `%` tokens.
pub fn quote_option_path(path: &Path) -> String {
    let text = path.display().to_string().replace('\\', r"\\").replace('"', "\\\"").replace('%', "%%");
    format!("\"{text}\"")
}

/// Returns the path of the `ssh` binary.
///
/// # Errors
/// Returns a [`CliError`] if it is not in `PATH`.
pub fn find_ssh_binary(env: &EnvironmentVariables) -> Result<PathBuf, CliError> {
    let dirs = std::env::split_paths(env.get("PATH").unwrap_or_default());
    let mut candidates = dirs.filter(|dir| dir.is_absolute()).map(|dir| dir.join("ssh"));
    candidates.find(|path| path.is_file()).ok_or_else(|| {
        let remedy = match OperatingSystem::current() {
            OperatingSystem::Linux => "install it (Debian, Ubuntu: sudo apt-get install openssh-client)",
            OperatingSystem::MacOs => "add /usr/bin to PATH",
            OperatingSystem::Android => "install it with `pkg install openssh`",
        };
        let message = "ssh is not in PATH";
        CliError::new(Reason::BinaryMissing, message).with_next(remedy)
    })
}

//! Runs commands on existing machines with the operator's own SSH configuration, keys and known hosts. Secrets are
//! never passed as arguments.

use std::net::IpAddr;
use std::path::PathBuf;
use std::process::{Output, Stdio};

use forest_core::reason::Reason;
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

use crate::environment::Environment;
use crate::failure::Failure;
use crate::provider::hetzner::ssh::program;
use crate::{plain, shell};

/// Options that disable prompts and forwarding. The user's configuration cannot override them, because ssh uses the
/// first value it finds and reads the command line first. The 30 s connect timeout is long enough for a busy machine
/// and limits the wait for a dead one.
const OPTIONS: [&str; 8] = [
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
const NOT_REACHED: i32 = 255;

/// SSH client for existing machines.
#[derive(Debug, Clone)]
pub(super) struct Login {
    program: PathBuf,
    /// Variables removed from ssh's environment, because the user's configuration could forward them.
    hidden: Vec<String>,
}

impl Login {
    pub(super) fn new(env: &Environment) -> Result<Self, Failure> {
        Ok(Self { program: program(env)?, hidden: env.own_names() })
    }

    /// Returns an ssh command that runs `remote_args` on `destination`. `extra_options` holds additional ssh options.
    pub(super) fn command(&self, to: &str, more: &[&str], words: &[&str]) -> Command {
        let mut command = Command::new(&self.program);
        command.args(OPTIONS.iter().flat_map(|option| ["-o", option])).args(more).args(["--", to]);
        command.args(words.iter().map(|word| shell::quoted(word)));
        command.stdin(Stdio::null()).kill_on_drop(true);
        for name in &self.hidden {
            command.env_remove(name);
        }
        command
    }

    /// Runs a shell script on the machine with these arguments and `input` on stdin. Returns its stdout.
    ///
    /// # Errors
    /// Fails with `ssh_failed` if the machine is unreachable, and with `agent_start` and the last line of stderr if the
    /// script fails.
    pub(super) async fn run(
        &self,
        to: &str,
        script: &str,
        arguments: &[&str],
        input: &[u8],
    ) -> Result<String, Failure> {
        tracing::debug!("running a script over ssh on {to} with arguments {arguments:?}");
        let words = [&["sh", "-c", script, "sh"], arguments].concat();
        let output = spoken(self.command(to, &["-o", "ClearAllForwardings=yes"], &words), input).await;
        let output = output.map_err(|err| Failure::new(Reason::SshFailed, format!(
            "failed to run ssh for {to}: {err}")))?;
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        let said = String::from_utf8_lossy(&output.stderr);
        let last = plain::line(said.trim().lines().next_back().unwrap_or(
            "failed without any output on stderr"));
        Err(match output.status.code() {
            Some(NOT_REACHED) => {
                let message =
                    format!("ssh to {to} failed: {last}; make sure that this works without a prompt: ssh \
                             {to} true");
                Failure::new(Reason::SshFailed, message)
            }
            _ => Failure::new(Reason::AgentStart, format!("{to}: {last}")),
        })
    }

    /// Resolves the address that ssh would connect to for `destination`.
    pub(super) async fn address(&self, to: &str) -> Result<IpAddr, Failure> {
        let mut asked = Command::new(&self.program);
        let output = asked.args(["-G", "--", to]).stdin(Stdio::null()).output().await;
        let text =
            output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default();
        let name = text.lines().find_map(|line| line.strip_prefix("hostname ")).unwrap_or(to);
        let found = tokio::net::lookup_host((name, 22)).await.ok().and_then(|mut found| found.next());
        found.map(|found| found.ip()).ok_or_else(|| {
            Failure::new(
                Reason::SshFailed,
                format!("{to}: failed to resolve host name {}", plain::line(name)),
            )
        })
    }
}

async fn spoken(mut command: Command, input: &[u8]) -> std::io::Result<Output> {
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

//! One SSH connection to a machine, which carries all of a command's scripts, agent commands and health queries.
//!
//! The connection is an OpenSSH control master whose own session waits for input from morpheus. It therefore closes
//! when morpheus exits, even if morpheus is killed. Secrets are never passed as arguments.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::time::Duration;

use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{Child, ChildStdout, Command};

use super::inventory::SshMachine;
use super::login_remedy;
use super::settings::{SshHostSettings, split_port};
use crate::error::CliError;
use crate::sanitize;
use crate::transport::NodeSession;
use crate::transport::remote_shell::{
    command_output, portable_command_line, root_command_line, unmarked_root_command_line,
};
use crate::transport::ssh::{CONNECTION_FAILED_STATUS, SshCommandBuilder, connection_lost_error};

/// Maximum time for authentication, the login shell and sudo, after the connection is established.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of bytes that a login may print before the machine's identity.
const MAX_LOGIN_OUTPUT_BYTES: u64 = 1 << 20;
/// Maximum number of bytes that an error quotes from each of stdout and stderr.
const MAX_QUOTED_BYTES: u16 = 2000;
/// Names of the control socket and of the control master's stderr in the connection's directory.
const CONTROL_SOCKET: &str = "control";
const STDERR_FILE: &str = "stderr";
const AUTHENTICATED_LINE: &str = "Authenticated to ";
/// The beginnings of the lines that explain no failure: what ssh prints about every connection, and the warnings after
/// which sudo continues.
const ROUTINE_LINES: [&str; 6] = [
    AUTHENTICATED_LINE,
    "Transferred: ",
    "Bytes per second: ",
    "sudo: unable to resolve host",
    "sudo: unable to send audit message",
    "sudo: setrlimit(",
];

/// The session of the control master. It prints the machine-id and the installed node's ID on one line, and then waits.
const IDENTIFY_AND_WAIT_SCRIPT: &str = r#"node=$(sed -n 's/^node_id: *//p' /etc/morpheus/agent.yaml 2>/dev/null | tr -d "\"'")
echo "$(cat /etc/machine-id 2>/dev/null)," $node
exec cat"#;
/// The session of a tunnel. It ends at its next write after the connection has closed.
const KEEP_OPEN_SCRIPT: &str = "while echo; do sleep 60; done";

/// The host at which ssh logs in.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SshLoginTarget {
    pub(super) destination: String,
    /// The address that replaces the destination's own.
    pub(super) moved_to: Option<IpAddr>,
}

/// The identity of a machine regardless of its addresses, as read at the login.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct MachineIdentity {
    /// The contents of `/etc/machine-id`. It changes when the system is reinstalled, and clones may share it.
    pub(super) machine_id: String,
    node_id: Option<String>,
}

/// An open SSH connection on which commands run as root.
#[derive(Debug)]
pub(in crate::machines) struct SshConnection {
    pub(super) target: SshLoginTarget,
    pub(super) identity: MachineIdentity,
    /// The address to which ssh has connected, unless it went through a proxy.
    pub(super) reached_at: Option<IpAddr>,
    pub(super) settings: SshHostSettings,
    commands: SshCommandBuilder,
    /// The values of the `-o` options of every ssh command for this machine.
    options: Vec<String>,
    master: Mutex<Option<Child>>,
    /// The private directory of the sockets.
    dir: TempDir,
    forwarded_ports: tokio::sync::Mutex<BTreeSet<u16>>,
}

impl SshConnection {
    /// Logs in, becomes root and reads the machine's identity.
    ///
    /// # Errors
    /// Fails with `ssh_failed` and what ssh and the host printed.
    pub(super) async fn open(
        commands: &SshCommandBuilder,
        target: SshLoginTarget,
        settings: &SshHostSettings,
        temp_dir: &Path,
    ) -> Result<Self, CliError> {
        tracing::debug!("logging in to {} over ssh", target.destination);
        let permissions = std::os::unix::fs::PermissionsExt::from_mode(0o700);
        let dir = tempfile::Builder::new().prefix("morpheus.").permissions(permissions).tempdir_in(temp_dir);
        let mut connection = Self {
            options: settings.login_options(target.moved_to),
            target,
            identity: MachineIdentity::default(),
            reached_at: None,
            settings: settings.clone(),
            commands: commands.clone(),
            master: Mutex::new(None),
            dir: dir.map_err(|err| CliError::local_io("create a directory in", temp_dir, &err))?,
            forwarded_ports: tokio::sync::Mutex::default(),
        };

        let mut master = connection.start_master().map_err(|err| connection.spawn_error(&err))?;
        let mut stdout = Vec::new();
        let login = async {
            let identity = read_identity(master.stdout.as_mut()?, &mut stdout).await;
            if identity.is_none() {
                // ssh has written its reason when it exits.
                let _ = master.wait().await;
            }
            identity
        };
        let timeout = settings.connect_timeout + LOGIN_TIMEOUT;
        connection.identity = match tokio::time::timeout(timeout, login).await {
            Ok(Some(identity)) => identity,
            Ok(None) => return Err(connection.login_error("", &stdout)),
            Err(_) => {
                let cause = format!("no command had started after {} s. ", timeout.as_secs());
                return Err(connection.login_error(&cause, &stdout));
            }
        };

        connection.reached_at = parse_reached_address(&connection.master_stderr());
        connection.master = Mutex::new(Some(master));
        Ok(connection)
    }

    fn start_master(&self) -> io::Result<Child> {
        // At this log level, ssh shows the address that it reached, the host's banner and why a forwarded connection failed.
        let options =
            ["ControlMaster=yes", "ControlPersist=no", "ClearAllForwardings=yes", "LogLevel=VERBOSE"];
        let line = root_command_line(&["sh", "-c", IDENTIFY_AND_WAIT_SCRIPT]);
        let mut command = self.shared_command(&options, &[], Some(&line));
        let stderr = File::create(self.dir.path().join(STDERR_FILE))?;
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(stderr).spawn()
    }

    fn login_error(&self, cause: &str, stdout: &[u8]) -> CliError {
        let stdout = &stdout[stdout.len().saturating_sub(MAX_QUOTED_BYTES.into())..];
        let printed = format!("{}\n{}", String::from_utf8_lossy(stdout), self.master_stderr());
        let lines = printed
            .split_inclusive('\n')
            .filter(|line| !ROUTINE_LINES.iter().any(|start| line.starts_with(start)));
        let printed = sanitize::line(lines.collect::<String>().trim());

        let message = format!(
            "ssh to {} failed: {cause}{}",
            self.target.destination,
            if printed.is_empty() { "the host printed nothing" } else { &printed }
        );
        let next = login_remedy::advise(&self.target.destination, self.settings.user.as_deref(), &printed);
        CliError::new(Reason::SshFailed, message).with_next(next)
    }

    fn spawn_error(&self, err: &io::Error) -> CliError {
        CliError::new(Reason::SshFailed, format!("failed to run ssh for {}: {err}", self.target.destination))
    }

    /// Returns the end of what the control master has printed on stderr.
    fn master_stderr(&self) -> String {
        let read_tail = || -> io::Result<Vec<u8>> {
            let mut file = File::open(self.dir.path().join(STDERR_FILE))?;
            file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(MAX_QUOTED_BYTES.into())))?;
            let mut tail = Vec::new();
            file.take(MAX_QUOTED_BYTES.into()).read_to_end(&mut tail)?;
            Ok(tail)
        };
        String::from_utf8_lossy(&read_tail().unwrap_or_default()).into_owned()
    }

    pub(super) fn is_open(&self) -> bool {
        let mut master = self.master.lock();
        master.as_mut().is_some_and(|master| matches!(master.try_wait(), Ok(None)))
    }

    /// Returns an ssh command for this machine. `options` holds values for `-o`, and `flags` any other arguments.
    fn command(&self, options: &[&str], flags: &[&str], remote_line: Option<&str>) -> Command {
        let (host, port) = split_port(&self.target.destination);
        let options = options.iter().copied().chain(self.options.iter().map(String::as_str));
        let mut args: Vec<&str> = flags.to_vec();
        args.extend(options.flat_map(|option| ["-o", option]));
        args.extend(port.into_iter().flat_map(|port| ["-p", port]));
        let mut command = self.commands.command(&host, &args, &[]);
        command.args(remote_line);
        command
    }

    /// Like [`Self::command`], for a command that uses the control socket.
    fn shared_command(&self, options: &[&str], flags: &[&str], remote_line: Option<&str>) -> Command {
        let socket = self.dir.path().join(CONTROL_SOCKET).display().to_string();
        let options = [options, &["ControlMaster=no"]].concat();
        self.command(&options, &[flags, &["-S", socket.as_str()]].concat(), remote_line)
    }

    /// Returns a command that runs `args` as root. [`command_output`] finds their output in its stdout.
    pub(in crate::machines) fn root_command(&self, args: &[&str]) -> Command {
        self.shared_command(&["ClearAllForwardings=yes"], &[], Some(&root_command_line(args)))
    }

    /// Returns a command that opens the login user's shell, or runs the command of `session` as root.
    pub(super) fn session_command(&self, session: NodeSession<'_>) -> Command {
        let line =
            if session.command.is_empty() { None } else { Some(unmarked_root_command_line(session.command)) };
        self.shared_command(&[], &session.ssh_options(), line.as_deref())
    }

    /// Returns a command with the forwarding options `flags` that runs until it is killed. If it `is_standalone`, it
    /// logs in by itself and also works after morpheus has exited.
    pub(super) fn tunnel_command(&self, flags: &[&str], is_standalone: bool) -> Command {
        let options = ["ClearAllForwardings=no"];
        if is_standalone {
            return self.command(&options, &[flags, &["-N", "-S", "none"]].concat(), None);
        }
        self.shared_command(&options, flags, Some(&portable_command_line(KEEP_OPEN_SCRIPT)))
    }

    /// Runs a shell script as root with these arguments and `input` on stdin. Returns its stdout.
    ///
    /// # Errors
    /// Fails with `ssh_failed` if the connection is lost, and with `agent_start` and the last line of stderr if the
    /// script fails.
    pub(in crate::machines) async fn run_script(
        &self,
        script: &str,
        arguments: &[&str],
        input: &[u8],
    ) -> Result<String, CliError> {
        let destination = &self.target.destination;
        tracing::debug!("running a script over ssh on {destination} with arguments {arguments:?}");
        let command = self.root_command(&[&["sh", "-c", script, "sh"], arguments].concat());
        let output = run_with_stdin(command, input).await.map_err(|err| self.spawn_error(&err))?;

        let stdout = String::from_utf8_lossy(&output.stdout);
        let stderr = String::from_utf8_lossy(&output.stderr);
        match (command_output(&stdout), output.status.code()) {
            (Some(stdout), Some(0)) => Ok(stdout.to_owned()),
            (_, Some(CONNECTION_FAILED_STATUS)) => Err(connection_lost_error(destination)),
            (None, _) => Err(self.login_error("the command did not start. ", &output.stderr)),
            (Some(_), _) => {
                let last_line = stderr.trim().lines().next_back();
                let last_line = last_line.unwrap_or("the script failed without any output on stderr");
                Err(CliError::new(
                    Reason::AgentStart,
                    format!("{destination}: {}", sanitize::line(last_line)),
                ))
            }
        }
    }

    /// Returns a Unix socket that leads to a loopback port of the machine.
    ///
    /// # Errors
    /// Fails with `ssh_failed` if the host has refused to forward a connection.
    pub(super) async fn forward(&self, port: u16) -> Result<PathBuf, CliError> {
        let destination = &self.target.destination;
        if self.master_stderr().contains("administratively prohibited") {
            let message = format!("{destination} does not forward ports");
            let next = format!(
                "set `AllowTcpForwarding local` in its sshd_config, or open port {port} to this machine"
            );
            return Err(CliError::new(Reason::SshFailed, message).with_next(next));
        }

        let socket = self.dir.path().join(port.to_string());
        let mut forwarded_ports = self.forwarded_ports.lock().await;
        if !forwarded_ports.contains(&port) {
            // Without a configuration file, ssh does not also request the operator's own forwards.
            let forward = format!("{}:127.0.0.1:{port}", socket.display());
            let mut command =
                self.shared_command(&[], &["-F", "/dev/null", "-O", "forward", "-L", &forward], None);
            let output = command.output().await.map_err(|err| self.spawn_error(&err))?;
            if !output.status.success() {
                if !self.is_open() {
                    return Err(connection_lost_error(destination));
                }
                return Err(self.login_error("failed to forward a port. ", &output.stderr));
            }
            forwarded_ports.insert(port);
        }
        Ok(socket)
    }
}

/// Returns whether `error` is that of a running machine that refuses the account, or does not let it become root. ssh has
/// one exit status for all failures, so only the text that the error quotes shows this.
pub(crate) fn is_refused_login(error: &CliError) -> bool {
    let refusals = ["Permission denied (", "Too many authentication failures", "sudo: ", "sudoers"];
    error.reason == Reason::SshFailed && refusals.iter().any(|refusal| error.message.contains(refusal))
}

/// Finds the address in `Authenticated to HOST ([ADDRESS]:PORT)`. The host's banner can imitate that line, so the result
/// may only choose among the addresses of the host's name.
fn parse_reached_address(stderr: &str) -> Option<IpAddr> {
    let line = stderr.lines().rev().find(|line| line.starts_with(AUTHENTICATED_LINE))?;
    line.split_once("([")?.1.split_once(']')?.0.parse().ok()
}

/// Reads the control master's stdout into `printed` until the machine's identity arrives. Returns `None` if it ends first.
async fn read_identity(stdout: &mut ChildStdout, printed: &mut Vec<u8>) -> Option<MachineIdentity> {
    let mut stdout = BufReader::new(stdout.take(MAX_LOGIN_OUTPUT_BYTES));
    while stdout.read_until(b'\n', printed).await.ok()? > 0 {
        let text = String::from_utf8_lossy(printed);
        if let Some((machine_id, node)) = command_output(&text).and_then(|line| line.split_once(',')) {
            let node_id = node.split_whitespace().next().map(sanitize::line);
            return Some(MachineIdentity { machine_id: sanitize::line(machine_id), node_id });
        }
    }
    None
}

impl MachineIdentity {
    /// Checks that this is the installation of the operating system that `machine` describes.
    pub(super) fn require_machine(&self, node: &NodeId, machine: &SshMachine) -> Result<(), CliError> {
        if self.machine_id == machine.machine_id {
            return Ok(());
        }
        Err(wrong_machine_error(node, machine, "it has a different machine-id"))
    }

    /// Checks that no node other than `node` is installed.
    pub(super) fn require_node(&self, node: &NodeId, machine: &SshMachine) -> Result<(), CliError> {
        match self.node_id.as_deref().filter(|installed| *installed != node.as_str()) {
            Some(other) => Err(wrong_machine_error(node, machine, &format!("it hosts {other}"))),
            None => Ok(()),
        }
    }
}

fn wrong_machine_error(node: &NodeId, machine: &SshMachine, cause: &str) -> CliError {
    let message =
        format!("{} is not the machine on which {node} was installed: {cause}", machine.destination);
    let next = "after a reinstall, run `morpheus node repair FOREST`, and add `--machine USER@HOST` if the \
                machine has another address now";
    CliError::new(Reason::SshFailed, message).with_next(next)
}

async fn run_with_stdin(mut command: Command, input: &[u8]) -> io::Result<Output> {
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

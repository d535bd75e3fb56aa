//! Starts an agent in its own session, with its output in a file, so that it outlives the terminal.

use std::ffi::{OsStr, OsString};
use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, ExitCode, Stdio};

use forest_basics::reason::Reason;

use super::layout::LocalForestNodeDir;
use crate::error::CliError;
use crate::host::environment::{EnvironmentVariables, bucket_credential_variables};

/// Environment variables that the agent must not inherit, because they would point it to a service manager or another
/// configuration, or give it the operator's access to a bucket.
const EXCLUDED_ENV_VARS: [&str; 6] = [
    "JOURNAL_STREAM",
    "NOTIFY_SOCKET",
    "WATCHDOG_USEC",
    "FOREST_AGENT_CONFIG",
    "AWS_SECRET_ACCESS_KEY",
    "AWS_SESSION_TOKEN",
];

/// Name of the internal subcommand that detaches and executes the remaining arguments.
const DETACH_SUBCOMMAND: &str = "detach";

/// Starts a node's agent through `morpheus detach`, which executes it, so the returned child is the agent process
/// itself.
///
/// # Errors
/// Returns a [`CliError`] if the log cannot be opened or the process cannot be spawned.
pub fn spawn_agent(
    engine_variables: &[String],
    node: &LocalForestNodeDir,
    env: &EnvironmentVariables,
) -> Result<Child, CliError> {
    let path = node.agent_log();
    let log = OpenOptions::new().create(true).append(true).mode(0o600).open(&path);
    let log = log.map_err(|err| CliError::local_io("open", &path, &err))?;
    let stderr_log = log.try_clone().map_err(|err| CliError::local_io("open", &path, &err))?;

    let to_error =
        |err| CliError::new(Reason::AgentStart, format!("failed to start {}: {err}", node.agent().display()));
    let mut command = Command::new(std::env::current_exe().map_err(to_error)?);

    // Variables intended for morpheus or for the engines must not leak into the agent's environment.
    let mut reserved = env.reserved_names();
    reserved.extend(bucket_credential_variables().map(str::to_owned));
    for name in
        EXCLUDED_ENV_VARS.into_iter().chain(reserved.iter().chain(engine_variables).map(String::as_str))
    {
        command.env_remove(name);
    }

    command
        .arg(DETACH_SUBCOMMAND)
        .arg(node.agent())
        .args([OsStr::new("run"), OsStr::new("--config"), node.config().as_os_str()])
        .env("FOREST_AGENT_LOG_FILE", &path)
        .current_dir("/")
        .stdin(Stdio::null())
        .stdout(log)
        .stderr(stderr_log)
        .spawn()
        .map_err(to_error)
}

/// Leaves the terminal's session and executes the agent if this process was spawned by [`spawn_agent`]. Returns an exit code
/// if that fails, and `None` for any other invocation.
pub fn exec_if_detach_invocation(argv: &[OsString]) -> Option<ExitCode> {
    let [_, first, binary, arguments @ ..] = argv else { return None };
    if first != DETACH_SUBCOMMAND {
        return None;
    }
    // This fails only for a process group leader, which is already outside its parent's group.
    let _ = rustix::process::setsid();
    let err = Command::new(binary).args(arguments).exec();
    let _ = writeln!(std::io::stderr(), "failed to execute {}: {err}", binary.to_string_lossy());
    // A shell reports a failed exec with this code too.
    Some(ExitCode::from(127))
}

//! Starts an agent in its own session, with its output in a file, so that it outlives the terminal.

use std::ffi::{OsStr, OsString};
use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, ExitCode, Stdio};

use forest_core::reason::Reason;

use super::layout::NodeDir;
use super::programs::Programs;
use crate::failure::Failure;
use crate::forest::gifts::Gifts;

/// Variables that the agent must not inherit, because they would point it to a service manager or another
/// configuration.
const NOT_INHERITED: [&str; 4] = ["JOURNAL_STREAM", "NOTIFY_SOCKET", "WATCHDOG_USEC", "FOREST_AGENT_CONFIG"];

/// Name of the internal subcommand that detaches and executes the remaining arguments.
const DETACH: &str = "detach";

/// Atomically points the node's agent symlink at `binary`.
pub fn link(program: &Path, node: &NodeDir) -> Result<(), Failure> {
    let link = node.agent();
    if std::fs::read_link(&link).is_ok_and(|found| found == program) {
        return Ok(());
    }
    let new = link.with_extension("new");
    let failed = |err: std::io::Error| Failure::state("create", &link, &err);
    match std::fs::remove_file(&new) {
        Err(err) if err.kind() != std::io::ErrorKind::NotFound => return Err(failed(err)),
        _ => {}
    }
    std::os::unix::fs::symlink(program, &new).map_err(failed)?;
    std::fs::rename(&new, &link).map_err(failed)
}

/// Starts a node's agent through `morpheus detach`, which executes it, so the returned child is the agent process
/// itself.
///
/// # Errors
/// Returns a [`Failure`] if the log cannot be opened or the process cannot be spawned.
pub fn start(programs: &Programs, gifts: &Gifts, node: &NodeDir) -> Result<Child, Failure> {
    link(&programs.agent, node)?;
    let path = node.agent_log();
    let log = OpenOptions::new().create(true).append(true).mode(0o600).open(&path);
    let log = log.map_err(|err| Failure::state("open", &path, &err))?;
    let copy = log.try_clone().map_err(|err| Failure::state("open", &path, &err))?;
    let failed =
        |err| Failure::new(Reason::AgentStart, format!("failed to start {}: {err}", programs.agent.display()));
    let mut command = Command::new(std::env::current_exe().map_err(failed)?);
    // Variables intended for the engines must not leak into the agent's environment.
    for name in NOT_INHERITED.into_iter().chain(gifts.secrets.iter().map(String::as_str)) {
        command.env_remove(name);
    }
    command
        .arg(DETACH)
        .arg(node.agent())
        .args([OsStr::new("run"), OsStr::new("--config"), node.config().as_os_str()])
        .current_dir("/")
        .stdin(Stdio::null())
        .stdout(log)
        .stderr(copy)
        .spawn()
        .map_err(failed)
}

/// Leaves the terminal's session and executes the agent if this process was spawned by [`start`]. Returns an exit code
/// if that fails, and `None` for any other invocation.
pub fn detached(words: &[OsString]) -> Option<ExitCode> {
    match words {
        [_, first, program, arguments @ ..] if first == DETACH => Some(become_program(program, arguments)),
        _ => None,
    }
}

/// Starts a new session and executes `binary`. Returns 127 on failure, as a shell does.
fn become_program(program: &OsStr, arguments: &[OsString]) -> ExitCode {
    // This fails only for a process group leader, which is already outside its parent's group.
    let _ = rustix::process::setsid();
    let err = Command::new(program).args(arguments).exec();
    let _ = writeln!(std::io::stderr(), "failed to execute {}: {err}", program.to_string_lossy());
    ExitCode::from(127)
}

//! The subcommands. Each loads the settings, does its work and reports the result. Results go to stdout and diagnostics
//! to stderr. The exit code is 0 for success, 1 for failure, 2 for a usage error (from clap) and 78 for an invalid
//! configuration.

mod anew;
mod check;
mod check_state;
mod forget;
mod hand_over;
mod install;
mod leave;
mod mount;
mod output;
mod preflight;
mod promote;
mod register;
mod rejoin;
mod remount;
mod restart;
mod run;
mod status;
mod take_over;
mod uninstall;
mod upgrade;

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use clap_complete::Shell;
use forest_core::reason::Reason;
use forest_core::registry::Limits;
use serde_json::json;

use crate::cli::{Cli, Command};
use crate::completion;
use crate::engine::program::Versions;
use crate::fault::{Fault, SUDO, chain};
use crate::logging::LogEnv;
use crate::settings::{ConfigError, Settings};
use crate::state::format;
use crate::steps::{Kept, Means};
use output::{explain, print_json};

/// `EX_CONFIG` from sysexits: the configuration is invalid. The systemd unit does not restart the agent after this
/// code.
const EXIT_CONFIG: u8 = 78;

/// The values that the agent takes from its process environment. They are read once, in `main`.
#[derive(Debug, Clone)]
pub struct Environment {
    /// Path by which this executable was started. A newer binary may be installed there later.
    pub executable: Option<PathBuf>,
    /// Logging settings.
    pub log: LogEnv,
    /// Whether `NO_COLOR` disables coloured output.
    pub no_colour: bool,
    /// Variables that child processes inherit.
    pub for_children: Vec<(OsString, OsString)>,
    /// `FOREST_AGENT_ENGINE_USER`, set by the unit: the user that the servers run as if `agent.yaml` names none.
    pub engine_user: Option<String>,
    /// `FOREST_AGENT_SHARE_SOCKET`, set by the unit: the socket of the mount helper. With `None`, the agent mounts the
    /// share itself.
    pub share_socket: Option<PathBuf>,
    /// Timeouts of the registry's update algorithm. All agents of a forest must use the same values, or they break each
    /// other's leases.
    pub limits: Limits,
}

impl Environment {
    /// Reads the environment of this process.
    #[must_use]
    pub fn of_process() -> Self {
        Self {
            executable: executable(std::env::args_os().next(), std::env::current_exe().ok()),
            log: LogEnv {
                filter: std::env::var("FOREST_AGENT_LOG").ok(),
                journal_stream: std::env::var("JOURNAL_STREAM").ok(),
            },
            no_colour: std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty()),
            for_children: crate::child::inherited(std::env::vars_os()),
            engine_user: std::env::var("FOREST_AGENT_ENGINE_USER").ok().filter(|user| !user.is_empty()),
            share_socket: std::env::var_os("FOREST_AGENT_SHARE_SOCKET").map(PathBuf::from),
            limits: Limits::default(),
        }
    }
}

/// Returns the path by which this program was started if it still resolves to the running binary, and otherwise the
/// binary's own path. The former is preferred because a symlink may point to a newer binary later.
fn executable(started_as: Option<OsString>, file: Option<PathBuf>) -> Option<PathBuf> {
    let named = started_as.map(PathBuf::from).filter(|path| path.components().count() > 1);
    let named = named.and_then(|path| std::path::absolute(path).ok());
    let leads_here =
        |path: &PathBuf| path.canonicalize().ok() == file.as_ref().and_then(|file| file.canonicalize().ok());
    named.filter(leads_here).or(file)
}

impl Environment {
    /// Returns the `PATH` used to find programs.
    fn path(&self) -> Option<&OsStr> {
        let path = self.for_children.iter().find(|(name, _)| name == "PATH");
        path.map(|(_, value)| value.as_os_str())
    }

    /// Returns the dependencies needed to construct the steps.
    fn means<'a>(&'a self, kept: Kept, versions: &'a Versions) -> Means<'a> {
        let (limits, path, share_socket) = (self.limits.clone(), self.path(), self.share_socket.as_deref());
        Means { limits, kept, path, versions, share_socket }
    }
}

/// Runs a command and returns its exit code.
#[must_use]
pub fn run(cli: &Cli, environment: &Environment) -> ExitCode {
    let common = cli.command.common();
    if let Command::Completions { shell, .. } = &cli.command {
        return output::delivered(completions(*shell, common.json));
    }
    if let Command::Mount(common) = &cli.command {
        return conclude(mount::run(common, environment), common.json);
    }
    // A new binary is checked before it is installed, when agent.yaml may not suit it yet.
    if let Command::CheckState { state_dir: Some(state_dir), .. } = &cli.command {
        return conclude(check_state::run(state_dir, common.json), common.json);
    }
    let mut settings = match Settings::load(&common.config) {
        Ok(settings) => settings,
        Err(err) => return refuse(&err, common.json),
    };
    settings.engine.user = settings.engine.user.or_else(|| environment.engine_user.clone());
    if cli.command.needs_readable_state()
        && let Err(failure) = require_readable_state(&settings.state_dir)
    {
        return conclude(Err(failure), common.json);
    }
    let settings = Arc::new(settings);
    let result = match &cli.command {
        Command::Run(common) => run::run(&settings, common, environment),
        Command::Install(common) => install::run(&settings, common, environment),
        Command::Uninstall { data, common } => uninstall::run(&settings, common, environment, *data),
        Command::Rejoin(common) => rejoin::run(&settings, common, environment),
        // These commands were handled above, before the settings were loaded.
        Command::Completions { .. } | Command::Mount(_) => Ok(ExitCode::SUCCESS),
        Command::Register { dry_run, common } => register::run(&settings, common, environment, *dry_run),
        Command::Check(common) => check::run(&settings, common, environment),
        Command::CheckState { common, .. } => check_state::run(&settings.state_dir, common.json),
        Command::Forget { node, rescue, common } => {
            forget::run(&settings, common, environment, node, *rescue)
        }
        Command::Restart { wait, accept_empty_store: true, common, .. } => {
            anew::run(&settings, common, *wait)
        }
        Command::Restart { wait, downgrade, common, .. } => {
            restart::run(&settings, common, *wait, *downgrade)
        }
        Command::Promote { wait, common } => promote::run(&settings, common, *wait),
        Command::Remount(common) => remount::run(&settings, common),
        Command::Leave { force, common } => leave::run(&settings, common, *force),
        Command::TakeOver { leave_behind, common } => take_over::run(&settings, common, leave_behind),
        Command::Upgrade { newer, common } => upgrade::run(&settings, common, environment, newer),
        Command::Status { wait, common } => status::run(&settings, common, environment, *wait),
    };
    conclude(result, common.json)
}

/// Fails unless this build can read the state in `state_dir`.
///
/// An unknown format exits with [`EXIT_CONFIG`], so that systemd does not restart the agent every second. The message
/// includes the reason code because there is no /health to report it.
fn require_readable_state(state_dir: &Path) -> Result<(), Failure> {
    format::check(state_dir).map_err(|mut fault| {
        if fault.reason != Reason::StateFormat {
            return fault.into();
        }
        fault.message = format!("{}: {}", fault.reason, fault.message);
        Failure::from(fault).exiting(EXIT_CONFIG)
    })
}

/// Prints the error of a failed command, and returns the exit code.
fn conclude(result: CommandResult, json: bool) -> ExitCode {
    let code = result.unwrap_or_else(|failure| {
        if json {
            print_json(
                &json!({"error": {"reason": failure.reason, "message": format!("{:#}", failure.error)}}),
            );
        }
        explain(&format!("{:#}", failure.error));
        ExitCode::from(failure.exit)
    });
    output::delivered(code)
}

/// Prints clap's output for a command line that runs no command: help, the version or a usage error.
#[must_use]
pub fn help(refusal: &clap::Error) -> ExitCode {
    output::printed(refusal.print());
    let code = u8::try_from(refusal.exit_code()).unwrap_or(1);
    if refusal.use_stderr() { ExitCode::from(code) } else { output::delivered(ExitCode::from(code)) }
}

fn completions(shell: Shell, json: bool) -> ExitCode {
    let script = completion::script(shell);
    match json {
        true => print_json(&json!({"shell": shell.to_string(), "script": script})),
        false => output::print(&script),
    }
    ExitCode::SUCCESS
}

fn refuse(err: &ConfigError, json: bool) -> ExitCode {
    if json {
        print_json(&json!({"error": {"reason": err.reason().code(), "message": err.to_string()}}));
    }
    explain(&err.to_string());
    ExitCode::from(EXIT_CONFIG)
}

/// A command's error, with its exit code and a stable reason code.
#[derive(Debug)]
struct Failure {
    error: anyhow::Error,
    reason: String,
    exit: u8,
}

impl Failure {
    fn new(reason: &str, error: impl Into<anyhow::Error>) -> Self {
        Self { error: error.into(), reason: reason.to_owned(), exit: 1 }
    }

    fn exiting(mut self, exit: u8) -> Self {
        self.exit = exit;
        self
    }
}

impl From<Fault> for Failure {
    fn from(fault: Fault) -> Self {
        let error = anyhow::anyhow!("{}; {}", fault.message, fault.remedy());
        Self::new(fault.reason.code(), error)
    }
}

impl From<crate::files::FileError> for Failure {
    /// Converts an error on a file in `state_dir` or `runtime_dir`.
    fn from(err: crate::files::FileError) -> Self {
        let denied = err.source.kind() == std::io::ErrorKind::PermissionDenied;
        let fault = Fault::new(Reason::StateDir, chain(&err));
        if denied { fault.advise(SUDO).into() } else { fault.into() }
    }
}

/// Runs a future to completion on a new single-threaded runtime. Used by the short-lived commands.
fn block_on<T>(future: impl Future<Output = T>) -> Result<T, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    Ok(runtime.map_err(|err| Failure::new("no_runtime", err))?.block_on(future))
}

type CommandResult = Result<ExitCode, Failure>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn executable_path_keeps_a_symlink_that_resolves_to_the_running_binary() {
        let dir = tempfile::tempdir().unwrap();
        let (file, link) = (dir.path().join("agent-1"), dir.path().join("agent"));
        std::fs::write(&file, "").unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();
        let found = |started_as: &Path| executable(Some(started_as.into()), Some(file.clone()));
        assert_eq!(found(&link), Some(link.clone()));
        // A bare name from `PATH`, or another program's path, falls back to the binary's own path.
        assert_eq!(found("agent".as_ref()), Some(file.clone()));
        assert_eq!(found("/bin/true".as_ref()), Some(file.clone()));
    }
}

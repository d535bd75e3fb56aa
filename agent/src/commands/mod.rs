//! The subcommands. Each loads the settings, does its work and reports the result. Results go to stdout and diagnostics
//! to stderr. The exit code is 0 for success, 1 for failure, 2 for a usage error (from clap) and 78 for an invalid
//! configuration.
//!
//! Where morpheus needs the same work, a module's `perform` does it for both `run` and `forest-agent rpc`.

mod backup;
mod check;
mod check_options;
mod check_state;
mod clients;
pub mod completion;
mod data_guard;
mod declarations;
mod forget;
mod install;
mod leave;
mod messages;
mod mount;
mod notify;
mod output;
mod pin;
mod preflight;
mod promote;
mod queue;
mod rebalance;
mod register;
mod rejoin;
mod remount;
mod restart;
mod rpc;
mod run;
mod status;
mod streams;
mod suggestions;
mod uninstall;
mod upgrade;
mod verify;

use std::ffi::{OsStr, OsString};
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use clap_complete::Shell;
use forest_basics::error::{ReportedError, format_chain};
use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::health::HealthReport;
use forest_core::output::{CompletionsOutput, ErrorOutput};
use forest_core::rpc::{AgentRequest, Promote, ReplayJobs};
use forest_host::service_user::{INGRESS_USER_NAME, SERVICE_USER_NAME};
use forest_jetstream::client::NatsClient;
use forest_shared_file::RegistryTimeouts;
use serde::de::DeserializeOwned;
use tokio_util::sync::CancellationToken;

use self::output::{print_diagnostic, print_json};
use self::suggestions::{AgentSuggestionContext, InvokingUser};
use crate::application_ports::ApplicationPorts;
use crate::cli::{AgentCli, AgentCliSubcommand, BackupSubcommand};
use crate::config::{AgentSettings, ConfigError};
use crate::control::{self, ControlRequest};
use crate::fault::state_dir_fault;
use crate::host::state_file::format;
use crate::logging::LoggingEnvVars;
use crate::reconciler::steps::ReconcileStepDeps;
use crate::servers::engine::version::BinaryVersionCache;
use crate::share::RegistryCache;

/// `EX_CONFIG` from sysexits: the configuration is invalid. The systemd unit does not restart the agent after this
/// code.
const EXIT_CONFIG: u8 = 78;

/// The values that the agent takes from its process environment. They are read once, in `main`.
#[derive(Debug, Clone)]
pub struct ProcessEnv {
    /// Path by which this executable was started. A newer binary may be installed there later.
    pub executable: Option<PathBuf>,
    /// Logging settings.
    pub log: LoggingEnvVars,
    /// Whether `NO_COLOR` disables coloured output.
    pub no_colour: bool,
    /// Whether sudo started this process.
    pub is_under_sudo: bool,
    /// Variables that child processes inherit.
    pub child_env: Vec<(OsString, OsString)>,
    /// `FOREST_AGENT_ENGINE_USER`, set by the systemd unit: the user that the servers run as if `agent.yaml` names
    /// none.
    pub engine_user: Option<String>,
    /// `FOREST_AGENT_SHARE_SOCKET`, set by the unit: the socket of the mount helper. With `None`, the agent mounts the
    /// share itself.
    pub share_socket: Option<PathBuf>,
    /// Timeouts of the registry's update algorithm. All agents of a forest must use the same values, or they break each
    /// other's leases.
    pub registry_timeouts: RegistryTimeouts,
}

impl ProcessEnv {
    /// Reads the environment of this process.
    #[must_use]
    pub fn from_process() -> Self {
        Self {
            executable: resolve_executable(std::env::args_os().next(), std::env::current_exe().ok()),
            log: LoggingEnvVars {
                filter: std::env::var("FOREST_AGENT_LOG").ok(),
                journal_stream: std::env::var("JOURNAL_STREAM").ok(),
                file: std::env::var_os("FOREST_AGENT_LOG_FILE").map(PathBuf::from),
            },
            no_colour: std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty()),
            is_under_sudo: std::env::var_os("SUDO_USER").is_some(),
            child_env: forest_host::supervisor::inherited_env(std::env::vars_os()),
            engine_user: std::env::var("FOREST_AGENT_ENGINE_USER").ok().filter(|user| !user.is_empty()),
            share_socket: std::env::var_os("FOREST_AGENT_SHARE_SOCKET").map(PathBuf::from),
            registry_timeouts: RegistryTimeouts::default(),
        }
    }
}

/// Returns the path by which this program was started if it still resolves to the running binary, and otherwise the
/// binary's own path. The former is preferred because a symlink may point to a newer binary later.
fn resolve_executable(argv0: Option<OsString>, current_exe: Option<PathBuf>) -> Option<PathBuf> {
    let invoked_path = argv0.map(PathBuf::from).filter(|path| path.components().count() > 1);
    let invoked_path = invoked_path.and_then(|path| std::path::absolute(path).ok());
    let is_current_exe = |path: &PathBuf| {
        path.canonicalize().ok()
            == current_exe.as_ref().and_then(|current_exe| current_exe.canonicalize().ok())
    };
    invoked_path.filter(is_current_exe).or(current_exe)
}

impl ProcessEnv {
    /// Adds the users that the servers run as if agent.yaml names none.
    fn complete_settings(&self, mut settings: AgentSettings) -> AgentSettings {
        settings.engine.user = settings.engine.user.or_else(|| self.engine_user.clone());
        if settings.engine.user.is_some() && rustix::process::geteuid().is_root() {
            settings.ingress.user.get_or_insert_with(|| INGRESS_USER_NAME.to_owned());
        }
        settings
    }

    /// Returns the `PATH` used to find binaries.
    fn search_path(&self) -> Option<&OsStr> {
        let path = self.child_env.iter().find(|(name, _)| name == "PATH");
        path.map(|(_, value)| value.as_os_str())
    }

    /// Returns the dependencies needed to construct the reconcile steps.
    fn step_deps<'a>(
        &'a self,
        registry_cache: RegistryCache,
        versions: &'a BinaryVersionCache,
        ports: ApplicationPorts,
    ) -> ReconcileStepDeps<'a> {
        let timeouts = self.registry_timeouts.clone();
        let search_path = self.search_path();
        let share_socket = self.share_socket.as_deref();
        ReconcileStepDeps { timeouts, registry_cache, search_path, versions, share_socket, ports }
    }
}

/// Runs a command and returns its exit code.
pub fn run(cli: &AgentCli, environment: &ProcessEnv) -> ExitCode {
    report_result(dispatch(cli, environment), cli)
}

fn dispatch(cli: &AgentCli, environment: &ProcessEnv) -> CommandResult {
    let common = &cli.common;
    let mut settings = match &cli.command {
        AgentCliSubcommand::Completions { shell } => return Ok(print_completions(*shell, common.json)),
        AgentCliSubcommand::Mount => return mount::run(common, environment),
        // Not every request needs an agent.yaml.
        AgentCliSubcommand::Rpc => return Ok(rpc::run(&common.config, environment)),
        // A new binary is checked before it is installed, when agent.yaml may not suit it yet.
        AgentCliSubcommand::CheckState { state_dir: Some(dir) } => return check_state::run(dir, common.json),
        AgentCliSubcommand::Uninstall { data } => uninstall::load_settings(&common.config, *data)?,
        _ => AgentSettings::load(&common.config)?,
    };

    // A shell lacks the variable in which the unit names the servers' user, and the firewall rules depend on that user.
    if matches!(cli.command, AgentCliSubcommand::Check) && install::has_service(&common.config) {
        settings.engine.user.get_or_insert_with(|| SERVICE_USER_NAME.to_owned());
    }
    let settings = Arc::new(environment.complete_settings(settings));

    // JSON is read by programs, whose users may be on another machine.
    if !common.json {
        let user = match rustix::process::geteuid().is_root() {
            true if environment.is_under_sudo => InvokingUser::RootThroughSudo,
            true => InvokingUser::Root,
            false => InvokingUser::Unprivileged,
        };
        let context = AgentSuggestionContext::new(settings.forest.as_str(), &common.config, user)
            .with_client_address(settings.listen.client);
        let registry = RegistryCache::new(&settings).registry();
        output::set_suggestion_context(context.with_registry(registry.as_deref()));
    }

    if cli.command.needs_readable_state() {
        require_readable_state(&settings.state_dir)?;
    }
    match cli.command {
        AgentCliSubcommand::Run => run::run(&settings, common, environment),
        _ => run_one_shot(cli, &settings, environment),
    }
}

/// Runs a command that needs the settings and exits when it is done.
///
/// If this were inlined, the futures of all these commands would occupy the daemon's stack for as long as it runs.
#[inline(never)]
fn run_one_shot(cli: &AgentCli, settings: &Arc<AgentSettings>, environment: &ProcessEnv) -> CommandResult {
    let common = &cli.common;
    match &cli.command {
        AgentCliSubcommand::Install { security_updates } => {
            install::run(settings, common, environment, *security_updates)
        }
        AgentCliSubcommand::Uninstall { data } => uninstall::run(settings, common, environment, *data),
        AgentCliSubcommand::Rejoin { keep_store } => rejoin::run(settings, common, *keep_store),
        // The caller handles these commands.
        AgentCliSubcommand::Run
        | AgentCliSubcommand::Completions { .. }
        | AgentCliSubcommand::Mount
        | AgentCliSubcommand::Rpc => Ok(ExitCode::SUCCESS),
        AgentCliSubcommand::Register { dry_run } => register::run(settings, common, environment, *dry_run),
        AgentCliSubcommand::Check => check::run(settings, common, environment),
        AgentCliSubcommand::CheckState { .. } => check_state::run(&settings.state_dir, common.json),
        AgentCliSubcommand::Forget(args) => forget::run(settings, common, environment, args),
        AgentCliSubcommand::Restart { wait, accept_empty_store: true, safety, .. } => {
            restart::accept_empty_store(settings, common, *wait, *safety)
        }
        AgentCliSubcommand::Restart { wait, ignore_full_disk: true, .. } => {
            restart::ignore_full_disk(settings, common, *wait)
        }
        AgentCliSubcommand::Restart { wait, downgrade, safety, .. } => {
            restart::run(settings, common, safety.restart_options(*wait, *downgrade), safety.dry_run)
        }
        AgentCliSubcommand::Promote { wait, accept_data_loss } => {
            promote::run(settings, common, Promote { wait: *wait, accept_data_loss: *accept_data_loss })
        }
        AgentCliSubcommand::Queue(args) => queue::run(settings, common, &args.to_request()),
        AgentCliSubcommand::Pin(args) => pin::run(settings, common, args),
        AgentCliSubcommand::Remount => remount::run(settings, common),
        AgentCliSubcommand::Leave { force, safety } => leave::run(settings, common, *force, *safety),
        AgentCliSubcommand::Upgrade(args) => upgrade::run(settings, common, environment, args),
        AgentCliSubcommand::Backup(BackupSubcommand::Create(args)) => backup::create(settings, common, args),
        AgentCliSubcommand::Streams => streams::run(settings, common),
        AgentCliSubcommand::Rebalance(args) => rebalance::run(settings, common, args),
        AgentCliSubcommand::Read(args) => messages::run_read(settings, common, args),
        AgentCliSubcommand::Replay { stream, dry_run } => {
            messages::run_replay(settings, common, &ReplayJobs { stream: stream.clone(), dry_run: *dry_run })
        }
        AgentCliSubcommand::Verify(args) => verify::run(settings, common, args),
        AgentCliSubcommand::Status { wait } => status::run(settings, common, environment, *wait),
    }
}

/// Fails unless this build can read the state in `state_dir`.
///
/// An unknown format exits with [`EXIT_CONFIG`], so that systemd does not restart the agent every second. The message
/// includes the reason code because there is no /health to report it.
fn require_readable_state(state_dir: &Path) -> CommandResult<()> {
    format::check(state_dir).map_err(|mut fault| {
        if fault.reason != Reason::StateFormat {
            return fault.into();
        }
        fault.message = format!("{}: {}", fault.reason, fault.message);
        AgentCliCommandError::from(fault).with_exit_code(EXIT_CONFIG)
    })
}

/// Prints the error of a failed command, and returns the exit code.
fn report_result(result: CommandResult, cli: &AgentCli) -> ExitCode {
    let code = result.unwrap_or_else(|failure| {
        let error = failure.reported;
        if cli.common.json {
            print_json(&ErrorOutput { error: error.clone() });
        }

        match cli.command {
            // These write to a log, whose last line morpheus and systemd show as the cause of the exit.
            AgentCliSubcommand::Run | AgentCliSubcommand::Mount => print_diagnostic(&error.to_string()),
            _ => print_diagnostic(&error.render()),
        }
        ExitCode::from(failure.exit_code)
    });
    output::final_exit_code(code)
}

/// Prints clap's output for a command line that runs no command: help, the version or a usage error.
pub fn print_clap_output(clap_error: &clap::Error) -> ExitCode {
    output::record_write_result(clap_error.print());
    let code = u8::try_from(clap_error.exit_code()).unwrap_or(1);
    if clap_error.use_stderr() { ExitCode::from(code) } else { output::final_exit_code(ExitCode::from(code)) }
}

fn print_completions(shell: Shell, json: bool) -> ExitCode {
    let script = completion::script(shell);
    match json {
        true => print_json(&CompletionsOutput { shell: shell.to_string(), script }),
        false => output::print(&script),
    }
    ExitCode::SUCCESS
}

/// A command's error, with its exit code and a stable reason code.
#[derive(Debug)]
struct AgentCliCommandError {
    reported: ReportedError,
    exit_code: u8,
}

impl AgentCliCommandError {
    /// Creates an error without a next step. The message of an [`anyhow::Error`] includes its causes.
    fn new(reason: Reason, message: impl Display) -> Self {
        ReportedError::new(reason, format!("{message:#}")).into()
    }

    fn with_next(mut self, step: impl Into<String>) -> Self {
        self.reported.next = Some(step.into());
        self
    }

    fn with_exit_code(mut self, exit_code: u8) -> Self {
        self.exit_code = exit_code;
        self
    }
}

impl From<ReportedError> for AgentCliCommandError {
    fn from(reported: ReportedError) -> Self {
        let exit_code = if reported.reason.known() == Some(Reason::Usage) { 2 } else { 1 };
        Self { reported, exit_code }
    }
}

impl From<ConfigError> for AgentCliCommandError {
    fn from(err: ConfigError) -> Self {
        Self::new(err.reason(), err).with_exit_code(EXIT_CONFIG)
    }
}

impl From<Fault> for AgentCliCommandError {
    fn from(fault: Fault) -> Self {
        fault.to_reported().into()
    }
}

impl From<forest_host::atomic_file::FileError> for AgentCliCommandError {
    /// Converts an error on a file in `state_dir` or `runtime_dir`.
    fn from(err: forest_host::atomic_file::FileError) -> Self {
        state_dir_fault(format_chain(&err), &err.source).into()
    }
}

/// Connects to the node's own server with a client that reaches every account, or fails with `reason`.
async fn connect(settings: &AgentSettings, reason: Reason) -> Result<NatsClient, Fault> {
    crate::data::backup::server_access::connect(settings, crate::share::account_logins(settings), reason)
        .await
}

/// Runs a future to completion on a new single-threaded runtime. Used by the short-lived commands.
fn block_on<T>(future: impl Future<Output = T>) -> CommandResult<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    Ok(runtime.map_err(|err| AgentCliCommandError::new(Reason::NoRuntime, err))?.block_on(future))
}

/// Runs a fallible future like [`block_on`], and makes its error the command's error.
fn try_block_on<T, E: Into<AgentCliCommandError>>(
    future: impl Future<Output = Result<T, E>>,
) -> CommandResult<T> {
    block_on(future)?.map_err(Into::into)
}

/// Cancels a scheduled job when the daemon closes the job's standard input, or dies.
fn cancel_when_input_ends(cancel: CancellationToken) -> CommandResult<()> {
    let wait = move || {
        // An error ends the input too.
        let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
        cancel.cancel();
    };
    let thread = std::thread::Builder::new().name("scheduler-input".to_owned()).spawn(wait);
    thread.map(drop).map_err(|err| AgentCliCommandError::new(Reason::NoThread, err))
}

/// Sends `request` to the daemon, and prints its progress to stderr.
async fn call_daemon<T: DeserializeOwned>(
    settings: &AgentSettings,
    request: ControlRequest,
) -> Result<T, Fault> {
    control::send_request(settings, request, print_diagnostic).await
}

/// Has the daemon perform an rpc request, and waits for its output.
fn forward<R: AgentRequest>(settings: &AgentSettings, request: R) -> CommandResult<R::Output> {
    try_block_on(call_daemon(settings, ControlRequest::from(request)))
}

/// Returns the daemon's current health report.
async fn daemon_report(settings: &AgentSettings) -> Result<HealthReport, Fault> {
    call_daemon(settings, ControlRequest::Status { wait: Duration::ZERO }).await
}

type CommandResult<T = ExitCode> = Result<T, AgentCliCommandError>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn executable_path_keeps_a_symlink_that_resolves_to_the_running_binary() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("agent-1");
        let link = dir.path().join("agent");
        std::fs::write(&file, "").unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();
        let resolve = |argv0: &Path| resolve_executable(Some(argv0.into()), Some(file.clone()));
        assert_eq!(resolve(&link), Some(link.clone()));
        // A bare name from `PATH`, or another program's path, falls back to the binary's own path.
        assert_eq!(resolve("agent".as_ref()), Some(file.clone()));
        assert_eq!(resolve("/bin/true".as_ref()), Some(file.clone()));
    }
}

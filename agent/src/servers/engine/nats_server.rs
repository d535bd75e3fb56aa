//! The nats-server engine: its command line, the names of its config files, and config validation.

use std::ffi::OsStr;
use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use forest_basics::address::NodeAddress;
use forest_basics::binary::EngineKind;
use forest_basics::error::format_chain;
use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::version::NatsVersion;
use forest_basics::version_command::{VersionCommandError, read_version_line};
use forest_core::registry::RegisteredNode;
use forest_core::server_trial::{ServerTrialError, try_options};
use forest_host::service_user::ServiceUser;
use forest_host::supervisor::{ChildCommand, PreStartHook, RetainedLogLine};
use tokio::process::Command as Process;
use tokio::time::timeout;

use crate::config::AgentSettings;
use crate::servers::engine::diagnose::{self, EngineLogDiagnosisRule};
use crate::servers::engine::launch_spec::ServerLaunchSpec;
use crate::servers::engine::server_options::NodeServerOptions;
use crate::servers::engine::version::BinaryVersionCache;
use crate::servers::engine::{Engine, EngineProperties};

/// Timeout of `nats-server -t`, which takes milliseconds on a healthy host.
const CONFIG_CHECK_TIMEOUT: Duration = Duration::from_secs(10);

const PROPERTIES: EngineProperties = EngineProperties {
    name: EngineKind::NatsServer.as_str(),
    display_name: "nats-server",
    reads_generated_config: true,
    has_standby_server: false,
    has_system_user: true,
    secures_routes: true,
    has_placement_tags: true,
    has_fixed_client_port: true,
    internal_subjects: &[],
    stabilization_delay: Duration::ZERO,
    self_managed_streams: &[],
};

/// nats-server itself. It is also the program of the witness and the other auxiliary servers.
#[derive(Debug)]
pub struct NatsServerEngine;

impl Engine for NatsServerEngine {
    fn properties(&self) -> &'static EngineProperties {
        &PROPERTIES
    }

    fn read_version(&self, binary: &Path) -> Result<Option<NatsVersion>, Fault> {
        match read_version_line(binary) {
            Ok(line) => Ok(NatsVersion::from_version_output(&line)),
            // This failure is reported later, when the server is started.
            Err(VersionCommandError::Spawn(_)) => Ok(None),
            // The binary may run a moment later. An unknown version would then let it pass the downgrade guard.
            Err(err @ (VersionCommandError::Busy | VersionCommandError::Timeout)) => {
                let message = format!("cannot read the version of {}: {err}", binary.display());
                Err(Fault::new(Reason::EngineNotExecutable, message)
                    .with_remedy("wait for the agent to retry"))
            }
        }
    }

    fn application_launch_spec(
        &self,
        _: &AgentSettings,
        _: NodeAddress,
        _: &[RegisteredNode],
        _: usize,
    ) -> Result<Option<ServerLaunchSpec>, Fault> {
        Ok(None)
    }

    fn identify_process(&self, _: &AgentSettings, _: u32) -> Option<&'static dyn Engine> {
        Some(&Self)
    }

    /// All supported versions can be in one cluster.
    fn check_server_compatible(
        &self,
        _: &AgentSettings,
        _: &BinaryVersionCache,
        _: &Path,
    ) -> Result<(), Fault> {
        Ok(())
    }

    fn find_run_start(&self, log_tail: &[String]) -> Option<usize> {
        diagnose::find_server_start(log_tail)
    }

    fn diagnosis_rules(&self) -> &'static [&'static [EngineLogDiagnosisRule]] {
        &[diagnose::SERVER_RULES, diagnose::CRASH_RULES]
    }

    fn find_warnings(&self, _: &[RetainedLogLine]) -> Vec<Fault> {
        Vec::new()
    }
}

/// Validates the config at `path` with `-t`, using the binary and user of `command`. No server is started.
///
/// # Errors
/// Fails with [`Reason::EngineConfigRefused`] and nats-server's message if the config is rejected, or with
/// [`Reason::EngineUnsupported`] if the server that rejects it is too old. Fails with [`Reason::EngineMissing`] or
/// [`Reason::EngineNotExecutable`] if the binary cannot be run, and with [`Reason::EngineUser`] if the user does not
/// exist or cannot reach the files.
pub async fn check_config(command: &ChildCommand, path: &Path) -> Result<(), Fault> {
    let binary = &command.binary;
    let mut child = Process::new(binary);
    child.arg("-t").arg("-c").arg(path).env_clear().stdin(Stdio::null()).kill_on_drop(true);
    if let Some(account) = ServiceUser::lookup(command.user.as_deref())? {
        account.check_access(binary)?;
        account.check_access(path)?;
        child.current_dir("/").gid(account.gid).uid(account.uid);
    }

    let output = match timeout(CONFIG_CHECK_TIMEOUT, child.output()).await {
        Ok(Ok(output)) => output,
        Ok(Err(err)) => return Err(spawn_fault(binary, &err)),
        Err(_) => {
            let seconds = CONFIG_CHECK_TIMEOUT.as_secs();
            let message = format!(
                "config check `{} -t -c {}` timed out after {seconds} s",
                binary.display(),
                path.display()
            );
            return Err(Fault::new(Reason::EngineConfigRefused, message)
                .with_public_message("the check of the engine's configuration timed out")
                .with_remedy("check the machine's load; the agent tries again"));
        }
    };
    if output.status.success() {
        return Ok(());
    }

    // An old server may reject a valid configuration. Its version is then the cause to report.
    let binary_path = binary.clone();
    let version_check =
        move || BinaryVersionCache::default().require_supported(&binary_path, &NatsServerEngine);
    if let Ok(Err(fault)) = tokio::task::spawn_blocking(version_check).await
        && fault.reason == Reason::EngineUnsupported
    {
        return Err(fault);
    }

    let stderr = String::from_utf8_lossy(&output.stderr);
    let stderr = stderr.trim().trim_start_matches("nats-server: ");
    let message = format!("{} rejected the config {}: {stderr}", binary.display(), path.display());
    // nats-server's message may contain addresses of other nodes.
    let fault = Fault::new(Reason::EngineConfigRefused, message);
    Err(fault.with_public_message(Reason::EngineConfigRefused.meaning().trim()))
}

/// Describes the failure to start `binary`.
pub fn spawn_fault(binary: &Path, err: &io::Error) -> Fault {
    let reason = match err.kind() {
        io::ErrorKind::NotFound => Reason::EngineMissing,
        _ => Reason::EngineNotExecutable,
    };
    Fault::new(reason, format!("failed to run {}: {err}", binary.display()))
}

/// Returns the command that starts nats-server with the config file `config`. `data_dir` must exist.
pub fn command(binary: &Path, config: &Path, data_dir: &Path) -> ChildCommand {
    ChildCommand::new(binary).args([OsStr::new("-c"), config.as_os_str()]).cwd(data_dir)
}

/// The properties of the engine that runs if agent.yaml selects none.
impl Default for &'static EngineProperties {
    fn default() -> Self {
        NatsServerEngine.properties()
    }
}

/// Returns a pre-start hook that refuses an unsupported nats-server. It is for servers that have no store.
pub fn supported_version_hook(versions: &BinaryVersionCache) -> PreStartHook {
    let versions = versions.clone();
    PreStartHook::new(move |command| versions.require_supported(&command.binary, &NatsServerEngine).map(drop))
}

/// Tries `options` with the nats-server `binary`, in a temporary directory that only this user can read.
///
/// # Errors
/// Fails if the server rejects them or gives no verdict. The message contains no secret.
pub async fn check_options(options: &NodeServerOptions, binary: &Path) -> Result<(), Fault> {
    let scratch =
        tempfile::Builder::new().permissions(Permissions::from_mode(0o700)).tempdir().map_err(|err| {
            Fault::new(
                Reason::StateDir,
                format!("failed to create a temporary directory: {}", format_chain(&err)),
            )
        })?;
    try_options(binary, &options.options, &options.secrets, scratch.path()).await.map_err(|err| match err {
        ServerTrialError::Rejected(_) => Fault::new(Reason::ServerOptions, err.to_string()),
        ServerTrialError::Unavailable(err) => spawn_fault(binary, &err),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn nats_config_validation_distinguishes_a_missing_from_a_non_executable_server_binary() {
        let config = Path::new("/dev/null");
        let fault = check_config(&ChildCommand::new("/nowhere/nats-server"), config).await.unwrap_err();
        assert_eq!(fault.reason, Reason::EngineMissing);
        assert!(fault.message.contains("/nowhere/nats-server"), "{fault}");
        let fault = check_config(&ChildCommand::new("/dev/null"), config).await.unwrap_err();
        assert_eq!(fault.reason, Reason::EngineNotExecutable);
    }
}

//! `forest-agent upgrade`: downloads, tests and installs new binaries, then switches to them. The downloads
//! and tests run in this process. The daemon is then asked to exec its successor and to restart the engine. Running the
//! command again skips what is already done.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use forest_basics::binary::redact_url;
use forest_basics::error::format_chain;
use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::wait::Poller;
use forest_basics::yaml::edit;
use forest_core::health::HealthReport;
use forest_core::output::UpgradeOutput;
use forest_core::rpc::Upgrade;
use forest_core::streams::ServerOperation;
use forest_host::atomic_file;
use forest_host::engine_dir::if_exists;
use forest_shared_file::{SingleInstanceLock, SingleInstanceLockError};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::data_guard::NodeDataGuard;
use super::output::{print_diagnostic, print_output, print_warning};
use super::{
    AgentCliCommandError, CommandResult, ProcessEnv, block_on, call_daemon, daemon_report, install, restart,
    try_block_on,
};
use crate::cli::{CommonArgs, UpgradeArgs};
use crate::config::{AgentSettings, BinaryDownloadUrlAndDigest};
use crate::control::ControlRequest;
use crate::fault::state_dir_fault;
use crate::host::agent_binary;
use crate::host::state_file::{StateFileKind, format};
use crate::servers::engine::binary::{BinaryInspector, check_executable};
use crate::servers::engine::downgrade_guard::StoreDowngradeGuard;
use crate::servers::engine::download::{DownloadLimits, copy, fetch_http, file_path, open_source};
use crate::servers::engine::nats_server::NatsServerEngine;
use crate::servers::engine::version::BinaryVersionCache;
use crate::servers::engine::{configured_engine, require_configured_engine};

/// The extension under which a replaced agent binary is kept.
const PREVIOUS_EXTENSION: &str = "before";
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(super) fn run(
    settings: &AgentSettings,
    common: &CommonArgs,
    environment: &ProcessEnv,
    args: &UpgradeArgs,
) -> CommandResult {
    let restart = args.safety.restart_options(args.wait, args.downgrade);
    let request = Upgrade {
        agent: args.agent(),
        engine: args.engine(),
        standby: None,
        restart,
        dry_run: args.safety.dry_run,
    };
    if request.agent.is_none() && request.engine.is_none() {
        let error = "nothing to upgrade";
        return Err(AgentCliCommandError::new(Reason::Usage, error)
            .with_next("pass --agent URL --agent-sha256 HEX, --engine URL --engine-sha256 HEX, or both"));
    }

    let report = perform(settings, &common.config, environment, &request)?;
    if request.dry_run {
        // A new agent leaves the engine running.
        let guard = match request.engine {
            Some(_) => restart::plan(settings)?,
            None => {
                block_on(NodeDataGuard::check(settings, &ServerOperation::Restart { nodes: Vec::new() }))?
            }
        };
        return Ok(guard.print_dry_run(common.json));
    }

    print_output(common, &UpgradeOutput::from(&report), || {
        let version = report.release_id.as_deref().unwrap_or("(unknown version)");
        format!("{} is running forest-agent {version} and {}", report.node_id, report.describe_engine())
    });
    Ok(ExitCode::SUCCESS)
}

/// Upgrades the node, or only checks the binaries in a dry run. Returns the node's health report.
pub(super) fn perform(
    settings: &AgentSettings,
    config: &Path,
    environment: &ProcessEnv,
    request: &Upgrade,
) -> CommandResult<HealthReport> {
    let _lock = try_block_on(acquire_upgrade_lock(settings, request.restart.wait))?;
    // The previous holder of the lock may have edited the file.
    let settings = &AgentSettings::load(config)?;
    let upgrade =
        NodeBinariesUpgradeCommand { settings, config, executable: environment.executable.as_deref() };
    let report = try_block_on(daemon_report(settings))?;
    if request.dry_run {
        return block_on(upgrade.check_binaries(request))?.map(|()| report);
    }
    if restarts_engine(request, &report) {
        restart::approve(settings, request.restart)?;
    }
    block_on(upgrade.run(request))?
}

/// Returns whether `request` restarts the engine of the node that has sent `report`.
fn restarts_engine(request: &Upgrade, report: &HealthReport) -> bool {
    let is_new = |download: &Option<BinaryDownloadUrlAndDigest>, running: &Option<String>| {
        download.as_ref().is_some_and(|download| *running != Some(download.sha256.to_string()))
    };
    is_new(&request.engine, &report.binaries.engine)
        || (report.witness && is_new(&request.standby, &report.binaries.standby))
}

/// Takes the lock that serializes upgrades, remounts and removals of dead nodes. Waits for it, because an upgrade started by a CLI that has
/// since disconnected still runs to completion.
pub(super) async fn acquire_upgrade_lock(
    settings: &AgentSettings,
    wait: Duration,
) -> CommandResult<SingleInstanceLock> {
    let poller = Poller::new(wait, LOCK_POLL_INTERVAL);
    loop {
        match SingleInstanceLock::acquire(&StateFileKind::UpgradeLock.path(settings)) {
            Ok(lock) => return Ok(lock),
            Err(err @ SingleInstanceLockError::Held { .. }) => {
                let error = format!("another forest-agent upgrade, remount or forget is in progress: {err}");
                poller
                    .pause_or(
                        AgentCliCommandError::new(Reason::Busy, error)
                            .with_next("run this command again when it has ended"),
                    )
                    .await?;
            }
            Err(err @ SingleInstanceLockError::Io { .. }) => {
                return Err(Fault::new(Reason::StateDir, format_chain(&err)).into());
            }
        }
    }
}

/// Replaces the text of agent.yaml, and keeps its mode. The caller must hold the upgrade lock.
pub(super) fn rewrite_config(config: &Path, text: &str) -> Result<(), atomic_file::FileError> {
    let mode = fs::metadata(config).map_or(0o600, |meta| meta.permissions().mode() & 0o7777);
    atomic_file::write_atomic(config, text.as_bytes(), mode)
}

/// A binary that the daemon downloads as agent.yaml says.
#[derive(Clone, Copy)]
enum ServerBinary {
    Engine,
    /// The nats-server beside NimsForest.
    Standby,
}

impl ServerBinary {
    fn named_in(request: &Upgrade) -> impl Iterator<Item = (Self, &BinaryDownloadUrlAndDigest)> {
        let engine = request.engine.iter().map(|download| (Self::Engine, download));
        engine.chain(request.standby.iter().map(|download| (Self::Standby, download)))
    }

    fn path(self, settings: &AgentSettings) -> PathBuf {
        match self {
            Self::Engine => settings.engine.binary.clone(),
            Self::Standby => settings.auxiliary_binary().path,
        }
    }

    /// Gives `settings` another download for the binary. Returns `None` if the operator installs that by hand.
    fn replace_download(
        self,
        settings: &mut AgentSettings,
        download: BinaryDownloadUrlAndDigest,
    ) -> Option<()> {
        match self {
            Self::Engine => *settings.engine.download.as_mut()? = download,
            Self::Standby => {
                let mut server = settings.auxiliary_binary();
                if server.download.replace(download).is_none() && server.path.exists() {
                    return None;
                }
                settings.engine.server = Some(server);
            }
        }
        Some(())
    }

    /// Returns the binary's section in agent.yaml.
    fn section(self) -> &'static str {
        match self {
            Self::Engine => "engine",
            Self::Standby => "engine.server",
        }
    }

    /// Returns the `text` of agent.yaml with another download for the binary, or `None` if its style cannot be edited.
    fn set_download(self, text: &str, download: &BinaryDownloadUrlAndDigest) -> Option<String> {
        let key = format!("{}.download", self.section());
        let text = edit::set(text, &format!("{key}.url"), download.url.as_str())?;
        edit::set(&text, &format!("{key}.sha256"), &download.sha256.to_string())
    }

    fn manual_edit_fault(self, config: &Path) -> Fault {
        let section = self.section();
        let message = format!(
            "failed to update {section}.download in {}: it is missing, or cannot be edited automatically",
            config.display()
        );
        let remedy = format!(
            "set {section}.download manually, or omit it and install the new binary at {section}.binary; then run \
             `forest-agent restart`"
        );
        Fault::new(Reason::NotSupported, message).with_remedy(remedy)
    }
}

struct NodeBinariesUpgradeCommand<'a> {
    settings: &'a AgentSettings,
    config: &'a Path,
    executable: Option<&'a Path>,
}

impl NodeBinariesUpgradeCommand<'_> {
    /// Fetches and checks the binaries of a dry run.
    async fn check_binaries(&self, request: &Upgrade) -> CommandResult<()> {
        self.check_servers(request).await?;
        self.config_with_downloads(request)?;
        if let Some(agent) = &request.agent {
            let target = self.executable_path()?;
            if !has_digest(&target, agent).await? {
                // The next upgrade overwrites a file that cannot be removed.
                let _ = fs::remove_file(self.stage_agent(agent, &target).await?);
            }
        }
        Ok(())
    }

    async fn run(&self, request: &Upgrade) -> CommandResult<HealthReport> {
        let Upgrade { agent, restart, .. } = request;
        self.check_servers(request).await?;

        let mut replaced = None;
        if let Some(agent) = agent {
            replaced = self.replace_agent(agent).await?;
        }
        let mut needs_reload = agent.is_some() && self.daemon_executable()? != self.executable_path()?;
        if let Some(text) = self.config_with_downloads(request)? {
            rewrite_config(self.config, &text)?;
            // A daemon that still wants the binary of a failed upgrade would install it over this one.
            needs_reload = true;
        }
        for (server, download) in ServerBinary::named_in(request) {
            needs_reload |= !has_digest(&server.path(self.settings), download).await?;
        }
        if needs_reload {
            self.reload_or_roll_back(replaced.as_deref()).await?;
        }

        let [engine, standby] =
            [&request.engine, &request.standby].map(|download| Some(download.as_ref()?.sha256));
        let finish = ControlRequest::FinishUpgrade { engine, standby, restart: *restart };
        let report = call_daemon(self.settings, finish).await?;

        if agent.is_some()
            && let Some(executable) = self.executable
        {
            if let Err(err) = install::refresh_units(executable, self.config) {
                print_warning(&format!("the agent keeps its previous systemd unit: {err:#}"));
            }
            // systemd starts the agent again if its unit has changed, and the caller's next request needs it.
            call_daemon::<HealthReport>(
                self.settings,
                ControlRequest::FinishUpgrade { engine: None, standby: None, restart: *restart },
            )
            .await?;
        }
        Ok(report)
    }

    /// Checks that the new servers may run on this store. Each binary is downloaded to a temporary path and queried
    /// before anything is replaced.
    async fn check_servers(&self, request: &Upgrade) -> CommandResult<()> {
        for (server, download) in ServerBinary::named_in(request) {
            let binary = server.path(self.settings);
            let display_url = redact_url(&download.url);
            let is_installed = has_digest(&binary, download).await?;
            let path = if is_installed { binary } else { binary.with_added_extension("candidate") };
            if !is_installed {
                print_diagnostic(&format!("fetching {display_url}"));
                download_to(download, &path).await?;
            }

            let result = match server {
                ServerBinary::Engine => self.check_engine_candidate(path.clone(), display_url, request).await,
                ServerBinary::Standby => {
                    self.check_standby_candidate(path.clone(), &display_url, request).await
                }
            };
            if !is_installed {
                // The next upgrade overwrites a file that cannot be removed.
                let _ = fs::remove_file(&path);
            }
            result?;
        }
        Ok(())
    }

    /// Checks that `candidate` has the minor version that NimsForest embeds. Every such release can use the store, but an
    /// older one lacks fixes, so an outdated file must not bring it back unasked.
    async fn check_standby_candidate(
        &self,
        candidate: PathBuf,
        display_url: &str,
        request: &Upgrade,
    ) -> CommandResult<()> {
        check_executable(&candidate, display_url)?;
        let allows_older = request.restart.allow_downgrade || request.restart.is_rollback;
        let settings = self.settings.clone();

        let check = spawn_blocking(move || {
            let versions = BinaryVersionCache::default();
            configured_engine(&settings).check_server_compatible(&settings, &versions, &candidate)?;

            let installed = versions.version_of(&settings.auxiliary_binary().path, &NatsServerEngine);
            match (installed, versions.version_of(&candidate, &NatsServerEngine)?) {
                (Ok(Some(installed)), Some(new)) if new < installed && !allows_older => {
                    let message = format!("refusing to downgrade from nats-server {installed} to {new}");
                    let remedy = "if engine.standby_binary in the spec is outdated, update or remove it; otherwise add --downgrade";
                    Err(Fault::new(Reason::EngineDowngrade, message).with_remedy(remedy))
                }
                _ => Ok(()),
            }
        });
        Ok(check.await.map_err(|err| agent_update_error(&err.to_string()))??)
    }

    /// Checks the kind and the version of the engine binary `candidate`. The daemon records an accepted downgrade,
    /// because it owns the store's version file.
    async fn check_engine_candidate(
        &self,
        candidate: PathBuf,
        display_url: String,
        request: &Upgrade,
    ) -> CommandResult<()> {
        let contents = fs::read(&candidate).map_err(|err| file_error("read", &candidate, &err))?;
        require_configured_engine(self.settings, &display_url, &contents)?;
        check_executable(&candidate, &display_url)?;
        // The downgrade guard still refuses a version that cannot read every stream.
        let downgrade = request.restart.allow_downgrade || request.restart.is_rollback;
        let dry_run = request.dry_run;
        if downgrade && !dry_run {
            call_daemon::<()>(self.settings, ControlRequest::AcceptDowngrade { binary: candidate.clone() })
                .await?;
        }
        let downgrade_guard = StoreDowngradeGuard::for_engine(self.settings, &BinaryVersionCache::default());
        let is_rollback = request.restart.is_rollback;
        let check = spawn_blocking(move || {
            if !is_rollback {
                downgrade_guard.check_upgrade_path(&candidate)?;
            }
            match downgrade && dry_run {
                true => downgrade_guard.check_downgrade_acceptable(&candidate),
                false => downgrade_guard.check_candidate(&candidate, &display_url),
            }
        });
        Ok(check.await.map_err(|err| agent_update_error(&err.to_string()))??)
    }

    /// Returns the canonical path of this executable.
    fn executable_path(&self) -> CommandResult<PathBuf> {
        let target = self
            .executable
            .ok_or_else(|| agent_update_error("failed to determine the path of this executable"))?;
        target.canonicalize().map_err(|err| file_error("resolve", target, &err))
    }

    /// Returns the path of the daemon's executable. The kernel appends ` (deleted)` if the file has been replaced.
    fn daemon_executable(&self) -> CommandResult<PathBuf> {
        let pid = daemon_pid(self.settings)?;
        Ok(fs::read_link(format!("/proc/{pid}/exe")).unwrap_or_default())
    }

    /// Tests a new agent binary and installs it in place of the current binary, whose path it returns. The old binary is
    /// kept next to it. Returns `None` if the new binary is already installed and there is nothing to roll back.
    async fn replace_agent(&self, download: &BinaryDownloadUrlAndDigest) -> CommandResult<Option<PathBuf>> {
        let target = self.executable_path()?;
        let backup = target.with_added_extension(PREVIOUS_EXTENSION);
        if has_digest(&target, download).await? {
            // An interrupted upgrade may have installed it.
            let was_interrupted = self.daemon_executable()? != target && backup.exists();
            return Ok(if was_interrupted { Some(target) } else { None });
        }

        let staged = self.stage_agent(download, &target).await?;
        if_exists(fs::remove_file(&backup))
            .and_then(|_| fs::hard_link(&target, &backup))
            .and_then(|()| fs::rename(&staged, &target))
            .map_err(|err| file_error("replace", &target, &err))?;
        Ok(Some(target))
    }

    /// Fetches a new agent next to `target`, checks that it can take over this node, and returns its path.
    async fn stage_agent(
        &self,
        download: &BinaryDownloadUrlAndDigest,
        target: &Path,
    ) -> CommandResult<PathBuf> {
        let daemon_path = self.daemon_executable()?;
        let daemon_path = PathBuf::from(daemon_path.to_string_lossy().trim_end_matches(" (deleted)"));
        if daemon_path != target {
            let message = format!(
                "the daemon runs from {}, but this command runs from {}",
                daemon_path.display(),
                target.display()
            );
            let remedy = format!("run `{} upgrade …` instead", daemon_path.display());
            return Err(Fault::new(Reason::AgentStart, message).with_remedy(remedy).into());
        }

        print_diagnostic(&format!("fetching {}", redact_url(&download.url)));
        let staged = target.with_added_extension("new");
        download_to(download, &staged).await?;
        verify_agent_binary(&staged).await?;
        if let Err(fault) = format::check_with(&staged, &self.settings.state_dir).await {
            // The next upgrade overwrites a file that cannot be removed.
            let _ = fs::remove_file(&staged);
            return Err(fault.into());
        }
        Ok(staged)
    }

    /// Returns the text of agent.yaml with the servers' downloads of `request`, or `None` if it already has them.
    fn config_with_downloads(&self, request: &Upgrade) -> CommandResult<Option<String>> {
        let path = self.config;
        let mut text = fs::read_to_string(path).map_err(|err| file_error("read", path, &err))?;
        let mut desired = self.settings.clone();

        for (server, download) in ServerBinary::named_in(request) {
            server
                .replace_download(&mut desired, download.clone())
                .ok_or_else(|| server.manual_edit_fault(path))?;
            text = server.set_download(&text, download).ok_or_else(|| server.manual_edit_fault(path))?;

            // The daemon must be able to load the result.
            if AgentSettings::parse(&text, path).ok().as_ref() != Some(&desired) {
                return Err(server.manual_edit_fault(path).into());
            }
        }
        Ok(if desired == *self.settings { None } else { Some(text) })
    }

    /// Makes the daemon reload its settings and exec the installed binary. Restores the old binary if the new agent
    /// does not come up.
    async fn reload_or_roll_back(&self, replaced: Option<&Path>) -> CommandResult<()> {
        print_diagnostic("reloading the agent to apply the upgrade");
        let Err(fault) = call_daemon::<()>(self.settings, ControlRequest::Reload).await else {
            return Ok(());
        };
        let rollback_note = replaced.map_or_else(String::new, |target| {
            let backup = target.with_added_extension(PREVIOUS_EXTENSION);
            match fs::rename(&backup, target) {
                Ok(()) => "; the previous binary was restored".to_owned(),
                Err(err) => {
                    format!("; failed to restore the previous binary from {}: {err}", backup.display())
                }
            }
        });
        Err(agent_update_error(&format!("the upgraded agent did not start ({fault}){rollback_note}"))
            .with_next("see the agent's log for details"))
    }
}

/// Returns the pid of the daemon.
fn daemon_pid(settings: &AgentSettings) -> CommandResult<u32> {
    let lock = StateFileKind::InstanceLock.path(settings);
    let pid = match SingleInstanceLock::acquire(&lock) {
        Err(SingleInstanceLockError::Held { pid, .. }) => pid,
        Err(err @ SingleInstanceLockError::Io { .. }) => return Err(agent_update_error(&format_chain(&err))),
        Ok(_) => None,
    };
    pid.ok_or_else(|| Fault::new(Reason::NoAgent, "no agent is running on this node").into())
}

/// Returns whether `path` is a binary with the SHA-256 of `download`.
async fn has_digest(path: &Path, download: &BinaryDownloadUrlAndDigest) -> CommandResult<bool> {
    let path = path.to_owned();
    let sha256 = download.sha256;
    let task = spawn_blocking(move || BinaryInspector::default().inspect(&path, Some(sha256)).is_ok());
    task.await.map_err(|err| agent_update_error(&err.to_string()))
}

async fn download_to(download: &BinaryDownloadUrlAndDigest, target: &Path) -> CommandResult<()> {
    let Some(source) = file_path(&download.url) else {
        return Ok(fetch_http(download, target, DownloadLimits::default()).await?);
    };

    let limits = DownloadLimits::default();
    let download = download.clone();
    let target = target.to_owned();
    let total_timeout = limits.total_timeout;
    let source_name = source.display().to_string();
    let to_fault = move |cause: String| {
        Fault::new(Reason::DownloadFailed, format!("failed to copy {source_name}: {cause}"))
    };

    let to_open_fault = to_fault.clone();
    let result = spawn_blocking(move || {
        let mut file = open_source(&source).map_err(|err| to_open_fault(err.to_string()))?;
        copy(&mut file, &download, &target, limits)
    });
    // Give up on a hung share. The blocked thread exits with this process.
    let result = timeout(total_timeout, result).await.map_err(|_| to_fault("timed out".to_owned()))?;
    let copied = result.map_err(|err| to_fault(err.to_string()))?;
    Ok(copied?)
}

/// Checks that the binary runs on this machine and is a `forest-agent`. Deletes it otherwise.
async fn verify_agent_binary(path: &Path) -> CommandResult<()> {
    let Err(cause) = agent_binary::check(path).await else { return Ok(()) };

    let _ = fs::remove_file(path);
    Err(agent_update_error(&format!(
        "the downloaded file is not a forest-agent binary that runs on this machine \
         ({cause}); nothing was replaced"
    )))
}

fn agent_update_error(cause: &str) -> AgentCliCommandError {
    Fault::new(Reason::AgentStart, format!("failed to update the local agent: {cause}")).into()
}

fn file_error(operation: &str, path: &Path, err: &std::io::Error) -> AgentCliCommandError {
    state_dir_fault(format!("failed to {operation} {}: {err}", path.display()), err).into()
}

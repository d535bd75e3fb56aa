//! `forest-agent uninstall`: reverts the changes that `install` and the agent made to this machine. The node's data is
//! kept for a later `install` unless `--data` is given, but its key and secrets never are. If the command is
//! interrupted, it can be run again.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use forest_basics::error::format_chain;
use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::output::UninstallOutput;
use forest_host::engine_dir::{EngineOwnedDir, remove_path};
use forest_host::share::ShareMountStep;
use forest_host::supervisor::{SupervisorFactory, SupervisorLimits};
use forest_shared_file::SingleInstanceLock;

use super::install::{
    HOME_PARENT_DIR, NEEDRESTART_CONFIG_PATH, SYSTEMD_RUNTIME_DIR, SYSUSERS_CONFIG_PATH, UNIT_DIR,
    is_system_config, security_updates, systemctl, unit,
};
use super::output::{print, print_diagnostic, print_json};
use super::{AgentCliCommandError, CommandResult, ProcessEnv, block_on, try_block_on};
use crate::cli::CommonArgs;
use crate::config::{AgentSettings, ConfigError};
use crate::firewall::tools::SystemFirewallTools;
use crate::host::state_file::{StateFileKind, StateFileScope};
use crate::membership::removal_marker::RemovalMarker;
use crate::node::may_use_tunnel;
use crate::reconciler::steps::remove_firewall_rules;
use crate::servers::log_filter::server_log_filter;
use crate::tunnel::TunnelSystem;

/// The files in `data_dir`. nats-server 2.12 creates `ocsp` next to its store, even if OCSP is not configured.
const DATA_DIR_FILES: &[&str] = &["forest-store", "jetstream", "ocsp"];
/// Directories that belong to the forest and are removed once they are empty.
const FOREST_DIRS: [&str; 2] = ["/opt/nimsforest", "/var/lib/nimsforest"];

/// Human-readable record of what `uninstall` removed, kept and failed to remove.
#[derive(Debug, Default)]
struct UninstallReport {
    /// Path of the configuration file, which is never deleted.
    config: PathBuf,
    removed: Vec<String>,
    kept: Vec<String>,
    failed: Vec<String>,
}

/// Loads the settings for an uninstall. The machine's own agent.yaml may be invalid or missing,
/// because the package must always be removable. `delete_data` needs a valid file, or it could delete the wrong store.
///
/// # Errors
/// Fails if the file is invalid and belongs to another installation, or if the caller is not root.
pub(super) fn load_settings(config: &Path, delete_data: bool) -> Result<AgentSettings, ConfigError> {
    AgentSettings::load(config).or_else(|err| {
        if delete_data || !rustix::process::geteuid().is_root() || !is_system_config(config) {
            return Err(err);
        }
        print_diagnostic(&format!(
            "{err}\nuninstalling anyway; a mount or a binary that only an unreadable setting names is left in place"
        ));
        AgentSettings::salvage(config)
    })
}

pub(super) fn run(
    settings: &AgentSettings,
    common: &CommonArgs,
    environment: &ProcessEnv,
    delete_data: bool,
) -> CommandResult {
    let output = perform(settings, &common.config, environment, delete_data)?;
    if common.json {
        print_json(&output);
        return Ok(ExitCode::SUCCESS);
    }

    for item in &output.removed {
        print(&format!("removed {item}"));
    }
    for item in &output.kept {
        print(&format!("kept    {item}"));
    }
    if !delete_data {
        print(
            "the node's data was kept: `forest-agent install` reuses it, and `forest-agent uninstall \
                 --data` deletes it; its key was deleted, so a planted forest must admit it again",
        );
    }
    Ok(ExitCode::SUCCESS)
}

pub(super) fn perform(
    settings: &AgentSettings,
    config: &Path,
    environment: &ProcessEnv,
    delete_data: bool,
) -> CommandResult<UninstallOutput> {
    for dir in [&settings.state_dir, &settings.runtime_dir, &settings.engine.data_dir] {
        if EngineOwnedDir::open(dir).is_err_and(|err| err.kind() == ErrorKind::PermissionDenied) {
            let message = format!("failed to read {}: permission denied; nothing was removed", dir.display());
            return Err(Fault::new(Reason::StateDir, message).mark_needs_root().into());
        }
    }

    let mut report = UninstallReport { config: config.to_owned(), ..UninstallReport::default() };
    remove_units(&mut report).map_err(|err| AgentCliCommandError::new(Reason::UninstallFailed, err))?;
    let log_dir = StateFileKind::Logs.path(settings);
    let had_logs = log_dir.exists();
    let _lock = try_block_on(stop_orphaned_children(settings, environment))?;

    let tools = Arc::new(SystemFirewallTools::new(environment.search_path()));
    let firewall = block_on(remove_firewall_rules(settings, tools.clone()))?;
    report.record("the firewall rules", firewall);
    if may_use_tunnel(settings) {
        let ports: Vec<_> =
            settings.route_ports().into_iter().chain([settings.listen.monitor.port()]).collect();
        report.record("the tunnel", block_on(TunnelSystem::new(tools).remove_with_unsent_data(&ports))?);
    }
    if let Some(share) = &settings.share {
        let mountpoint = share.mountpoint.display().to_string();
        report.record(
            &format!("the mount at {mountpoint}"),
            block_on(ShareMountStep::new(share.clone()).detach())?,
        );
    }

    if settings.has_built_in_share {
        report.delete(&settings.registry);
    }
    delete_downloaded_binaries(settings, &mut report);
    // An interrupted `remount` leaves this file behind.
    report.delete(&settings.runtime_dir.join("share.trial.password"));
    report.delete_agent_files(&settings.runtime_dir, &StateFileScope::Runtime.file_names());
    if !had_logs {
        // The search for orphaned children has created empty logs, which are not worth reporting.
        let _ = remove_path(&log_dir);
    }
    report.delete_agent_files(&settings.state_dir, &StateFileScope::Secret.file_names());

    // The password belongs to the operator's configuration, which is kept as long as the node may return.
    if let Some(share) = &settings.share {
        if delete_data || RemovalMarker::new(settings).removed_at().is_some() {
            report.delete(&share.password_file);
        } else if share.password_file.exists() {
            let path = share.password_file.display();
            report.kept.push(path.to_string());
            print_diagnostic(&format!(
                "note: the share's password in {path} gives write access to the forest's files; delete it unless \
                 this node will return"
            ));
        }
    }

    if delete_data {
        report.delete_agent_files(&settings.engine.data_dir, DATA_DIR_FILES);
        report.delete_agent_files(&settings.state_dir, &StateFileScope::State.file_names());
        report.delete_agent_files(Path::new(HOME_PARENT_DIR), &["home"]);
        report.delete(&settings.node_info);
    }

    let kept_paths = [settings.engine.data_dir.as_path(), &settings.state_dir, config];
    let kept_paths =
        kept_paths.into_iter().chain(environment.executable.as_deref()).filter(|path| path.exists());
    report.kept.extend(kept_paths.map(|path| path.display().to_string()));
    report.into_output()
}

/// Stops the agent, and with it the engine, and removes the systemd units.
fn remove_units(report: &mut UninstallReport) -> anyhow::Result<()> {
    // Stop the agent first, because it uses the other units.
    let names = unit::UNIT_NAMES.into_iter().rev().chain([security_updates::UNIT_NAME]);
    let units = names.map(|name| (name, Path::new(UNIT_DIR).join(name)));
    let units: Vec<_> = units.filter(|(_, path)| path.exists()).collect();
    let has_systemd = Path::new(SYSTEMD_RUNTIME_DIR).is_dir();

    for (name, path) in &units {
        if has_systemd {
            systemctl(&["disable", "--now", "--quiet", name])?;
        }
        report.delete(path);
    }

    for path in [SYSUSERS_CONFIG_PATH, NEEDRESTART_CONFIG_PATH, security_updates::APT_CONFIG_PATH] {
        report.delete(Path::new(path));
    }

    if has_systemd && !units.is_empty() {
        systemctl(&["daemon-reload"])?;
    }
    Ok(())
}

/// Checks that no agent is running, and stops any child processes that a killed agent left running. Returns the
/// instance lock, which keeps an agent from starting while its files are deleted.
async fn stop_orphaned_children(
    settings: &AgentSettings,
    environment: &ProcessEnv,
) -> CommandResult<Option<SingleInstanceLock>> {
    let lock = StateFileKind::InstanceLock.path(settings);
    // Without the lock file, no agent has ever run here.
    if !lock.exists() {
        return Ok(None);
    }
    let lock = SingleInstanceLock::acquire(&lock).map_err(|err| {
        let message = "an agent is running outside systemd";
        AgentCliCommandError::new(Reason::AlreadyRunning, format!("{message}: {}", format_chain(&err)))
            .with_next("stop that agent and run this command again")
    })?;

    let env = environment.child_env.clone();
    let factory = SupervisorFactory::open(&settings.state_dir, &settings.runtime_dir, env)?
        .with_log_filter(server_log_filter());
    for name in ["engine", "witness", "ingress"] {
        factory.supervise(name, SupervisorLimits::default()).shutdown().await?;
    }
    Ok(Some(lock))
}

/// Deletes the binaries that the agent downloaded.
fn delete_downloaded_binaries(settings: &AgentSettings, report: &mut UninstallReport) {
    let engine = &settings.engine;
    let server_binaries = engine.server.iter().map(|binary| (&binary.path, &binary.download));
    for (path, download) in std::iter::once((&engine.binary, &engine.download)).chain(server_binaries) {
        if download.is_some() {
            report.delete(path);
        }
    }
}

/// Returns a file name without its extensions, and without the leading dot of an atomic write's temporary file.
fn stem(name: &str) -> &str {
    name.trim_start_matches('.').split('.').next().unwrap_or_default()
}

impl UninstallReport {
    fn record(&mut self, item: &str, result: Result<bool, Fault>) {
        match result {
            Ok(true) => self.removed.push(item.to_owned()),
            Ok(false) => {}
            Err(fault) => self.failed.push(format!("{item}: {}", fault.to_reported())),
        }
    }

    /// Deletes a file, or a directory recursively.
    fn delete(&mut self, path: &Path) {
        match remove_path(path) {
            Ok(()) => self.removed.push(path.display().to_string()),
            Err(err) if matches!(err.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => return,
            Err(err) => return self.failed.push(format!("failed to delete {}: {err}", path.display())),
        }
        // Also remove the forest's own parent directories if they are empty.
        let is_forest_dir = |dir: &&Path| FOREST_DIRS.iter().any(|root| dir.starts_with(root));
        for dir in path.ancestors().skip(1).take_while(is_forest_dir) {
            let _ = fs::remove_dir(dir);
        }
    }

    /// Deletes the agent's files in `dir`, and then `dir` itself if it is empty.
    fn delete_agent_files(&mut self, dir: &Path, agent_files: &[&str]) {
        let is_agent_file = |path: &PathBuf| {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            *path != self.config && agent_files.iter().any(|file| stem(file) == stem(&name))
        };
        let names = match EngineOwnedDir::open(dir).and_then(|dir| dir.list()) {
            Ok(names) => names,
            Err(err) if matches!(err.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => return,
            Err(err) => return self.failed.push(format!("failed to list {}: {err}", dir.display())),
        };
        let entries = names.iter().map(|name| dir.join(name));
        let paths: Vec<_> = entries.filter(is_agent_file).collect();
        for path in &paths {
            self.delete(path);
        }
        let _ = fs::remove_dir(dir);
    }

    fn into_output(self) -> CommandResult<UninstallOutput> {
        let Self { removed, kept, failed, .. } = self;
        if !failed.is_empty() {
            let error = format!(
                "{}; everything else was removed, so fix the cause and run this command again",
                failed.join("; ")
            );
            return Err(AgentCliCommandError::new(Reason::UninstallFailed, error));
        }
        Ok(UninstallOutput { removed, kept })
    }
}

//! `forest-agent install`: writes the embedded systemd units, then enables and starts the agent's unit. It is the only
//! command that cloud-init has to call. Running it again with a newer agent updates the machine to that version's
//! requirements.

mod packages;
mod prerequisites;
pub(super) mod security_updates;
pub(super) mod unit;

use std::path::Path;
use std::process::{Command, ExitCode};

use anyhow::{Context, bail};
use forest_basics::reason::Reason;
use forest_core::output::{InstallAction, InstallOutput};

pub(super) use self::prerequisites::{HOME_PARENT_DIR, NEEDRESTART_CONFIG_PATH, SYSUSERS_CONFIG_PATH};
use super::output::{print_output, print_warning};
use super::{AgentCliCommandError, CommandResult, ProcessEnv, block_on, preflight};
use crate::cli::CommonArgs;
use crate::config::AgentSettings;
use crate::node::may_use_tunnel;

const UNIT_NAME: &str = "forest-agent.service";
pub(super) const UNIT_DIR: &str = "/etc/systemd/system";
/// Directory that exists if and only if systemd is the init system (see `sd_booted(3)`).
pub(super) const SYSTEMD_RUNTIME_DIR: &str = "/run/systemd/system";

pub(super) fn perform(
    settings: &AgentSettings,
    config: &Path,
    environment: &ProcessEnv,
) -> CommandResult<SystemdInstallOutcome> {
    preflight::check_binary_versions(settings)?;
    if !Path::new(SYSTEMD_RUNTIME_DIR).is_dir() {
        let message = "cannot install the units: systemd is not running (/run/systemd/system does not \
             exist)";
        return Err(AgentCliCommandError::new(Reason::NoSystemd, message)
            .with_next("run `forest-agent run` under your own process supervisor"));
    }
    // The agent is installed even without nft. It then starts no server, and reports the cause in /health.
    if settings.firewall.manage
        && let Err(err) = block_on(packages::install_if_missing("nft", "nftables"))?
    {
        print_warning(&format!(
            "failed to install nftables: {err:#}; no server starts until you install it or set \
             firewall.manage to false"
        ));
    }
    // A single node gets the tools too, so that its forest can grow.
    if may_use_tunnel(settings)
        && settings.engine.encrypt_routes != Some(false)
        && let Err(err) = block_on(packages::install_if_missing("wg", "wireguard-tools"))?
    {
        print_warning(&format!(
            "failed to install wireguard-tools: {err:#}; NimsForest's routes to other nodes need them"
        ));
    }
    install(settings, config, environment)
        .map_err(|err| AgentCliCommandError::new(Reason::InstallFailed, err))
}

pub(super) fn run(
    settings: &AgentSettings,
    common: &CommonArgs,
    environment: &ProcessEnv,
    enables_security_updates: bool,
) -> CommandResult {
    let outcome = perform(settings, &common.config, environment)?;

    // The node works without them, so this must not fail its first boot.
    if enables_security_updates && let Err(err) = security_updates::enable() {
        print_warning(&format!(
            "failed to enable security updates: {err:#}; set them up with the tools of your distribution"
        ));
    }

    let summary = match outcome {
        SystemdInstallOutcome::Unchanged => "the systemd units are up to date, enabled and started",
        SystemdInstallOutcome::Started => "the systemd units were written, enabled and started",
        SystemdInstallOutcome::Updated => {
            "the systemd units were updated; the agent is restarting with the new unit, and the engine keeps running"
        }
    };
    let output = InstallOutput::from(outcome);
    print_output(common, &output, || {
        format!("{}: {summary}; see `systemctl status forest-agent`", output.unit)
    });
    Ok(ExitCode::SUCCESS)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SystemdInstallOutcome {
    /// The systemd units were already up to date.
    Unchanged,
    Started,
    /// The systemd units changed while an agent was running.
    Updated,
}

impl From<SystemdInstallOutcome> for InstallOutput {
    fn from(outcome: SystemdInstallOutcome) -> Self {
        let action = match outcome {
            SystemdInstallOutcome::Unchanged => InstallAction::None,
            SystemdInstallOutcome::Started | SystemdInstallOutcome::Updated => InstallAction::Written,
        };
        Self { unit: format!("{UNIT_DIR}/{UNIT_NAME}"), action }
    }
}

/// Returns whether the node of `config` is installed as this machine's systemd service.
pub(super) fn has_service(config: &Path) -> bool {
    Path::new(UNIT_DIR).join(UNIT_NAME).exists() && is_system_config(config)
}

/// Lets the agent `binary` update the units to its own version, if systemd runs the node of `config` with such units.
pub(super) fn refresh_units(binary: &Path, config: &Path) -> anyhow::Result<()> {
    if has_service(config) {
        run_tool(&binary.to_string_lossy(), &["install", "--config", &config.to_string_lossy()])?;
    }
    Ok(())
}

fn install(
    settings: &AgentSettings,
    config: &Path,
    environment: &ProcessEnv,
) -> anyhow::Result<SystemdInstallOutcome> {
    let executable =
        environment.executable.as_deref().context("failed to determine the path of this executable")?;
    let config = std::path::absolute(config)
        .with_context(|| format!("failed to resolve the absolute path of {}", config.display()))?;
    let units = unit::render_all(settings, executable, &config)?;
    prerequisites::prepare(settings)?;
    prerequisites::exempt_from_needrestart()?;

    let mut outcome = SystemdInstallOutcome::Unchanged;
    for (name, text) in units {
        let path = Path::new(UNIT_DIR).join(name);
        if std::fs::read_to_string(&path).ok().as_deref() != Some(text.as_str()) {
            forest_host::atomic_file::write_atomic(&path, text.as_bytes(), 0o644)?;
            outcome = SystemdInstallOutcome::Started;
        }
    }

    if outcome != SystemdInstallOutcome::Unchanged {
        // systemd loads new units on demand. Reload only for changed ones, because a reload takes seconds during boot.
        if needs_daemon_reload()? {
            systemctl(&["daemon-reload"])?;
        }
        if systemctl(&["is-active", "--quiet", UNIT_NAME]).is_ok() {
            outcome = SystemdInstallOutcome::Updated;
        }
    }

    systemctl(&["enable", "--quiet", "--no-reload", UNIT_NAME])?;
    // The binary, its configuration and the unit's symlink were just written by programs that do not sync. Flush them
    // so that they survive a power cut.
    rustix::fs::sync();

    systemctl(&["start", UNIT_NAME])?;
    if outcome == SystemdInstallOutcome::Updated {
        // A stop would also stop the engine, and a reload would keep the old unit settings. Kill only the agent, so
        // that the next one adopts the engine.
        systemctl(&["kill", "--kill-who=main", "--signal=KILL", UNIT_NAME])?;
    }
    Ok(outcome)
}

/// Returns whether systemd has loaded outdated versions of the units.
fn needs_daemon_reload() -> anyhow::Result<bool> {
    let output = run_tool(
        "systemctl",
        &[&["show", "--property=NeedDaemonReload", "--value"], &unit::UNIT_NAMES[..]].concat(),
    )?;
    Ok(output.lines().any(|line| line == "yes"))
}

/// Returns whether `config` is the configuration file of this machine's systemd service, or the default file if there
/// is no such service.
pub(super) fn is_system_config(config: &Path) -> bool {
    let unit = std::fs::read_to_string(Path::new(UNIT_DIR).join(UNIT_NAME)).unwrap_or_default();
    std::path::absolute(config).is_ok_and(|config| config == unit::config_path(&unit))
}

pub(super) fn systemctl(args: &[&str]) -> anyhow::Result<()> {
    run_tool("systemctl", args).map(drop)
}

/// Runs a systemd tool to completion and returns its stdout.
fn run_tool(binary: &str, args: &[&str]) -> anyhow::Result<String> {
    run_command(&mut Command::new(binary), args)
}

/// Runs `command` with `args` and returns its standard output. An error quotes the command line and standard error.
fn run_command(command: &mut Command, args: &[&str]) -> anyhow::Result<String> {
    let command_line = format!("{} {}", command.get_program().display(), args.join(" "));
    let output = command.args(args).output().with_context(|| format!("failed to run `{command_line}`"))?;
    if !output.status.success() {
        bail!(
            "`{command_line}` failed ({}): {}",
            output.status,
            String::from_utf8_lossy(&output.stderr).trim()
        );
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

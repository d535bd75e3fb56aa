//! `forest-agent install`: writes the embedded systemd units, then enables and starts the agent's unit. It is the only
//! command that cloud-init has to call. Running it again with a newer agent updates the machine to that version's
//! requirements.

mod ground;
pub(super) mod unit;

use std::path::Path;
use std::process::{Command, ExitCode};

use anyhow::{Context, anyhow, bail};
use serde_json::json;

pub(super) use self::ground::{HOMES, USER_PATH};
use super::output::{print, print_json};
use super::{CommandResult, Environment, Failure, preflight};
use crate::cli::Common;
use crate::settings::Settings;

const UNIT_NAME: &str = "forest-agent.service";
pub(super) const UNITS: &str = "/etc/systemd/system";
/// Directory that exists if and only if systemd is the init system (see `sd_booted(3)`).
pub(super) const SYSTEMD_RUNS: &str = "/run/systemd/system";

pub(super) fn run(settings: &Settings, common: &Common, environment: &Environment) -> CommandResult {
    preflight::supported_binaries(settings, environment.path())?;
    if !Path::new(SYSTEMD_RUNS).is_dir() {
        let message = "cannot install the units: systemd is not running (/run/systemd/system does not \
             exist); run `forest-agent run` under your own process supervisor";
        return Err(Failure::new("no_systemd", anyhow!(message)));
    }
    let done = install(settings, common, environment).map_err(|err| Failure::new("install_failed", err))?;
    let path = format!("{UNITS}/{UNIT_NAME}");
    if common.json {
        print_json(&json!({"unit": path, "action": if done == Done::Stands { "none" } else { "written" }}));
    } else {
        let what = match done {
            Done::Stands => "up to date, enabled and started",
            Done::Started => "written, enabled and started",
            Done::Renewed => {
                "updated; the agent is restarting with the new unit, and the engine keeps running"
            }
        };
        print(&format!("{path}: {what}; see `systemctl status forest-agent`"));
    }
    Ok(ExitCode::SUCCESS)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Done {
    /// The units were already up to date.
    Stands,
    Started,
    /// The units changed while an agent was running.
    Renewed,
}

fn install(settings: &Settings, common: &Common, environment: &Environment) -> anyhow::Result<Done> {
    let executable = environment.executable.as_deref().context("failed to determine the path of this executable")?;
    let config = std::path::absolute(&common.config)
        .with_context(|| format!("failed to resolve the absolute path of {}", common.config.display()))?;
    let units = unit::all(settings, executable, &config)?;
    ground::prepare(settings)?;
    let mut done = Done::Stands;
    for (name, text) in units {
        let path = Path::new(UNITS).join(name);
        if std::fs::read_to_string(&path).ok().as_deref() != Some(text.as_str()) {
            crate::files::put(&path, text.as_bytes(), 0o644)?;
            done = Done::Started;
        }
    }
    if done != Done::Stands {
        // systemd loads new units on demand. Reload only for changed ones, because a reload takes seconds during boot.
        if are_outdated()? {
            systemctl(&["daemon-reload"])?;
        }
        if systemctl(&["is-active", "--quiet", UNIT_NAME]).is_ok() {
            done = Done::Renewed;
        }
    }
    systemctl(&["enable", "--quiet", "--no-reload", UNIT_NAME])?;
    // The binary, its configuration and the unit's symlink were just written by programs that do not sync. Flush them
    // so that they survive a power cut.
    rustix::fs::sync();
    systemctl(&["start", UNIT_NAME])?;
    if done == Done::Renewed {
        // A stop would also stop the engine, and a reload would keep the old unit settings. Kill only the agent, so
        // that the next one adopts the engine.
        systemctl(&["kill", "--kill-who=main", "--signal=KILL", UNIT_NAME])?;
    }
    Ok(done)
}

/// Returns whether systemd has loaded outdated versions of the units.
fn are_outdated() -> anyhow::Result<bool> {
    let needs =
        ask("systemctl", &[&["show", "--property=NeedDaemonReload", "--value"], &unit::NAMES[..]].concat())?;
    Ok(needs.lines().any(|needs| needs == "yes"))
}

pub(super) fn systemctl(args: &[&str]) -> anyhow::Result<()> {
    ask("systemctl", args).map(drop)
}

/// Runs a systemd tool to completion and returns its stdout.
fn ask(program: &str, args: &[&str]) -> anyhow::Result<String> {
    let asked = format!("{program} {}", args.join(" "));
    let output =
        Command::new(program).args(args).output().with_context(|| format!("failed to run `{asked}`"))?;
    if !output.status.success() {
        bail!("`{asked}` failed ({}): {}", output.status, String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

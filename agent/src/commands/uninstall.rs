//! `forest-agent uninstall`: takes back what `install` and the agent have done to this machine. What the node stored is
//! kept, and `install` goes on with it, unless a person has it deleted too. Cut short, it is run again.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::anyhow;
use forest_core::reason::Reason;
use forest_core::registry::InstanceLock;
use serde_json::json;

use super::install::{HOMES, SYSTEMD_RUNS, UNITS, USER_PATH, systemctl, unit};
use super::output::{print, print_json};
use super::{CommandResult, Environment, Failure, block_on};
use crate::child::{Children, Limits};
use crate::cli::Common;
use crate::fault::{Fault, SUDO, chain};
use crate::firewall::tools::System;
use crate::settings::Settings;
use crate::share::ShareStep;
use crate::steps::take_out_firewall;

/// What the agent has in state_dir, runtime_dir and data_dir, each name up to its first dot, or beginning so where it ends
/// with a dash. Nothing else is deleted, whatever directories agent.yaml names.
const STATE: &[&str] = &[
    "agent",
    "certificate",
    "cluster",
    "engine-version",
    "events",
    "files",
    "format",
    "instance",
    "leave",
    "limits",
    "log",
    "nimsforest-version",
    "registry",
    "removed",
    "restart",
    "secrets",
    "store",
    "take-over",
    "witness",
];
const RUNTIME: &[&str] = &[
    "children",
    "claim",
    "companion",
    "engine-behind",
    "engine-started",
    "front",
    "nats-server",
    "registry",
    "registry-queue-",
    "routes",
    "routes-ca",
    "take-over",
    "witness",
    "witness-credentials",
];
const DATA: &[&str] = &["forest-store", "jetstream", "take-over"];
/// Directories of a forest's own, which go once they are empty.
const OWN: [&str; 2] = ["/opt/nimsforest", "/var/lib/nimsforest"];

/// What came of it, in words for a person.
#[derive(Debug, Default)]
struct Told {
    /// Which stays, wherever it lies.
    config: PathBuf,
    removed: Vec<String>,
    left: Vec<String>,
    failed: Vec<String>,
}

pub(super) fn run(
    settings: &Settings,
    common: &Common,
    environment: &Environment,
    data: bool,
) -> CommandResult {
    for dir in [&settings.state_dir, &settings.runtime_dir, &settings.engine.data_dir] {
        if fs::read_dir(dir).is_err_and(|err| err.kind() == ErrorKind::PermissionDenied) {
            let message = format!("{} cannot be read; nothing was removed", dir.display());
            return Err(Fault::new(Reason::StateDir, message).advise(SUDO).into());
        }
    }
    let mut told = Told { config: common.config.clone(), ..Told::default() };
    units(&mut told).map_err(|err| Failure::new("uninstall_failed", err))?;
    block_on(end(settings, environment))??;
    let tools = Arc::new(System::new(environment.path()));
    let firewall = block_on(take_out_firewall(settings, tools))?;
    told.note("the firewall's rules", firewall);
    if let Some(share) = &settings.share {
        let mountpoint = share.mountpoint.display().to_string();
        told.note(&format!("the mount at {mountpoint}"), block_on(ShareStep::new(share.clone()).detach())?);
    }
    programs(settings, &mut told);
    told.clear(&settings.runtime_dir, RUNTIME);
    if data {
        told.clear(&settings.engine.data_dir, DATA);
        told.clear(&settings.state_dir, STATE);
        told.clear(Path::new(HOMES), &["home"]);
        told.delete(&settings.node_info);
    }
    let kept = [&settings.engine.data_dir, &settings.state_dir, &common.config];
    let kept = kept.into_iter().chain(&environment.executable).filter(|path| path.exists());
    told.left.extend(kept.map(|path| path.display().to_string()));
    told.conclude(common, data)
}

/// Ends the agent, and with it the engine, and takes its units out.
fn units(told: &mut Told) -> anyhow::Result<()> {
    let mut found = unit::NAMES.map(|name| (name, Path::new(UNITS).join(name)));
    // The agent first: it asks the others.
    found.reverse();
    let found: Vec<_> = found.into_iter().filter(|(_, path)| path.exists()).collect();
    let runs = Path::new(SYSTEMD_RUNS).is_dir();
    for (name, path) in &found {
        if runs {
            systemctl(&["disable", "--now", "--quiet", name])?;
        }
        told.delete(path);
    }
    told.delete(Path::new(USER_PATH));
    if runs && !found.is_empty() {
        systemctl(&["daemon-reload"])?;
    }
    Ok(())
}

/// Sees that no agent runs here, and ends what one that was killed has left running.
async fn end(settings: &Settings, environment: &Environment) -> Result<(), Failure> {
    let lock = settings.state_dir.join("agent.lock");
    // Where it is missing no agent has run.
    if !lock.exists() {
        return Ok(());
    }
    let _lock = InstanceLock::acquire(&lock).map_err(|err| {
        let message = "an agent runs here that systemd does not know; end it, and run this again";
        Failure::new("already_running", anyhow!("{message}: {}", chain(&err)))
    })?;
    let env = environment.for_children.clone();
    let children = Children::open(&settings.state_dir, &settings.runtime_dir, env)?;
    for name in ["engine", "witness", "companion", "front"] {
        children.supervise(name, Limits::default()).shutdown().await?;
    }
    Ok(())
}

/// Those that the agent has fetched.
fn programs(settings: &Settings, told: &mut Told) {
    let engine = &settings.engine;
    let witness = settings.witness.program();
    let more = engine.server.iter().chain(&witness).map(|program| (&program.path, &program.download));
    for (path, download) in std::iter::once((&engine.binary, &engine.download)).chain(more) {
        if download.is_some() {
            told.delete(path);
        }
    }
}

impl Told {
    fn note(&mut self, what: &str, done: Result<bool, Fault>) {
        match done {
            Ok(true) => self.removed.push(what.to_owned()),
            Ok(false) => {}
            Err(fault) => self.failed.push(format!("{what}: {}; {}", fault.message, fault.remedy())),
        }
    }

    /// A file, or a directory with all that is in it.
    fn delete(&mut self, path: &Path) {
        let done = match fs::symlink_metadata(path) {
            Ok(found) if found.is_dir() => fs::remove_dir_all(path),
            Ok(_) => fs::remove_file(path),
            Err(err) => Err(err),
        };
        match done {
            Ok(()) => self.removed.push(path.display().to_string()),
            Err(err) if matches!(err.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => return,
            Err(err) => return self.failed.push(format!("cannot delete {}: {err}", path.display())),
        }
        // What is not empty stays.
        let own = |dir: &&Path| OWN.iter().any(|own| dir.starts_with(own));
        for dir in path.ancestors().skip(1).take_while(own) {
            let _ = fs::remove_dir(dir);
        }
    }

    /// Deletes what of `dir` is the agent's, and `dir` where nothing else is in it.
    fn clear(&mut self, dir: &Path, ours: &[&str]) {
        // One that is being written begins with a dot.
        let is_ours = |path: &PathBuf| {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            let name = name.trim_start_matches('.').split('.').next().unwrap_or_default();
            *path != self.config
                && ours.iter().any(|own| name == *own || own.ends_with('-') && name.starts_with(own))
        };
        let entries = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
        let found: Vec<_> = entries.filter(is_ours).collect();
        found.iter().for_each(|path| self.delete(path));
        let _ = fs::remove_dir(dir);
    }

    fn conclude(self, common: &Common, data: bool) -> CommandResult {
        let Self { removed, left, failed, .. } = self;
        if !failed.is_empty() {
            let error = anyhow!("{}; all else is done: run this again", failed.join("; "));
            return Err(Failure::new("uninstall_failed", error));
        }
        if common.json {
            print_json(&json!({"removed": removed, "left": left}));
            return Ok(ExitCode::SUCCESS);
        }
        removed.iter().for_each(|one| print(&format!("removed {one}")));
        left.iter().for_each(|one| print(&format!("left    {one}")));
        if !data {
            print(
                "the node's data was kept: `forest-agent install` goes on with it, `forest-agent uninstall --data` deletes it",
            );
        }
        Ok(ExitCode::SUCCESS)
    }
}

//! `forest-agent uninstall`: reverts the changes that `install` and the agent made to this machine. The node's data is
//! kept for a later `install` unless `--data` is given. If the command is interrupted, it can be run again.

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

/// Names of the agent's files in `state_dir`. The next two lists cover `runtime_dir` and `data_dir`. An entry matches a
/// file name up to its first dot, or as a prefix if the entry ends with a dash. Nothing else is deleted from the
/// directories that `agent.yaml` names.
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
    "store-import",
    "witness",
];
const RUNTIME: &[&str] = &[
    "admin-server",
    "children",
    "client-gate",
    "ingress",
    "launch-digest",
    "lease",
    "nats-server",
    "pending-routes",
    "registry",
    "registry-queue-",
    "routes",
    "routes-ca",
    "store-import",
    "witness",
    "witness-credentials",
];
/// nats-server 2.12 creates `ocsp` next to its store, even if OCSP is not configured.
const DATA: &[&str] = &["forest-store", "jetstream", "ocsp", "store-import"];
/// Directories that belong to the forest and are removed once they are empty.
const OWN: [&str; 2] = ["/opt/nimsforest", "/var/lib/nimsforest"];

/// Human-readable record of what was removed, what was kept and what failed.
#[derive(Debug, Default)]
struct Told {
    /// Path of the configuration file, which is never deleted.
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
            let message = format!("failed to read {}: permission denied; nothing was removed", dir.display());
            return Err(Fault::new(Reason::StateDir, message).advise(SUDO).into());
        }
    }
    let mut told = Told { config: common.config.clone(), ..Told::default() };
    units(&mut told).map_err(|err| Failure::new("uninstall_failed", err))?;
    block_on(end(settings, environment))??;
    let tools = Arc::new(System::new(environment.path()));
    let firewall = block_on(take_out_firewall(settings, tools))?;
    told.note("the firewall rules", firewall);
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

/// Stops the agent, and with it the engine, and removes the units.
fn units(told: &mut Told) -> anyhow::Result<()> {
    let mut found = unit::NAMES.map(|name| (name, Path::new(UNITS).join(name)));
    // Stop the agent first, because it uses the other units.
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

/// Checks that no agent is running, and stops any children that a killed agent left running.
async fn end(settings: &Settings, environment: &Environment) -> Result<(), Failure> {
    let lock = settings.state_dir.join("agent.lock");
    // Without the lock file, no agent has ever run here.
    if !lock.exists() {
        return Ok(());
    }
    let _lock = InstanceLock::acquire(&lock).map_err(|err| {
        let message = "an agent is running outside systemd";
        Failure::new("already_running", anyhow!("{message}: {}; stop it and run this command again", chain(&err)))
    })?;
    let env = environment.for_children.clone();
    let children = Children::open(&settings.state_dir, &settings.runtime_dir, env)?;
    for name in ["engine", "witness", "admin-server", "ingress"] {
        children.supervise(name, Limits::default()).shutdown().await?;
    }
    Ok(())
}

/// Deletes the binaries that the agent downloaded.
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

    /// Deletes a file, or a directory recursively.
    fn delete(&mut self, path: &Path) {
        let done = match fs::symlink_metadata(path) {
            Ok(found) if found.is_dir() => fs::remove_dir_all(path),
            Ok(_) => fs::remove_file(path),
            Err(err) => Err(err),
        };
        match done {
            Ok(()) => self.removed.push(path.display().to_string()),
            Err(err) if matches!(err.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => return,
            Err(err) => return self.failed.push(format!("failed to delete {}: {err}", path.display())),
        }
        // Also remove the forest's own parent directories if they are empty.
        let own = |dir: &&Path| OWN.iter().any(|own| dir.starts_with(own));
        for dir in path.ancestors().skip(1).take_while(own) {
            let _ = fs::remove_dir(dir);
        }
    }

    /// Deletes the agent's files in `dir`, and then `dir` itself if it is empty.
    fn clear(&mut self, dir: &Path, ours: &[&str]) {
        // A temporary file from an atomic write starts with a dot.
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
            let error = anyhow!("{}; everything else was removed, so fix the cause and run this command again", failed.join("; "));
            return Err(Failure::new("uninstall_failed", error));
        }
        if common.json {
            print_json(&json!({"removed": removed, "kept": left}));
            return Ok(ExitCode::SUCCESS);
        }
        removed.iter().for_each(|one| print(&format!("removed {one}")));
        left.iter().for_each(|one| print(&format!("kept    {one}")));
        if !data {
            print(
                "the node's data was kept: `forest-agent install` reuses it, and `forest-agent uninstall \
                 --data` deletes it",
            );
        }
        Ok(ExitCode::SUCCESS)
    }
}

//! Tests the Debian package under systemd: it replaces an agent that cloud-init installed, is upgraded, and is removed.
//! The engine must keep running during upgrades, and the node's data must survive removal.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::machines::Guest;
use anyhow::{Context, ensure};

use crate::stage::{Stage, saw};
use crate::unit::{property, servers};

/// The paths of the node's data, state and configuration.
const KEPT: &str = "/var/lib/nimsforest/jetstream /var/lib/forest-agent /etc/morpheus/agent.yaml";

pub(super) fn play(stage: &mut Stage, guests: &mut Vec<Guest>) -> anyhow::Result<()> {
    let older = package(stage, "0.1.0", false)?;
    let newer = package(stage, "0.1.1", true)?;
    guests.push(stage.planted(1, &stage.plan(1))?);
    let guest = &mut guests[0];
    guest.healthy()?;
    guest.booted()?;
    let before = servers(guest)?;
    // Copy the packages now, because removing the agent unmounts the share.
    guest.sh("cp /mnt/forest/bin/*.deb /root/")?;

    installed(guest, &older, &before)?;
    installed(guest, &newer, &before)?;

    guest.sh("dpkg --remove forest-agent")?;
    guest.sh(&format!("ls -d {KEPT}")).context("removing the package deleted the node's data")?;
    gone(guest)?;
    saw("removed", "agent and engine stopped, share unmounted, data preserved");

    guest.sh(&format!("dpkg -i {newer} && /usr/bin/forest-agent install"))?;
    guest.healthy()?;
    saw("reinstalled", "the same node is healthy");

    guest.sh("echo 'forest-agent forest-agent/delete-data boolean true' | debconf-set-selections")?;
    guest.sh("DEBIAN_FRONTEND=noninteractive dpkg --purge forest-agent")?;
    gone(guest)?;
    let left = guest.sh(&format!("ls -d {KEPT} 2>/dev/null || true"))?;
    ensure!(left.is_empty(), "purging with delete-data=true left these paths: {left}");
    saw("purged with delete-data=true", "nothing is left");
    Ok(())
}

/// Packages the current agent and puts the package on the share. Returns the path to which the VM copies it.
fn package(stage: &Stage, version: &str, is_newer: bool) -> anyhow::Result<String> {
    let built = stage.dir.join(version);
    fs::create_dir_all(&built)?;
    let mut agent = fs::read(stage.agent())?;
    if is_newer {
        // Change the file's contents without changing its behaviour.
        agent.push(b'\n');
    }
    let program = built.join("forest-agent");
    fs::write(&program, agent)?;
    fs::set_permissions(&program, fs::metadata(stage.agent())?.permissions())?;
    let manuals = std::env::current_exe()?.with_file_name("xtask");
    fs::copy(manuals, built.join("xtask"))?;
    let package = made(&built, version)?;
    let name = package.file_name().context("the package path has no file name")?.to_string_lossy().into_owned();
    stage.lab.storage.put(&format!("bin/{name}"), &fs::read(&package)?)?;
    Ok(format!("/root/{name}"))
}

fn made(built: &Path, version: &str) -> anyhow::Result<PathBuf> {
    let output =
        Command::new("tools/package.sh").arg("forest-agent").arg(built).arg(version).arg(built).output();
    let output = output.context("failed to run tools/package.sh")?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "tools/package.sh failed: {said}");
    Ok(PathBuf::from(String::from_utf8_lossy(&output.stdout).trim()))
}

/// Installs `package`, then checks that its agent runs and that the servers were not restarted.
fn installed(guest: &mut Guest, package: &str, servers_before: &str) -> anyhow::Result<()> {
    guest.sh(&format!("dpkg -i {package}"))?;
    guest.wait("the packaged agent is running", |guest| {
        let pid = property(guest, "MainPID")?;
        // The link of a process whose binary was replaced ends in "(deleted)", so it does not match.
        let runs = guest.ssh(&format!("readlink /proc/{pid}/exe"), "")?.stdout == b"/usr/bin/forest-agent\n";
        Ok((runs && property(guest, "SubState")? == "running").then_some(()))
    })?;
    guest.healthy()?;
    let servers = servers(guest)?;
    ensure!(servers == servers_before, "{package} restarted the servers: {servers_before} -> {servers}");
    let version = guest.sh("dpkg-query -W -f '${Version}' forest-agent")?;
    saw("installed", format!("{version}; engine and witness kept running: {servers}"));
    Ok(())
}

fn gone(guest: &Guest) -> anyhow::Result<()> {
    let left =
        guest.sh("pgrep -l 'forest-agent|nats-server' || true; grep /mnt/forest /proc/mounts || true")?;
    ensure!(left.is_empty(), "processes or mounts remain: {left}");
    let unit = guest.sh("ls /etc/systemd/system/forest-* 2>/dev/null || true")?;
    ensure!(unit.is_empty(), "unit files remain: {unit}");
    Ok(())
}

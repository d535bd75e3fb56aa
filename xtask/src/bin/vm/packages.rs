//! Tests the Debian package under systemd: it takes over from cloud-init's agent on request, is upgraded, and is removed.
//! The engine must keep running during upgrades, and the node's data must survive removal.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::machines::GuestVm;
use anyhow::{Context, ensure};

use crate::fixture::{VmNetworkAndBinariesFixture, print_observation};
use crate::unit::{server_processes, unit_property};

/// The paths of the node's data, state and configuration.
const DATA_PATHS: &str = "/var/lib/nimsforest/jetstream /var/lib/forest-agent /etc/morpheus/agent.yaml";

pub(super) fn run(
    fixture: &mut VmNetworkAndBinariesFixture,
    guests: &mut Vec<GuestVm>,
) -> anyhow::Result<()> {
    let old_package = publish_package(fixture, "0.1.0", false)?;
    let new_package = publish_package(fixture, "0.1.1", true)?;
    guests.push(fixture.boot_guest(1, &fixture.user_data(1))?);
    let guest = &mut guests[0];
    guest.wait_until_healthy()?;
    guest.wait_until_booted()?;
    // Each attempt of this unit holds dpkg's lock.
    guest.sh("systemctl disable --now forest-security-updates.service")?;
    let servers_before = server_processes(guest)?;
    // Copy the packages now, because removing the agent unmounts the share.
    guest.sh("cp /mnt/forest/bin/*.deb /root/")?;

    guest.sh(&format!("dpkg -i {old_package} && dpkg --remove forest-agent"))?;
    ensure!(server_processes(guest)? == servers_before, "the package stopped a node that it does not manage");
    print_observation("installed and removed", "the node that cloud-init installed kept running");

    guest.sh(&format!("dpkg -i {old_package} && /usr/bin/forest-agent install"))?;
    guest.wait_until_healthy()?;
    install_and_check(guest, &old_package, &servers_before)?;
    install_and_check(guest, &new_package, &servers_before)?;

    guest.sh("dpkg --remove forest-agent")?;
    guest.sh(&format!("ls -d {DATA_PATHS}")).context("removing the package deleted the node's data")?;
    check_uninstalled(guest)?;
    print_observation("removed", "agent and engine stopped, share unmounted, data preserved");

    guest.sh(&format!("dpkg -i {new_package} && /usr/bin/forest-agent install"))?;
    guest.wait_until_healthy()?;
    print_observation("reinstalled", "the same node is healthy");

    guest.sh("echo 'forest-agent forest-agent/delete-data boolean true' | debconf-set-selections")?;
    guest.sh("DEBIAN_FRONTEND=noninteractive dpkg --purge forest-agent")?;
    check_uninstalled(guest)?;
    let leftovers = guest.sh(&format!("ls -d {DATA_PATHS} 2>/dev/null || true"))?;
    ensure!(leftovers.is_empty(), "purging with delete-data=true left these paths: {leftovers}");
    print_observation("purged with delete-data=true", "nothing is left");
    Ok(())
}

/// Builds a Debian package of the current agent and puts it on the share. Returns the path to which the VM copies it.
fn publish_package(
    fixture: &VmNetworkAndBinariesFixture,
    version: &str,
    is_newer: bool,
) -> anyhow::Result<String> {
    let build_dir = fixture.dir.join(version);
    fs::create_dir_all(&build_dir)?;
    let mut agent = fs::read(fixture.agent())?;
    if is_newer {
        // Change the file's contents without changing its behaviour.
        agent.push(b'\n');
    }
    let binary = build_dir.join("forest-agent");
    fs::write(&binary, agent)?;
    fs::set_permissions(&binary, fs::metadata(fixture.agent())?.permissions())?;
    let xtask_binary = std::env::current_exe()?.with_file_name("xtask");
    fs::copy(xtask_binary, build_dir.join("xtask"))?;
    let package = build_package(&build_dir, version)?;
    let name =
        package.file_name().context("the package path has no file name")?.to_string_lossy().into_owned();
    fixture.lab.storage.put(&format!("bin/{name}"), &fs::read(&package)?)?;
    Ok(format!("/root/{name}"))
}

fn build_package(build_dir: &Path, version: &str) -> anyhow::Result<PathBuf> {
    let output = Command::new("tools/package.sh")
        .arg("forest-agent")
        .arg(build_dir)
        .arg(version)
        .arg(build_dir)
        .output();
    let output = output.context("failed to run tools/package.sh")?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "tools/package.sh failed: {stderr}");
    Ok(PathBuf::from(String::from_utf8_lossy(&output.stdout).trim()))
}

/// Installs `package`, then checks that its agent runs and that the servers were not restarted.
fn install_and_check(guest: &mut GuestVm, package: &str, servers_before: &str) -> anyhow::Result<()> {
    guest.sh(&format!("dpkg -i {package}"))?;
    guest.wait_until("the packaged agent is running", |guest| {
        let pid = unit_property(guest, "MainPID")?;
        // The link of a process whose binary was replaced ends in "(deleted)", so it does not match.
        let is_running =
            guest.ssh(&format!("readlink /proc/{pid}/exe"), "")?.stdout == b"/usr/bin/forest-agent\n";
        Ok((is_running && unit_property(guest, "SubState")? == "running").then_some(()))
    })?;
    guest.wait_until_healthy()?;
    let servers = server_processes(guest)?;
    ensure!(servers == servers_before, "{package} restarted the servers: {servers_before} -> {servers}");
    let version = guest.sh("dpkg-query -W -f '${Version}' forest-agent")?;
    print_observation("installed", format!("{version}; engine and witness kept running: {servers}"));
    Ok(())
}

fn check_uninstalled(guest: &GuestVm) -> anyhow::Result<()> {
    let leftovers =
        guest.sh("pgrep -l 'forest-agent|nats-server' || true; grep /mnt/forest /proc/mounts || true")?;
    ensure!(leftovers.is_empty(), "processes or mounts remain: {leftovers}");
    let unit = guest.sh("ls /etc/systemd/system/forest-* 2>/dev/null || true")?;
    ensure!(unit.is_empty(), "unit files remain: {unit}");
    Ok(())
}

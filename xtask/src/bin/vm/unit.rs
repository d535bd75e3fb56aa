//! Tests the agent's unit under a real systemd: `systemd-analyze` results, and an agent that freezes, is killed or is
//! upgraded. None of these may restart the engine.

use std::time::{Duration, Instant};

use crate::machines::GuestVm;
use anyhow::{Context, ensure};

use crate::fixture::{VmNetworkAndBinariesFixture, print_observation};

/// The maximum exposure level that `systemd-analyze security` may report for the agent's unit.
const MAX_EXPOSURE: f32 = 3.0;
/// Maximum wait for systemd to restart the agent: twice the unit's `TimeoutStartSec`.
const RESTART_TIMEOUT: Duration = Duration::from_secs(120);
const UNIT_DIR: &str = "/etc/systemd/system";
/// The bit for `CAP_SYS_ADMIN` in a capability mask.
const CAP_SYS_ADMIN_BIT: u64 = 1 << 21;

pub(super) fn run(
    fixture: &mut VmNetworkAndBinariesFixture,
    guests: &mut Vec<GuestVm>,
) -> anyhow::Result<()> {
    guests.push(fixture.boot_guest(1, &fixture.user_data(1))?);
    let guest = &mut guests[0];
    guest.wait_until_healthy()?;
    guest.wait_until_booted()?;
    check_systemd_analyze(guest)?;
    check_privileges(guest)?;
    check_share_mount(guest)?;
    let servers = server_processes(guest)?;
    check_restart_after_freeze(guest)?;
    check_restart_after_kill(guest)?;
    check_restart_while_share_hangs(fixture, guest)?;
    check_in_place_upgrade(guest)?;
    check_stop_and_start(guest, &servers)
}

fn check_systemd_analyze(guest: &GuestVm) -> anyhow::Result<()> {
    let warnings = guest.sh(&format!(
        "systemd-analyze verify --man=no {UNIT_DIR}/forest-agent.service {UNIT_DIR}/forest-share.* 2>&1"
    ))?;
    ensure!(warnings.is_empty(), "systemd-analyze verify: {warnings}");
    print_observation("systemd-analyze verify", "no warnings");
    let unit = format!("{UNIT_DIR}/forest-agent.service");
    let security = guest.sh(&format!("systemd-analyze security --offline=true --no-pager {unit} 2>&1"))?;
    let summary = security
        .lines()
        .find(|line| line.contains("Overall exposure level"))
        .context("systemd-analyze reported no exposure level")?;
    print_observation("systemd-analyze security", summary.trim());
    let level = summary.split(':').nth(1).and_then(|rest| rest.split_whitespace().next());
    let level: f32 = level.context("failed to parse the exposure level")?.parse()?;
    ensure!(level <= MAX_EXPOSURE, "the unit's exposure level exceeds {MAX_EXPOSURE}:\n{security}");
    Ok(())
}

/// Checks that the agent cannot mount, and that its servers run unprivileged with no capabilities.
fn check_privileges(guest: &GuestVm) -> anyhow::Result<()> {
    let servers = guest.sh(
        "for pid in $(pgrep -x nats-server); do \
         echo $(awk '/^(Uid|CapEff|CapPrm|NoNewPrivs):/ { print $2 }' /proc/$pid/status) $(stat -c %U /proc/$pid); done",
    )?;
    print_observation("servers (uid, CapPrm, CapEff, NoNewPrivs, user)", servers.replace('\n', "; "));
    let is_unprivileged = |line: &&str| {
        !line.starts_with("0 ") && line.ends_with(" 0000000000000000 0000000000000000 1 nimsforest")
    };
    ensure!(
        servers.lines().count() == 2 && servers.lines().filter(is_unprivileged).count() == 2,
        "{servers}"
    );
    let pid = unit_property(guest, "MainPID")?;
    let agent = guest.sh(&format!("awk '/^CapBnd:/ {{ print $2 }}' /proc/{pid}/status"))?;
    ensure!(
        u64::from_str_radix(&agent, 16)? & CAP_SYS_ADMIN_BIT == 0,
        "the agent's bounding set includes CAP_SYS_ADMIN: {agent}"
    );
    guest
        .sh(&format!("nsenter -t {pid} -m sh -c 'test -w /mnt/forest/registry.json && ! test -w /usr'"))
        .context("the agent must be able to write to the share but not to /usr")
        .map(drop)
}

/// Checks that the share is mounted in the host's namespace, with options that forbid executing files from it.
fn check_share_mount(guest: &GuestVm) -> anyhow::Result<()> {
    let mount = guest.sh("grep ' /mnt/forest cifs ' /proc/1/mounts")?;
    print_observation("share mount in the host namespace", &mount);
    for option in ["nosuid", "nodev", "noexec", "nosymfollow"] {
        ensure!(mount.contains(option), "{option} is missing: {mount}");
    }
    guest.sh("test -s /mnt/forest/registry.json").map(drop)
}

/// Returns the pid and start time of the engine and of the witness.
pub(super) fn server_processes(guest: &GuestVm) -> anyhow::Result<String> {
    let servers = guest.sh(
        "for pid in $(pgrep -x nats-server | sort -n); do echo $pid@$(cut -d' ' -f22 /proc/$pid/stat); done",
    )?;
    let servers = servers.replace('\n', " ");
    ensure!(servers.matches('@').count() == 2, "expected an engine and a witness: {servers}");
    Ok(servers)
}

pub(super) fn unit_property(guest: &GuestVm, name: &str) -> anyhow::Result<String> {
    guest.sh(&format!("systemctl show forest-agent -p {name} --value"))
}

/// Checks that systemd started a new agent, that the node is healthy, and that its servers kept running.
fn check_agent_restarted(
    guest: &mut GuestVm,
    description: &str,
    restarts: u64,
    previous_pid: &str,
    servers_before: &str,
) -> anyhow::Result<()> {
    guest.wait_until(description, |guest| {
        let active = unit_property(guest, "SubState")? == "running";
        Ok((restart_count(guest)? > restarts && active && unit_property(guest, "MainPID")? != previous_pid)
            .then_some(()))
    })?;
    guest.wait_until_healthy()?;
    let new_restarts = restart_count(guest)? - restarts;
    ensure!(new_restarts <= 2, "the agent was restarted {new_restarts} times");
    ensure!(
        server_processes(guest)? == servers_before,
        "the servers restarted: {servers_before} -> {}",
        server_processes(guest)?
    );
    let pid = unit_property(guest, "MainPID")?;
    print_observation(
        description,
        format!("agent pid {previous_pid} -> {pid}; engine and witness: {servers_before}"),
    );
    Ok(())
}

/// Returns how often systemd has restarted the agent. An overloaded machine can cause one extra restart.
fn restart_count(guest: &GuestVm) -> anyhow::Result<u64> {
    Ok(unit_property(guest, "NRestarts")?.parse()?)
}

fn check_restart_after_freeze(guest: &mut GuestVm) -> anyhow::Result<()> {
    let pid = unit_property(guest, "MainPID")?;
    let servers = server_processes(guest)?;
    let restarts = restart_count(guest)?;
    guest.sh(&format!("kill -STOP {pid}"))?;
    check_agent_restarted(
        guest,
        "frozen (SIGSTOP), and restarted by the watchdog",
        restarts,
        &pid,
        &servers,
    )?;
    let journal = guest.sh("journalctl -u forest-agent --no-pager -o cat | grep -i watchdog || true")?;
    print_observation("    the journal", journal.replace('\n', "; "));
    ensure!(journal.contains("Watchdog timeout"), "the journal shows no watchdog timeout: {journal}");
    Ok(())
}

fn check_restart_after_kill(guest: &mut GuestVm) -> anyhow::Result<()> {
    let pid = unit_property(guest, "MainPID")?;
    let servers = server_processes(guest)?;
    let restarts = restart_count(guest)?;
    guest.sh(&format!("kill -KILL {pid}"))?;
    check_agent_restarted(guest, "killed (SIGKILL), and restarted", restarts, &pid, &servers)
}

/// systemd builds a mount namespace for every start of the agent. A mounted share that hangs must not block that.
fn check_restart_while_share_hangs(
    fixture: &VmNetworkAndBinariesFixture,
    guest: &mut GuestVm,
) -> anyhow::Result<()> {
    let pid = unit_property(guest, "MainPID")?;
    let servers_before = server_processes(guest)?;
    fixture.lab.storage.set_reachable(false)?;
    guest.wait_for_health("the share check warns", |health| {
        health["checks"]["share:mounted"][0]["status"] == "warn"
    })?;
    let killed_at = Instant::now();
    guest.sh(&format!("kill -KILL {pid}"))?;
    guest.wait_until("a new agent runs", |guest| {
        let restarted =
            unit_property(guest, "MainPID")? != pid && unit_property(guest, "SubState")? == "running";
        Ok(restarted.then_some(()))
    })?;
    let elapsed = killed_at.elapsed();
    print_observation("agent restarted while the share hangs", format!("{:.1} s", elapsed.as_secs_f32()));
    ensure!(elapsed < RESTART_TIMEOUT, "the restart took {elapsed:?}");
    ensure!(server_processes(guest)? == servers_before, "the servers were restarted");
    fixture.lab.storage.set_reachable(true)?;
    guest.wait_until_healthy().context("after the share came back").map(drop)
}

/// Replaces the agent's binary and checks that `systemctl reload` upgrades the running agent in place.
fn check_in_place_upgrade(guest: &mut GuestVm) -> anyhow::Result<()> {
    let pid = unit_property(guest, "MainPID")?;
    let servers_before = server_processes(guest)?;
    let restarts_before = restart_count(guest)?;
    let new_inode = guest
        .sh("cp /usr/local/bin/forest-agent /usr/local/bin/newer && echo >>/usr/local/bin/newer && \
         mv /usr/local/bin/newer /usr/local/bin/forest-agent && stat -c %i /usr/local/bin/forest-agent")?;
    guest.sh("systemctl reload forest-agent")?;
    guest.wait_until("the newer agent runs", |guest| {
        let running_inode = guest.sh(&format!("stat -L -c %i /proc/{pid}/exe"))?;
        Ok((running_inode == new_inode && unit_property(guest, "SubState")? == "running").then_some(()))
    })?;
    guest.wait_until_healthy()?;
    let state = unit_property(guest, "ActiveState")?;
    let restarts = restart_count(guest)?;
    ensure!(
        state == "active" && restarts == restarts_before && unit_property(guest, "MainPID")? == pid,
        "the agent was not upgraded in place: unit {state}, {restarts} restarts"
    );
    ensure!(
        server_processes(guest)? == servers_before,
        "the servers restarted: {servers_before} -> {}",
        server_processes(guest)?
    );
    print_observation(
        "upgraded by `systemctl reload`",
        format!("agent {pid} executes inode {new_inode}; engine and witness: {servers_before}"),
    );
    Ok(())
}

/// Checks that `systemctl stop` also stops the servers, and that `start` brings them back.
fn check_stop_and_start(guest: &mut GuestVm, servers_before: &str) -> anyhow::Result<()> {
    guest.sh("systemctl stop forest-agent")?;
    let remaining = guest.sh("pgrep -x nats-server || true")?;
    ensure!(remaining.is_empty(), "still running after a stop: {remaining}");
    let result = unit_property(guest, "Result")?;
    ensure!(result == "success", "the unit stopped with result {result}");
    guest.sh("systemctl start forest-agent")?;
    guest.wait_until_healthy()?;
    let servers = server_processes(guest)?;
    ensure!(servers != servers_before, "the servers were not stopped");
    print_observation("stopped and started", format!("engine and witness: {servers}"));
    Ok(())
}

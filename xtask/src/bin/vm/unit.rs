//! Tests the agent's unit under a real systemd: `systemd-analyze` results, and an agent that freezes, is killed or is
//! upgraded. None of these may restart the engine.

use std::time::{Duration, Instant};

use crate::machines::Guest;
use anyhow::{Context, ensure};

use crate::stage::{Stage, saw};

/// The maximum exposure level that `systemd-analyze security` may report.
const EXPOSURE: f32 = 3.0;
/// Twice the unit's `TimeoutStartSec`.
const RESTART_TIMEOUT: Duration = Duration::from_secs(120);
const UNITS: &str = "/etc/systemd/system";
/// The bit for `CAP_SYS_ADMIN` in a capability mask.
const SYS_ADMIN: u64 = 1 << 21;

pub(super) fn play(stage: &mut Stage, guests: &mut Vec<Guest>) -> anyhow::Result<()> {
    guests.push(stage.planted(1, &stage.plan(1))?);
    let guest = &mut guests[0];
    guest.healthy()?;
    guest.booted()?;
    analyzed(guest)?;
    confined(guest)?;
    shared(guest)?;
    let servers = servers(guest)?;
    frozen(guest)?;
    killed(guest)?;
    killed_while_share_hangs(stage, guest)?;
    replaced(guest)?;
    stopped(guest, &servers)
}

fn analyzed(guest: &Guest) -> anyhow::Result<()> {
    let verified = guest.sh(&format!(
        "systemd-analyze verify --man=no {UNITS}/forest-agent.service {UNITS}/forest-share.* 2>&1"
    ))?;
    ensure!(verified.is_empty(), "systemd-analyze verify: {verified}");
    saw("systemd-analyze verify", "no warnings");
    let unit = format!("{UNITS}/forest-agent.service");
    let security = guest.sh(&format!("systemd-analyze security --offline=true --no-pager {unit} 2>&1"))?;
    let verdict =
        security.lines().find(|line| line.contains("Overall exposure level")).context("systemd-analyze reported no exposure level")?;
    saw("systemd-analyze security", verdict.trim());
    let level = verdict.split(':').nth(1).and_then(|rest| rest.split_whitespace().next());
    let level: f32 = level.context("failed to parse the exposure level")?.parse()?;
    ensure!(level <= EXPOSURE, "the unit's exposure level exceeds {EXPOSURE}:\n{security}");
    Ok(())
}

/// Checks that the agent cannot mount, and that its servers run unprivileged with no capabilities.
fn confined(guest: &Guest) -> anyhow::Result<()> {
    let servers = guest.sh(
        "for pid in $(pgrep -x nats-server); do \
         echo $(awk '/^(Uid|CapEff|CapPrm|NoNewPrivs):/ { print $2 }' /proc/$pid/status) $(stat -c %U /proc/$pid); done",
    )?;
    saw("servers (uid, CapPrm, CapEff, NoNewPrivs, user)", servers.replace('\n', "; "));
    let none = |line: &&str| {
        !line.starts_with("0 ") && line.ends_with(" 0000000000000000 0000000000000000 1 nimsforest")
    };
    ensure!(servers.lines().count() == 2 && servers.lines().filter(none).count() == 2, "{servers}");
    let pid = property(guest, "MainPID")?;
    let agent = guest.sh(&format!("awk '/^CapBnd:/ {{ print $2 }}' /proc/{pid}/status"))?;
    ensure!(u64::from_str_radix(&agent, 16)? & SYS_ADMIN == 0, "the agent's bounding set includes CAP_SYS_ADMIN: {agent}");
    guest
        .sh(&format!("nsenter -t {pid} -m sh -c 'test -w /mnt/forest/registry.json && ! test -w /usr'"))
        .context("the agent must be able to write to the share but not to /usr")
        .map(drop)
}

/// Checks that the share is mounted in the host's namespace, with options that forbid executing files from it.
fn shared(guest: &Guest) -> anyhow::Result<()> {
    let mount = guest.sh("grep ' /mnt/forest cifs ' /proc/1/mounts")?;
    saw("share mount in the host namespace", &mount);
    for option in ["nosuid", "nodev", "noexec", "nosymfollow"] {
        ensure!(mount.contains(option), "{option} is missing: {mount}");
    }
    guest.sh("test -s /mnt/forest/registry.json").map(drop)
}

/// Returns the pid and start time of the engine and of the witness.
pub(super) fn servers(guest: &Guest) -> anyhow::Result<String> {
    let servers = guest.sh(
        "for pid in $(pgrep -x nats-server | sort -n); do echo $pid@$(cut -d' ' -f22 /proc/$pid/stat); done",
    )?;
    let servers = servers.replace('\n', " ");
    ensure!(servers.matches('@').count() == 2, "expected an engine and a witness: {servers}");
    Ok(servers)
}

pub(super) fn property(guest: &Guest, name: &str) -> anyhow::Result<String> {
    guest.sh(&format!("systemctl show forest-agent -p {name} --value"))
}

/// Checks that systemd started a new agent, that the node is healthy, and that its servers kept running.
fn taken_over(
    guest: &mut Guest,
    what: &str,
    restarts: u64,
    before: &str,
    servers_before: &str,
) -> anyhow::Result<()> {
    guest.wait(what, |guest| {
        let active = property(guest, "SubState")? == "running";
        Ok((self::restarts(guest)? > restarts && active && property(guest, "MainPID")? != before)
            .then_some(()))
    })?;
    guest.healthy()?;
    let more = self::restarts(guest)? - restarts;
    ensure!(more <= 2, "the agent was restarted {more} times");
    ensure!(servers(guest)? == servers_before, "the servers restarted: {servers_before} -> {}", servers(guest)?);
    let pid = property(guest, "MainPID")?;
    saw(what, format!("agent pid {before} -> {pid}; engine and witness: {servers_before}"));
    Ok(())
}

/// Returns how often systemd has restarted the agent. An overloaded machine can cause one extra restart.
fn restarts(guest: &Guest) -> anyhow::Result<u64> {
    Ok(property(guest, "NRestarts")?.parse()?)
}

fn frozen(guest: &mut Guest) -> anyhow::Result<()> {
    let (pid, servers, restarts) = (property(guest, "MainPID")?, servers(guest)?, restarts(guest)?);
    guest.sh(&format!("kill -STOP {pid}"))?;
    taken_over(guest, "frozen (SIGSTOP), and restarted by the watchdog", restarts, &pid, &servers)?;
    let journal = guest.sh("journalctl -u forest-agent --no-pager -o cat | grep -i watchdog || true")?;
    saw("    the journal", journal.replace('\n', "; "));
    ensure!(journal.contains("Watchdog timeout"), "the journal shows no watchdog timeout: {journal}");
    Ok(())
}

fn killed(guest: &mut Guest) -> anyhow::Result<()> {
    let (pid, servers, restarts) = (property(guest, "MainPID")?, servers(guest)?, restarts(guest)?);
    guest.sh(&format!("kill -KILL {pid}"))?;
    taken_over(guest, "killed (SIGKILL), and restarted", restarts, &pid, &servers)
}

/// systemd builds a mount namespace for every start of the agent. A mounted share that hangs must not block that.
fn killed_while_share_hangs(stage: &Stage, guest: &mut Guest) -> anyhow::Result<()> {
    let pid = property(guest, "MainPID")?;
    let servers_before = servers(guest)?;
    stage.lab.storage.reachable(false)?;
    guest.until_health("the share check warns", |health| {
        health["checks"]["share:mounted"][0]["status"] == "warn"
    })?;
    let killed_at = Instant::now();
    guest.sh(&format!("kill -KILL {pid}"))?;
    guest.wait("a new agent runs", |guest| {
        let restarted = property(guest, "MainPID")? != pid && property(guest, "SubState")? == "running";
        Ok(restarted.then_some(()))
    })?;
    let took = killed_at.elapsed();
    saw("agent restarted while the share hangs", format!("{:.1} s", took.as_secs_f32()));
    ensure!(took < RESTART_TIMEOUT, "the restart took {took:?}");
    ensure!(servers(guest)? == servers_before, "the servers were restarted");
    stage.lab.storage.reachable(true)?;
    guest.healthy().context("after the share came back").map(drop)
}

/// Replaces the agent's binary and checks that `systemctl reload` upgrades the running agent in place.
fn replaced(guest: &mut Guest) -> anyhow::Result<()> {
    let (pid, servers_before, restarts_before) =
        (property(guest, "MainPID")?, servers(guest)?, restarts(guest)?);
    let newer = guest
        .sh("cp /usr/local/bin/forest-agent /usr/local/bin/newer && echo >>/usr/local/bin/newer && \
         mv /usr/local/bin/newer /usr/local/bin/forest-agent && stat -c %i /usr/local/bin/forest-agent")?;
    guest.sh("systemctl reload forest-agent")?;
    guest.wait("the newer agent runs", |guest| {
        let runs = guest.sh(&format!("stat -L -c %i /proc/{pid}/exe"))?;
        Ok((runs == newer && property(guest, "SubState")? == "running").then_some(()))
    })?;
    guest.healthy()?;
    let (state, restarts) = (property(guest, "ActiveState")?, restarts(guest)?);
    ensure!(
        state == "active" && restarts == restarts_before && property(guest, "MainPID")? == pid,
        "the agent was not upgraded in place: unit {state}, {restarts} restarts"
    );
    ensure!(servers(guest)? == servers_before, "the servers restarted: {servers_before} -> {}", servers(guest)?);
    saw(
        "upgraded by `systemctl reload`",
        format!("agent {pid} executes inode {newer}; engine and witness: {servers_before}"),
    );
    Ok(())
}

/// Checks that `systemctl stop` also stops the servers, and that `start` brings them back.
fn stopped(guest: &mut Guest, servers_before: &str) -> anyhow::Result<()> {
    guest.sh("systemctl stop forest-agent")?;
    let left = guest.sh("pgrep -x nats-server || true")?;
    ensure!(left.is_empty(), "still running after a stop: {left}");
    let result = property(guest, "Result")?;
    ensure!(result == "success", "the unit stopped with result {result}");
    guest.sh("systemctl start forest-agent")?;
    guest.healthy()?;
    let servers = servers(guest)?;
    ensure!(servers != servers_before, "the servers were not stopped");
    saw("stopped and started", format!("engine and witness: {servers}"));
    Ok(())
}

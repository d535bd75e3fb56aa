//! End-to-end scenario for a Hetzner Cloud forest, from only an API token to teardown. The API is fake, but its servers
//! are full VMs.
//!
//! It runs the real `morpheus init cloud` and `morpheus plant cloud medium`. cloud-init executes the user data,
//! binaries are downloaded over TLS and CIFS, and three agents under systemd form one cluster. It then runs `status`,
//! `logs` over ssh, and `teardown`.

mod project;

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::Instant;

use crate::machines::Guest;
use crate::machines::lab::BOX;
use crate::machines::storage_box::{ACCOUNTS_HOST, USER};
use anyhow::{Context, ensure};
use forest_tests::hetzner::Account;
use forest_tests::nats;
use forest_tests::wait::{PATIENCE, pause};
use serde_json::Value;

use crate::stage::{FOREST, Stage, saw};
use project::{Project, Ran};

/// The number of nodes in a `medium` forest.
const NODES: usize = 3;
/// The files that remain after teardown: those of the empty registry, and Apache's own.
const STAY: [&str; 4] = ["registry.json", ".registry.last-good.json", ".registry.flock", ".DAV"];

pub(super) fn play(stage: &mut Stage, guests: &mut Vec<Guest>) -> anyhow::Result<()> {
    // Start from a Storage Box that has never had a forest.
    stage.lab.storage.renew()?;
    fs::remove_dir_all(stage.lab.storage.forest())?;
    found_by_name(stage)?;
    let mut project = Project::new(stage)?;
    planted(stage, guests, &mut project)?;
    told_what_was_sent(guests, &project)?;
    machines(stage, guests)?;
    one_cluster(stage, guests, &mut project)?;
    logs(stage, guests, &mut project)?;
    accounts(stage, guests, &mut project)?;
    torn_down(stage, guests, &mut project)
}

/// Makes the Storage Box's name resolve for the CLI as it does in the VMs, by covering `/etc/hosts` in this process's
/// mount namespace.
fn found_by_name(stage: &Stage) -> anyhow::Result<()> {
    let hosts = stage.dir.join("hosts");
    fs::write(&hosts, format!("127.0.0.1 localhost\n::1 localhost\n{BOX} box.test\n"))?;
    let status = std::process::Command::new("mount").arg("--bind").arg(&hosts).arg("/etc/hosts").status()?;
    ensure!(status.success(), "failed to bind-mount over /etc/hosts: {status}");
    Ok(())
}

fn said(ran: &Ran, what: &str) -> anyhow::Result<()> {
    let screen = ran.screen.trim_end().replace('\n', "\n      ");
    saw(
        &format!("$ {what}"),
        format!("exit {}, {:.1} s\n      {screen}", ran.code.unwrap_or(-1), ran.took.as_secs_f32()),
    );
    ensure!(ran.code == Some(0), "`{what}` exited with code {:?}", ran.code);
    Ok(())
}

fn planted(stage: &Stage, guests: &mut Vec<Guest>, project: &mut Project) -> anyhow::Result<()> {
    let mut init = project.morpheus(&["init", "cloud", "--yes"])?;
    let ran = project.run(stage, guests, &mut init)?;
    said(&ran, "morpheus init cloud --yes")?;
    let mut plant = project.morpheus(&["plant", "cloud", "medium", "--name", FOREST])?;
    plant.arg("--agent-binary").arg(stage.agent()).arg("--engine-binary").arg(nats::server());
    let ran = project.run(stage, guests, &mut plant)?;
    said(&ran, "morpheus plant cloud medium --name grove")?;
    let due: BTreeSet<String> = (1..=NODES).map(|n| format!("{FOREST}-node-{n}")).collect();
    let servers = project.api.world().names("servers");
    ensure!(servers == due && guests.len() == NODES, "unexpected servers {servers:?} ({} VMs)", guests.len());
    Ok(())
}

/// Checks that each VM received exactly the user data of its `POST /servers` request, and has the address that the API
/// reports.
fn told_what_was_sent(guests: &[Guest], project: &Project) -> anyhow::Result<()> {
    let servers = project.api.world().all("servers");
    for (id, request) in &project.made {
        let name = request["name"].as_str().context("the create request has no server name")?;
        let guest = guests.iter().find(|guest| guest.name() == name).context("no VM has the server's name")?;
        let told = guest.sh("cat /var/lib/cloud/instance/user-data.txt")?;
        let sent = request["user_data"].as_str().context("the create request has no user data")?;
        ensure!(told == sent.trim_end(), "{name} received different user data than was sent to the API");
        let server = servers.iter().find(|server| server["id"] == *id).context("the API does not list the created server")?;
        let network = &server["public_net"]["ipv6"]["ip"];
        let shown = network.as_str().context("the server has no IPv6 network")?.replace("::/64", "::1");
        ensure!(shown == guest.ip().to_string(), "{name} has address {}, but the API reports {shown}", guest.ip());
        let hostname = guest.sh("hostname")?;
        ensure!(hostname == name, "{name} has the unexpected hostname {hostname}");
    }
    saw("user data", "identical to the POST /servers request on every VM");
    Ok(())
}

/// Checks that each VM booted without errors, runs the uploaded agent under an active unit, and has the share mounted.
fn machines(stage: &Stage, guests: &mut [Guest]) -> anyhow::Result<()> {
    let shelf = names(&stage.lab.storage.forest().join("bin"))?;
    saw("bin/ on the share", shelf.iter().cloned().collect::<Vec<_>>().join(", "));
    for guest in guests {
        guest.booted()?;
        let status = guest.sh("cloud-init status")?;
        ensure!(status == "status: done", "cloud-init: {status}");
        let result: Value = serde_json::from_str(&guest.sh("cat /run/cloud-init/result.json")?)?;
        ensure!(result["v1"]["errors"].as_array().is_some_and(Vec::is_empty), "cloud-init: {result}");
        let sum = guest.sh("sha256sum /usr/local/bin/forest-agent")?;
        let prefix = shelf.iter().find_map(|name| name.strip_prefix("forest-agent-x86_64-"));
        ensure!(
            prefix.is_some_and(|prefix| sum.starts_with(prefix)),
            "the installed agent ({sum}) matches no artifact in bin/: {shelf:?}"
        );
        let mount = guest.sh("grep ' /mnt/forest ' /proc/self/mounts")?;
        ensure!(mount.starts_with(&format!("//box.test/{USER}-sub")), "{mount}");
        let unit = guest.sh("systemctl show forest-agent -p ActiveState -p NRestarts")?;
        let runs = ["ActiveState=active", "NRestarts=0"].iter().all(|line| unit.lines().any(|l| l == *line));
        ensure!(runs, "the unit is inactive or was restarted: {unit}");
        let up = guest.sh("cut -d' ' -f1 /proc/uptime")?;
        let engine = guest.sh("ps -eo args | grep '[n]ats-server -c' | head -n 1")?;
        saw(&guest.name(), format!("{}, up for {up} s, cifs, `{engine}`", guest.ip()));
    }
    Ok(())
}

/// Checks that the three nodes form one cluster, that the registry has their VMs' addresses, and that `status`
/// succeeds.
fn one_cluster(stage: &Stage, guests: &mut Vec<Guest>, project: &mut Project) -> anyhow::Result<()> {
    // Poll, because a healthy node may briefly warn on a loaded machine and the witness leaves asynchronously.
    for guest in guests.iter_mut() {
        let size = |health: &Value| health["checks"]["nats:jetstream"][0]["observedValue"].clone();
        guest.until_health("the three nodes form one cluster", |health| {
            health["status"] == "pass" && size(health) == NODES
        })?;
    }
    let entries = stage.entries()?;
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let listed: BTreeSet<_> = entries.iter().map(|entry| (text(&entry["id"]), text(&entry["ip"]))).collect();
    let there: BTreeSet<_> = guests.iter().map(|guest| (guest.name(), guest.ip().to_string())).collect();
    ensure!(entries.len() == NODES && listed == there, "the registry entries do not match the VMs: {entries:?}");
    let begun = Instant::now();
    loop {
        let mut status = project.morpheus(&["status", FOREST])?;
        let ran = project.run(stage, guests, &mut status)?;
        if ran.code == Some(0) || begun.elapsed() > PATIENCE {
            return said(&ran, "morpheus status grove");
        }
        pause();
    }
}

/// Checks that `morpheus logs` fetches every node's log over ssh, with the operator's key.
fn logs(stage: &Stage, guests: &mut Vec<Guest>, project: &mut Project) -> anyhow::Result<()> {
    let mut logs = project.morpheus(&["logs", FOREST])?;
    let ran = project.run(stage, guests, &mut logs)?;
    for guest in guests.iter() {
        let lines = ran.screen.lines().filter(|line| line.starts_with(&guest.name())).count();
        ensure!(ran.code == Some(0) && lines > 0, "no log lines from {}: {}", guest.name(), ran.screen);
        saw("$ morpheus logs grove", format!("{lines} lines from {}", guest.name()));
    }
    Ok(())
}

/// Checks that each node has its own sub-account on the share. Rotation replaces it while the node runs and revokes the
/// old one. Removing the node revokes the new one.
fn accounts(stage: &Stage, guests: &mut Vec<Guest>, project: &mut Project) -> anyhow::Result<()> {
    let last = format!("{FOREST}-node-{NODES}");
    let before = project.api.account(&last).context("the node has no subaccount")?;
    ensure!(opens(&guests[0], &before)? == [true; 2], "{before:?} cannot access the share");
    let mut rotate = project.morpheus(&["rotate-secrets", FOREST, "--share"])?;
    let ran = project.run(stage, guests, &mut rotate)?;
    said(&ran, "morpheus rotate-secrets grove --share")?;
    let after = project.api.account(&last).context("the node has no subaccount after the rotation")?;
    ensure!(after.username != before.username, "{after:?}");
    ensure!(opens(&guests[0], &before)? == [false; 2], "the old subaccount was not revoked");
    ensure!(opens(&guests[0], &after)? == [true; 2], "the new subaccount cannot access the share");
    for guest in guests.iter_mut() {
        let own = project.api.account(&guest.name()).context("the node has no subaccount")?;
        let mount = guest.sh("grep ' /mnt/forest ' /proc/self/mounts")?;
        ensure!(
            mount.lines().count() == 1 && mount.starts_with(&format!("//box.test/{} ", own.username)),
            "{mount}"
        );
        guest.until_health("the node is healthy with its new subaccount", |health| health["status"] == "pass")?;
    }
    let mut shrink = project.morpheus(&["shrink", FOREST, &last, "--yes"])?;
    let ran = project.run(stage, guests, &mut shrink)?;
    said(&ran, "morpheus shrink grove grove-node-3 --yes")?;
    let refused = opens(&guests[0], &after)?;
    saw("grove-node-3's credentials still work for [SMB, WebDAV]", format!("{refused:?}"));
    ensure!(refused == [false; 2], "the removed node's subaccount was not revoked");
    Ok(())
}

/// Returns whether the account can access the share over SMB and over WebDAV, tested from `guest`.
fn opens(guest: &Guest, account: &Account) -> anyhow::Result<[bool; 2]> {
    let Account { username, password } = account;
    let options = format!("ip={BOX},username={username},password={password},vers=3.1.1,seal");
    let mount =
        format!("mkdir -p /tmp/tried && mount -i -t cifs -o {options} //box.test/{username} /tmp/tried");
    let by_smb =
        guest.sh(&format!("if {mount} 2>/dev/null; then umount /tmp/tried; echo in; else echo out; fi"))?;
    let url = format!("https://{ACCOUNTS_HOST}/registry.json");
    let by_webdav =
        guest.sh(&format!("curl -s -o /dev/null -w '%{{http_code}}' -u {username}:{password} {url}"))?;
    ensure!(matches!(by_webdav.as_str(), "200" | "401"), "unexpected WebDAV status {by_webdav}");
    Ok([by_smb == "in", by_webdav == "200"])
}

/// Runs teardown and checks that no server, firewall, placement group, ssh key, registry record, secret or binary
/// remains.
fn torn_down(stage: &Stage, guests: &mut Vec<Guest>, project: &mut Project) -> anyhow::Result<()> {
    let mut teardown = project.morpheus(&["teardown", FOREST, "--yes"])?;
    let ran = project.run(stage, guests, &mut teardown)?;
    said(&ran, "morpheus teardown grove --yes")?;
    project.until_all_are_gone(stage, guests)?;
    for kind in ["servers", "firewalls", "placement_groups", "ssh_keys"] {
        let left = project.api.world().names(kind);
        saw(&format!("{kind} left"), left.len());
        ensure!(left.is_empty(), "{kind}: {left:?}");
    }
    let accounts = project.api.world().all("subaccounts");
    saw("subaccounts left on the Storage Box", accounts.len());
    ensure!(accounts.len() == 1, "expected only the CLI's subaccount to remain: {accounts:?}");
    let registry = stage.registry()?;
    for part in ["forests", "nodes"] {
        let left = registry[part].as_object().map_or(0, serde_json::Map::len);
        saw(&format!("{part} left in registry.json"), left);
        ensure!(left == 0, "{registry:#}");
    }
    let mut files = names(&stage.lab.storage.forest())?;
    // A VM that was deleted in the middle of an update leaves its staged lease files until another writer cleans them
    // up.
    files.retain(|name| !STAY.contains(&name.as_str()) && !name.starts_with(".registry.lease."));
    saw("files left apart from the empty registry", files.len());
    ensure!(files.is_empty(), "teardown left files on the share: {files:?}");
    Ok(())
}

/// Returns the names in a directory, except Apache's `.DAV`.
fn names(dir: &Path) -> anyhow::Result<BTreeSet<String>> {
    let entries = fs::read_dir(dir).with_context(|| format!("failed to read {}", dir.display()))?;
    let name = |entry: fs::DirEntry| entry.file_name().to_string_lossy().into_owned();
    Ok(entries.flatten().map(name).filter(|name| name != ".DAV").collect())
}

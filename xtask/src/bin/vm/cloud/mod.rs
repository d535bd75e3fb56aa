//! End-to-end scenario for a Hetzner Cloud forest, from only an API token to teardown. The API is fake, but its servers
//! are full VMs.
//!
//! It runs the real `morpheus config init cloud` and `morpheus plant cloud medium`. cloud-init executes the user data,
//! binaries are downloaded over TLS and CIFS, and three agents under systemd form one cluster. It then runs `status`,
//! `logs` over ssh, `auth rotate --share`, `shrink` and `teardown`.
//!
//! The cloud is hostile. All CX types are sold out, the name of each node's subaccount resolves 120 s late, and its
//! first logins are refused. One VM is also rebooted while it waits.

mod project;
pub(super) mod release;
pub(super) mod tunnel;

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use crate::machines::storage_box::{STORAGE_BOX_IP, SUBACCOUNT_PORT, USER};
use crate::machines::{GuestKernel, GuestVm};
use anyhow::{Context, ensure};
use forest_tests::fake_hetzner::{STORAGE_BOX_DOMAIN, StorageBoxSubaccountLogin, SubaccountDelays};
use forest_tests::nats;
use forest_tests::wait::{WAIT_TIMEOUT, sleep_poll_interval};
use serde_json::Value;

use crate::fixture::{FOREST, VmNetworkAndBinariesFixture, print_observation};
use project::{FakeHetznerCloudProject, MorpheusRunResult};

/// The number of nodes in a `medium` forest.
const NODES: usize = 3;
/// The delays of the nodes' first subaccounts. The Storage Box's own name does not help, so the nodes must wait.
const FIRST_BOOT_DELAYS: SubaccountDelays = SubaccountDelays {
    name: Duration::from_secs(120),
    login: Duration::from_secs(145),
    main_name_resolves: false,
};
/// The delays of all other subaccounts, which can be used through the Storage Box's own name before theirs resolves.
const LATER_DELAYS: SubaccountDelays =
    SubaccountDelays { login: Duration::from_secs(10), main_name_resolves: true, ..FIRST_BOOT_DELAYS };
/// The files that remain on the share after teardown: those of the empty registry, and Apache's own.
const FILES_AFTER_TEARDOWN: [&str; 4] =
    ["registry.json", ".registry.last-good.json", ".registry.flock", ".DAV"];

pub(super) fn run(
    fixture: &mut VmNetworkAndBinariesFixture,
    guests: &mut Vec<GuestVm>,
) -> anyhow::Result<()> {
    // Start from a Storage Box that has never had a forest.
    fixture.lab.storage.reset()?;
    fs::remove_dir_all(fixture.lab.storage.forest_dir())?;
    override_name_resolution(fixture)?;
    let mut project = FakeHetznerCloudProject::new(fixture, GuestKernel::UserMode)?;
    init_and_plant(fixture, guests, &mut project)?;
    check_user_data(guests, &project)?;
    check_machines(fixture, guests)?;
    check_obstacles_were_met(guests, &project)?;
    check_cluster(fixture, guests, &mut project)?;
    check_logs(fixture, guests, &mut project)?;
    check_subaccounts(fixture, guests, &mut project)?;
    check_teardown(fixture, guests, &mut project)
}

/// Makes the CLI use the lab's DNS server, and always find the Storage Box's own name. The files in `/etc` are replaced
/// only in this process's mount namespace.
fn override_name_resolution(fixture: &VmNetworkAndBinariesFixture) -> anyhow::Result<()> {
    let hosts = format!(
        "127.0.0.1 localhost\n::1 localhost\n{STORAGE_BOX_IP} box.test {USER}.{STORAGE_BOX_DOMAIN}\n"
    );
    for (name, content) in [("hosts", hosts), ("resolv.conf", format!("nameserver {STORAGE_BOX_IP}\n"))] {
        let file = fixture.dir.join(name);
        fs::write(&file, content)?;
        let status = std::process::Command::new("mount")
            .arg("--bind")
            .arg(&file)
            .arg(format!("/etc/{name}"))
            .status()?;
        ensure!(status.success(), "failed to bind-mount over /etc/{name}: {status}");
    }
    Ok(())
}

fn report_and_check_success(result: &MorpheusRunResult, command_line: &str) -> anyhow::Result<()> {
    let output = result.output.trim_end().replace('\n', "\n      ");
    print_observation(
        &format!("$ {command_line}"),
        format!("exit {}, {:.1} s\n      {output}", result.code.unwrap_or(-1), result.elapsed.as_secs_f32()),
    );
    ensure!(result.code == Some(0), "`{command_line}` exited with code {:?}", result.code);
    Ok(())
}

fn init_and_plant(
    fixture: &VmNetworkAndBinariesFixture,
    guests: &mut Vec<GuestVm>,
    project: &mut FakeHetznerCloudProject,
) -> anyhow::Result<()> {
    project.dns.set_delays(LATER_DELAYS);
    let mut init = project.morpheus(&["config", "init", "cloud", "--yes"])?;
    let result = project.run(fixture, guests, &mut init)?;
    report_and_check_success(&result, "morpheus config init cloud --yes")?;
    project.dns.set_delays(FIRST_BOOT_DELAYS);
    project.reboots_waiting_guest = true;
    let mut plant = project.morpheus(&["plant", "cloud", "medium", "--name", FOREST, "--timeout", "30m"])?;
    plant.arg("--agent-binary").arg(fixture.agent()).arg("--engine-binary").arg(nats::server());
    let result = project.run(fixture, guests, &mut plant)?;
    report_and_check_success(&result, "morpheus plant cloud medium --name grove")?;
    let expected: BTreeSet<String> = (1..=NODES).map(|n| format!("{FOREST}-node-{n}")).collect();
    let servers = project.api.project().names("servers");
    ensure!(
        servers == expected && guests.len() == NODES,
        "unexpected servers {servers:?} ({} VMs)",
        guests.len()
    );
    Ok(())
}

/// Checks that the forest became healthy despite the obstacles, and not because they were missing.
fn check_obstacles_were_met(guests: &[GuestVm], project: &FakeHetznerCloudProject) -> anyhow::Result<()> {
    let mut refused_logins = 0;
    for guest in guests {
        let log = guest.sh("cat /var/log/cloud-init-output.log")?;
        let [lookups, logins] =
            ["Could not resolve host", "error: 401"].map(|text| log.matches(text).count());
        print_observation(&guest.name(), format!("{lookups} failed lookups, {logins} refused logins"));
        ensure!(lookups > 0, "{} did not wait for its subaccount's name:\n{log}", guest.name());
        refused_logins += logins;
        let leftovers = guest
            .sh("find /var/lib/cloud/scripts/per-boot /etc/morpheus -name 'install-*' -o -name '*.curl'")?;
        ensure!(leftovers.is_empty(), "the installation left files on {}: {leftovers}", guest.name());
    }
    // The rebooted VM may have been off for as long as its login was refused.
    ensure!(refused_logins > 0, "no login was refused");
    ensure!(!project.reboots_waiting_guest, "no VM was rebooted");
    let attempts = project.api.project().count_requests("POST", "/servers");
    let types: Vec<_> = project.created_servers.iter().map(|(_, request)| &request["server_type"]).collect();
    print_observation("server types", format!("{types:?} after {attempts} orders"));
    ensure!(attempts > NODES && types.iter().all(|name| *name == "cpx22"), "the CX types were not sold out");
    Ok(())
}

/// Checks that each VM received exactly the user data of its `POST /servers` request, and has the address that the API
/// reports.
fn check_user_data(guests: &[GuestVm], project: &FakeHetznerCloudProject) -> anyhow::Result<()> {
    let servers = project.api.project().resources("servers");
    for (id, request) in &project.created_servers {
        let name = request["name"].as_str().context("the create request has no server name")?;
        let guest =
            guests.iter().find(|guest| guest.name() == name).context("no VM has the server's name")?;
        let received = guest.sh("cat /var/lib/cloud/instance/user-data.txt")?;
        let sent = request["user_data"].as_str().context("the create request has no user data")?;
        ensure!(received == sent.trim_end(), "{name} received different user data than was sent to the API");
        let server = servers
            .iter()
            .find(|server| server["id"] == *id)
            .context("the API does not list the created server")?;
        let network = &server["public_net"]["ipv6"]["ip"];
        let reported_ip = network.as_str().context("the server has no IPv6 network")?.replace("::/64", "::1");
        ensure!(
            reported_ip == guest.ip().to_string(),
            "{name} has address {}, but the API reports {reported_ip}",
            guest.ip()
        );
        let hostname = guest.sh("hostname")?;
        ensure!(hostname == name, "{name} has the unexpected hostname {hostname}");
    }
    print_observation("user data", "identical to the POST /servers request on every VM");
    Ok(())
}

/// Checks that each VM booted without errors, runs the uploaded agent under an active unit, and has the share mounted.
fn check_machines(fixture: &VmNetworkAndBinariesFixture, guests: &mut [GuestVm]) -> anyhow::Result<()> {
    let artifacts = list_file_names(&fixture.lab.storage.forest_dir().join("bin"))?;
    print_observation("bin/ on the share", artifacts.iter().cloned().collect::<Vec<_>>().join(", "));
    for guest in guests {
        guest.wait_until_booted()?;
        let status = guest.sh("cloud-init status")?;
        ensure!(status == "status: done", "cloud-init: {status}");
        let result: Value = serde_json::from_str(&guest.sh("cat /run/cloud-init/result.json")?)?;
        ensure!(result["v1"]["errors"].as_array().is_some_and(Vec::is_empty), "cloud-init: {result}");
        let sum = guest.sh("sha256sum /usr/local/bin/forest-agent")?;
        let prefix = artifacts
            .iter()
            .find_map(|name| name.trim_end_matches(".gz").strip_prefix("forest-agent-x86_64-"));
        ensure!(
            prefix.is_some_and(|prefix| sum.starts_with(prefix)),
            "the installed agent ({sum}) matches no artifact in bin/: {artifacts:?}"
        );
        let mount = guest.sh("grep ' /mnt/forest ' /proc/self/mounts")?;
        ensure!(mount.starts_with(&format!("//{USER}-sub")), "{mount}");
        let unit = guest.sh("systemctl show forest-agent -p ActiveState -p NRestarts")?;
        let is_running =
            ["ActiveState=active", "NRestarts=0"].iter().all(|line| unit.lines().any(|l| l == *line));
        ensure!(is_running, "the unit is inactive or was restarted: {unit}");
        let uptime = guest.sh("cut -d' ' -f1 /proc/uptime")?;
        let engine = guest.sh("ps -eo args | grep '[n]ats-server -c' | head -n 1")?;
        print_observation(&guest.name(), format!("{}, up for {uptime} s, cifs, `{engine}`", guest.ip()));
    }
    Ok(())
}

/// Checks that the three nodes form one cluster, that the registry has their VMs' addresses, and that `status`
/// succeeds.
fn check_cluster(
    fixture: &VmNetworkAndBinariesFixture,
    guests: &mut Vec<GuestVm>,
    project: &mut FakeHetznerCloudProject,
) -> anyhow::Result<()> {
    // Poll, because a healthy node may briefly warn on a loaded machine and the witness leaves asynchronously.
    for guest in guests.iter_mut() {
        let size = |health: &Value| health["checks"]["nats:jetstream"][0]["observedValue"].clone();
        guest.wait_for_health("the three nodes form one cluster", |health| {
            health["status"] == "pass" && size(health) == NODES
        })?;
    }
    let entries = fixture.entries()?;
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let registered_nodes: BTreeSet<_> =
        entries.iter().map(|entry| (text(&entry["id"]), text(&entry["ip"]))).collect();
    let running_nodes: BTreeSet<_> =
        guests.iter().map(|guest| (guest.name(), guest.ip().to_string())).collect();
    ensure!(
        entries.len() == NODES && registered_nodes == running_nodes,
        "the registry entries do not match the VMs: {entries:?}"
    );
    let started_at = Instant::now();
    loop {
        let mut status = project.morpheus(&["status", FOREST])?;
        let result = project.run(fixture, guests, &mut status)?;
        if result.code == Some(0) || started_at.elapsed() > WAIT_TIMEOUT {
            return report_and_check_success(&result, "morpheus status grove");
        }
        sleep_poll_interval();
    }
}

/// Checks that `morpheus logs` fetches every node's log over ssh, with the operator's key.
fn check_logs(
    fixture: &VmNetworkAndBinariesFixture,
    guests: &mut Vec<GuestVm>,
    project: &mut FakeHetznerCloudProject,
) -> anyhow::Result<()> {
    let mut logs = project.morpheus(&["logs", FOREST])?;
    let result = project.run(fixture, guests, &mut logs)?;
    for guest in guests.iter() {
        let lines = result.output.lines().filter(|line| line.starts_with(&guest.name())).count();
        ensure!(result.code == Some(0) && lines > 0, "no log lines from {}: {}", guest.name(), result.output);
        print_observation("$ morpheus logs grove", format!("{lines} lines from {}", guest.name()));
    }
    Ok(())
}

/// Checks that each node has its own sub-account on the share. Credential rotation replaces it while the node runs and
/// revokes the old one. Removing the node revokes the new one.
fn check_subaccounts(
    fixture: &VmNetworkAndBinariesFixture,
    guests: &mut Vec<GuestVm>,
    project: &mut FakeHetznerCloudProject,
) -> anyhow::Result<()> {
    let last_node = format!("{FOREST}-node-{NODES}");
    let old_account = project.api.subaccount(&last_node).context("the node has no subaccount")?;
    ensure!(
        probe_share_access(&guests[0], &old_account)? == [true; 2],
        "{old_account:?} cannot access the share"
    );
    project.dns.set_delays(LATER_DELAYS);
    let mut rotate = project.morpheus(&["auth", "rotate", FOREST, "--share", "--yes"])?;
    let result = project.run(fixture, guests, &mut rotate)?;
    report_and_check_success(&result, "morpheus auth rotate grove --share")?;
    ensure!(result.output.contains("waiting for the new subaccount"), "the rotation met no refused login");
    let new_account =
        project.api.subaccount(&last_node).context("the node has no subaccount after the rotation")?;
    ensure!(new_account.username != old_account.username, "{new_account:?}");
    ensure!(
        probe_share_access(&guests[0], &old_account)? == [false; 2],
        "the old subaccount was not revoked"
    );
    ensure!(
        probe_share_access(&guests[0], &new_account)? == [true; 2],
        "the new subaccount cannot access the share"
    );
    for guest in guests.iter_mut() {
        let account = project.api.subaccount(&guest.name()).context("the node has no subaccount")?;
        let mount = guest.sh("grep ' /mnt/forest ' /proc/self/mounts")?;
        ensure!(
            mount.lines().count() == 1
                && mount.starts_with(&format!("//{0}.{STORAGE_BOX_DOMAIN}/{0} ", account.username)),
            "{mount}"
        );
        guest.wait_for_health("the node is healthy with its new subaccount", |health| {
            health["status"] == "pass"
        })?;
    }
    let mut shrink = project.morpheus(&["shrink", FOREST, &last_node, "--yes"])?;
    let result = project.run(fixture, guests, &mut shrink)?;
    report_and_check_success(&result, "morpheus shrink grove grove-node-3 --yes")?;
    let remaining = guests.iter().find(|guest| guest.name() != last_node).context("no VM is left")?;
    let access = probe_share_access(remaining, &new_account)?;
    print_observation("grove-node-3's credentials still work for [SMB, WebDAV]", format!("{access:?}"));
    ensure!(access == [false; 2], "the removed node's subaccount was not revoked");
    Ok(())
}

/// Returns whether the account can access the share over SMB and over WebDAV, tested from `guest`.
fn probe_share_access(guest: &GuestVm, account: &StorageBoxSubaccountLogin) -> anyhow::Result<[bool; 2]> {
    let StorageBoxSubaccountLogin { username, password } = account;
    let options = format!("ip={STORAGE_BOX_IP},username={username},password={password},vers=3.1.1,seal");
    let mount =
        format!("mkdir -p /tmp/probe && mount -i -t cifs -o {options} //box.test/{username} /tmp/probe");
    let smb_result = guest
        .sh(&format!("if {mount} 2>/dev/null; then umount /tmp/probe; echo allowed; else echo denied; fi"))?;
    let url = format!("https://box.test:{SUBACCOUNT_PORT}/registry.json");
    let webdav_status =
        guest.sh(&format!("curl -s -o /dev/null -w '%{{http_code}}' -u {username}:{password} {url}"))?;
    ensure!(matches!(webdav_status.as_str(), "200" | "401"), "unexpected WebDAV status {webdav_status}");
    Ok([smb_result == "allowed", webdav_status == "200"])
}

/// Runs teardown and checks that no server, firewall, placement group, ssh key, registry record, secret or binary
/// remains.
fn check_teardown(
    fixture: &VmNetworkAndBinariesFixture,
    guests: &mut Vec<GuestVm>,
    project: &mut FakeHetznerCloudProject,
) -> anyhow::Result<()> {
    let mut teardown = project.morpheus(&["teardown", FOREST, "--yes"])?;
    let result = project.run(fixture, guests, &mut teardown)?;
    report_and_check_success(&result, "morpheus teardown grove --yes")?;
    project.wait_until_all_deleted(fixture, guests)?;
    for kind in ["servers", "firewalls", "placement_groups", "ssh_keys"] {
        let remaining = project.api.project().names(kind);
        print_observation(&format!("{kind} left"), remaining.len());
        ensure!(remaining.is_empty(), "{kind}: {remaining:?}");
    }
    let accounts = project.api.project().resources("subaccounts");
    print_observation("subaccounts left on the Storage Box", accounts.len());
    ensure!(accounts.len() == 1, "expected only the CLI's subaccount to remain: {accounts:?}");
    let registry = fixture.registry()?;
    for part in ["forests", "nodes"] {
        let remaining = registry[part].as_object().map_or(0, serde_json::Map::len);
        print_observation(&format!("{part} left in registry.json"), remaining);
        ensure!(remaining == 0, "{registry:#}");
    }
    let mut files = list_file_names(&fixture.lab.storage.forest_dir())?;
    // A VM that was deleted in the middle of an update leaves its staged lease files until another writer cleans them
    // up.
    files.retain(|name| {
        !FILES_AFTER_TEARDOWN.contains(&name.as_str()) && !name.starts_with(".registry.lease.")
    });
    print_observation("files left apart from the empty registry", files.len());
    ensure!(files.is_empty(), "teardown left files on the share: {files:?}");
    Ok(())
}

/// Returns the names in a directory, except Apache's `.DAV`.
fn list_file_names(dir: &Path) -> anyhow::Result<BTreeSet<String>> {
    let entries = fs::read_dir(dir).with_context(|| format!("failed to read {}", dir.display()))?;
    let name = |entry: fs::DirEntry| entry.file_name().to_string_lossy().into_owned();
    Ok(entries.flatten().map(name).filter(|name| name != ".DAV").collect())
}

//! The scenario to run before a release: one NimsForest node on Debian 13 with Debian's own kernel.
//!
//! `morpheus plant cloud` creates it with unchanged user data, only IPv6, the share on Samba and the managed firewall.
//! ufw is then enabled. The node is rebooted, loses its power under load, and shuts down while the share is unreachable.
//! No unit may fail on its console. The engine is the one that `FOREST_TEST_NIMSFOREST` names, or else the fake.
//!
//! Emulation is slow enough for the agent's timeouts to expire now and then, so only final states are checked.

use std::collections::HashSet;
use std::fs;
use std::ops::Range;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use forest_tests::client::{BlockingJetStreamTestClient, publish_with_retry};
use forest_tests::nats;
use forest_tests::nimsforest::{self, PAYMENT_SUBJECT, payment_message, payments_in_soil};
use serde_json::Value;

use super::project::FakeHetznerCloudProject;
use super::{check_machines, check_user_data, override_name_resolution, report_and_check_success};
use crate::fixture::{FOREST, VmNetworkAndBinariesFixture, print_observation, strip};
use crate::machines::storage_box::STORAGE_BOX_IP;
use crate::machines::{self, GuestKernel, GuestVm};
use crate::nimsforest::connect_client;

/// A task that finished this long before a power failure must survive it (docs/design/data-safety.md).
const DURABLE_AFTER: Duration = Duration::from_secs(2);
/// An address of the host that is in neither the operator's /64 nor a node's.
const UNTRUSTED_IP: &str = "fd77:0:0:ffff::1";
/// The exit code of curl after a timeout.
const CURL_TIMED_OUT: i32 = 28;

pub(crate) fn run(
    fixture: &mut VmNetworkAndBinariesFixture,
    guests: &mut Vec<GuestVm>,
) -> anyhow::Result<()> {
    // The project's DNS server resolves the share's name at every boot.
    let project = plant(fixture, guests, 1)?;
    check_user_data(guests, &project)?;
    check_machines(fixture, guests)?;
    let guest = &mut guests[0];
    print_observation("kernel", guest.sh("uname -r")?);
    check_journal(guest)?;
    check_firewall(guest)?;
    let finished = check_payments(guest, &HashSet::new(), 0..10)?;
    enable_ufw(guest)?;

    shut_down(guest, "shutdown")?;
    boot(guest)?;
    ensure!(guest.sh("ufw status")?.contains("Status: active"), "ufw is inactive after the reboot");
    check_firewall(guest)?;
    let finished = check_payments(guest, &finished, 10..20)?;

    let finished = &finished | &cut_power_under_load(guest, 20..30)?;
    check_console(guest)?;
    boot(guest)?;
    check_payments(guest, &finished, 1000..1020)?;

    fixture.lab.storage.set_reachable(false)?;
    shut_down(guest, "shutdown with an unreachable share")
}

pub(super) fn plant(
    fixture: &VmNetworkAndBinariesFixture,
    guests: &mut Vec<GuestVm>,
    nodes: usize,
) -> anyhow::Result<FakeHetznerCloudProject> {
    fs::remove_dir_all(fixture.lab.storage.forest_dir())?;
    override_name_resolution(fixture)?;
    let mut project = FakeHetznerCloudProject::new(fixture, GuestKernel::Debian)?;
    let mut init = project.morpheus(&["config", "init", "cloud", "--yes"])?;
    report_and_check_success(&project.run(fixture, guests, &mut init)?, "morpheus config init cloud --yes")?;

    print_observation("NimsForest", nimsforest::binary().display());
    let engine = fixture.dir.join("forest");
    strip(&nimsforest::binary(), &engine)?;
    let mut plant = project.morpheus(&[
        "plant",
        "cloud",
        "--nodes",
        &nodes.to_string(),
        "--name",
        FOREST,
        "--monitoring",
        "operator",
        "--timeout",
        "30m",
    ])?;
    plant.arg("--agent-binary").arg(fixture.agent()).arg("--forest-binary").arg(engine);
    plant.arg("--standby-binary").arg(nats::oldest_supported());
    // The fake runs the node's standby binary as its embedded server. The real program ignores the variable.
    let variable = "FAKE_NIMSFOREST_NATS_SERVER";
    plant.args(["--env", variable]).env(variable, "/opt/nimsforest/bin/nats-server");
    report_and_check_success(&project.run(fixture, guests, &mut plant)?, "morpheus plant cloud")?;
    Ok(project)
}

/// Checks what `journalctl` shows without being asked for fields.
fn check_journal(guest: &GuestVm) -> anyhow::Result<()> {
    for (filter, expected, unexpected) in [
        ("-t forest-agent", "child process started child=engine pid=", "🌲 Starting NimsForest"),
        ("-t forest-engine -p info..info", "🌲 Starting NimsForest", "[WRN]"),
        ("-t forest-witness -p warning", "[WRN]", "[INF]"),
    ] {
        let journal = guest.sh(&format!("journalctl --no-pager -u forest-agent {filter}"))?;
        let line = journal.lines().find(|line| line.contains(expected));
        let line = line.with_context(|| format!("`journalctl {filter}` lacks `{expected}`:\n{journal}"))?;
        ensure!(!journal.contains(unexpected), "`journalctl {filter}` shows `{unexpected}`:\n{journal}");
        print_observation(&format!("journalctl {filter}"), line);
    }
    Ok(())
}

/// Checks that the operator reaches the monitoring port, and an untrusted host only the health port.
fn check_firewall(guest: &mut GuestVm) -> anyhow::Result<()> {
    // The kernel does not choose a deprecated address as the source of other connections.
    machines::run("ip", &["addr", "replace", UNTRUSTED_IP, "dev", "br0", "nodad", "preferred_lft", "0"])?;
    let ip = guest.ip();
    let get = |source: &str, port: u64, path: &str| {
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--noproxy", "*", "--connect-timeout", "3", "--interface", source]);
        curl.arg(format!("http://[{ip}]:{port}{path}")).output().context("failed to run curl")
    };
    let client_port = guest.wait_until("the operator reaches the monitoring port", |_| {
        let varz: Value =
            serde_json::from_slice(&get(STORAGE_BOX_IP, 8222, "/varz")?.stdout).unwrap_or_default();
        Ok(varz["port"].as_u64())
    })?;
    guest.wait_until("an untrusted host reaches the health port", |_| {
        Ok(get(UNTRUSTED_IP, 8223, "/health")?.status.success().then_some(()))
    })?;
    let closed = [6222, 8222, client_port];
    for port in closed {
        let status = get(UNTRUSTED_IP, port, "/")?.status;
        ensure!(
            status.code() == Some(CURL_TIMED_OUT),
            "port {port} responds to an untrusted host (curl: {status})"
        );
    }
    print_observation("ports that drop an untrusted host's packets", format!("{closed:?}"));
    Ok(())
}

/// Enables ufw with only SSH allowed. `/health` is then unreachable until the agent has added its own rules.
fn enable_ufw(guest: &mut GuestVm) -> anyhow::Result<()> {
    guest.sh("ufw allow 22/tcp && ufw --force enable")?;
    guest.wait_until_healthy().context("after ufw was enabled")?;
    print_observation("ufw", "enabled, and the agent has opened its ports");
    Ok(())
}

pub(super) fn boot(guest: &mut GuestVm) -> anyhow::Result<()> {
    let started_at = Instant::now();
    guest.power_on()?;
    guest.wait_until_booted()?;
    guest.wait_until_healthy()?;
    print_observation("healthy after power-on", format!("{} s", started_at.elapsed().as_secs()));
    Ok(())
}

fn shut_down(guest: &mut GuestVm, label: &str) -> anyhow::Result<()> {
    let started_at = Instant::now();
    guest.shut_down()?;
    check_console(guest)?;
    print_observation(label, format!("{} s, and no unit failed", started_at.elapsed().as_secs()));
    Ok(())
}

/// Checks the console since the last power-on. Colour codes separate systemd's status words from their brackets.
fn check_console(guest: &GuestVm) -> anyhow::Result<()> {
    let console = guest.console();
    ensure!(console.contains("forest-agent.service"), "the console does not show the status of units");
    let is_failure =
        |line: &&str| ["FAILED", "DEPEND", " TIME ", "ordering cycle"].iter().any(|word| line.contains(word));
    let failures: Vec<_> = console.lines().filter(is_failure).collect();
    ensure!(failures.is_empty(), "the console reports failures:\n{}", failures.join("\n"));
    Ok(())
}

/// Checks that the `earlier` payments still have their tasks, and that each `new` one gets a task. Returns all payments
/// that have one.
fn check_payments(
    guest: &mut GuestVm,
    earlier: &HashSet<u64>,
    new: Range<u64>,
) -> anyhow::Result<HashSet<u64>> {
    let (_tunnel, client) = connect_client(guest)?;
    let found = guest.wait_until("KV_SOIL responds", |_| Ok(payments_in_soil(&client).ok()))?;
    let lost = earlier - &found;
    ensure!(lost.is_empty(), "the finished tasks of the payments {lost:?} are no longer in KV_SOIL");
    let finished = pay_and_wait(guest, &client, new.clone())?;
    print_observation(
        "tasks in KV_SOIL",
        format!("all {} earlier and all {} new", earlier.len(), new.count()),
    );
    Ok(finished)
}

/// Sends `payments`, and waits for their tasks in KV_SOIL. Returns all payments that have one.
pub(super) fn pay_and_wait(
    guest: &mut GuestVm,
    client: &BlockingJetStreamTestClient,
    payments: Range<u64>,
) -> anyhow::Result<HashSet<u64>> {
    for number in payments.clone() {
        client.run(async |js| publish_with_retry(&js, PAYMENT_SUBJECT, &payment_message(number)).await);
    }
    let mut missing: Vec<u64> = payments.collect();
    let finished = guest.wait_until("every new payment has a task in KV_SOIL", |_| {
        let finished = payments_in_soil(client).unwrap_or_default();
        missing.retain(|number| !finished.contains(number));
        Ok(missing.is_empty().then_some(finished))
    });
    finished.with_context(|| format!("the payments {missing:?} were skipped"))
}

/// Cuts the power [`DURABLE_AFTER`] the last of `payments` has finished, while further ones arrive. Returns the
/// payments whose tasks must survive. Killing QEMU discards the page cache of the VM, as a power failure does.
fn cut_power_under_load(guest: &mut GuestVm, payments: Range<u64>) -> anyhow::Result<HashSet<u64>> {
    let (_tunnel, client) = connect_client(guest)?;
    let finished = pay_and_wait(guest, &client, payments.clone())?;
    client.run(async |js| {
        let load = async {
            let mut pace = tokio::time::interval(DURABLE_AFTER / 10);
            for number in payments.end..=u64::MAX {
                pace.tick().await;
                publish_with_retry(&js, PAYMENT_SUBJECT, &payment_message(number)).await;
            }
        };
        // Only the timeout ends the load.
        let _ = tokio::time::timeout(DURABLE_AFTER, load).await;
    });
    guest.power_cut();
    print_observation(
        "power failure",
        format!("{DURABLE_AFTER:?} after {} tasks had finished", finished.len()),
    );
    Ok(finished)
}

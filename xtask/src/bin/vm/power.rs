//! Cuts the power at random moments during registration, and then reboots. The node must come back healthy with the
//! same identity, one registry entry and its engine's data.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use crate::machines::GuestVm;
use anyhow::{Context, ensure};
use async_nats::jetstream::stream;
use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::wait::sleep_before_fault;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::fixture::{FOREST, VmNetworkAndBinariesFixture, env_number, print_observation};

/// The default number of simulated VM power cuts, one of each kind. `FOREST_VM_ROUNDS` overrides it.
const ROUNDS: u64 = 2;
/// Window in which the power is cut at random during a first registration, which also bootstraps the forest. Later
/// registrations are shorter.
const FIRST_REGISTRATION_WINDOW: Duration = Duration::from_millis(1500);
const REREGISTRATION_WINDOW: Duration = Duration::from_millis(100);
/// The number of messages published in each round of the power cut test.
const MESSAGES: u64 = 50;
const STREAM: &str = "orders";

pub(super) fn run(
    fixture: &mut VmNetworkAndBinariesFixture,
    guests: &mut Vec<GuestVm>,
) -> anyhow::Result<()> {
    let seed = env_number("FOREST_VM_SEED").unwrap_or_else(rand::random);
    let rounds = env_number("FOREST_VM_ROUNDS").unwrap_or(ROUNDS);
    print_observation("seed", format!("FOREST_VM_SEED={seed}; {rounds} power cuts"));
    let mut random = StdRng::seed_from_u64(seed);
    let mut node = StateExpectedAfterPowerCut::default();
    for round in 0..rounds {
        let is_first = round % 2 == 0;
        if is_first {
            guests.clear();
            fixture.reset()?;
            node = StateExpectedAfterPowerCut::default();
            guests.push(fixture.boot_guest(1, &fixture.user_data(1))?);
        } else {
            delete_registry_entry(fixture)?;
        }
        let guest = guests.last_mut().context("no VM is running")?;
        let delay =
            if is_first { FIRST_REGISTRATION_WINDOW } else { REREGISTRATION_WINDOW }.mul_f64(random.random());
        wait_until_registering(fixture, guest)?;
        sleep_before_fault(delay);
        guest.power_cut();
        let share_state = describe_share_state(fixture);
        guest.power_on()?;
        let started_at = Instant::now();
        guest
            .wait_until_healthy()
            .with_context(|| format!("round {round}: cut after {delay:?}; {share_state}"))?;
        let kind = if is_first { "the first registration" } else { "a re-registration" };
        print_observation(
            &format!("power cut {} ms into {kind}", delay.as_millis()),
            format!(
                "{share_state}; healthy {:.0} s after power came back",
                started_at.elapsed().as_secs_f32()
            ),
        );
        node.check_unchanged(fixture, guest)?;
        node.publish_and_sync(guest)?;
    }
    let guest = guests.last_mut().context("no VM is running")?;
    reboot(guest)?;
    node.check_unchanged(fixture, guest)
}

/// Removes the node's registry entry, so that it registers again.
fn delete_registry_entry(fixture: &VmNetworkAndBinariesFixture) -> anyhow::Result<()> {
    let mut registry = fixture.registry()?;
    registry["nodes"][FOREST] = serde_json::json!([]);
    fixture.lab.storage.replace("registry.json", format!("{registry:#}\n").as_bytes())
}

/// Waits until the node starts to acquire the registry lease.
fn wait_until_registering(fixture: &VmNetworkAndBinariesFixture, guest: &mut GuestVm) -> anyhow::Result<()> {
    let dir = fixture.lab.storage.forest_dir();
    let started_at = Instant::now();
    loop {
        let names = std::fs::read_dir(&dir)?.flatten().map(|entry| entry.file_name());
        if names.into_iter().any(|name| name.to_string_lossy().starts_with(".registry.lease")) {
            return Ok(());
        }
        ensure!(
            started_at.elapsed() < Duration::from_secs(600),
            "timed out waiting for {} to register",
            guest.name()
        );
        sleep_before_fault(Duration::from_millis(1));
    }
}

/// Describes the state of the share after the power cut.
fn describe_share_state(fixture: &VmNetworkAndBinariesFixture) -> String {
    let exists = |name: &str| fixture.lab.storage.forest_dir().join(name).exists();
    let entries =
        fixture.entries().map_or_else(|err| format!("{err:#}"), |entries| entries.len().to_string());
    let lease = if exists(".registry.lease") { "a lease" } else { "no lease" };
    let bootstrap_state = if exists("secrets/grove.json") { "bootstrapped" } else { "not bootstrapped" };
    format!("share state: {entries} registry entries, {lease}, {bootstrap_state}")
}

/// The node state that must survive a power cut.
#[derive(Default)]
struct StateExpectedAfterPowerCut {
    instance_id: Option<String>,
    bootstrapped_at: Option<String>,
    messages: u64,
}

impl StateExpectedAfterPowerCut {
    fn check_unchanged(
        &mut self,
        fixture: &VmNetworkAndBinariesFixture,
        guest: &GuestVm,
    ) -> anyhow::Result<()> {
        let id = format!("{FOREST}-node-1");
        let info: serde_json::Value = serde_json::from_str(&guest.sh("cat /etc/morpheus/node-info.json")?)?;
        ensure!(info["node_id"] == *id, "{info}");
        let entries = fixture.entries()?;
        ensure!(entries.len() == 1 && entries[0]["id"] == *id, "expected one entry for {id}: {entries:?}");
        let instance = entries[0]["metadata"]["instance"].as_str().map(str::to_owned);
        let cluster_record =
            std::fs::read(fixture.lab.storage.forest_dir().join("secrets").join(format!("{FOREST}.json")))?;
        let cluster_record: serde_json::Value =
            serde_json::from_slice(&cluster_record).context("failed to parse the cluster record")?;
        let bootstrapped_at = cluster_record["bootstrapped_at"].as_str().map(str::to_owned);
        ensure!(
            instance.is_some() && bootstrapped_at.is_some() && cluster_record["founder"] == *id,
            "missing instance ID or bootstrap time, or wrong founder: entries {entries:?}, founder {}",
            cluster_record["founder"]
        );
        ensure!(
            self.instance_id.is_none() || self.instance_id == instance,
            "the instance ID changed from {:?} to {instance:?}",
            self.instance_id
        );
        ensure!(
            self.bootstrapped_at.is_none() || self.bootstrapped_at == bootstrapped_at,
            "the forest was bootstrapped twice"
        );
        (self.instance_id, self.bootstrapped_at) = (instance, bootstrapped_at);
        let message_count = self.count_messages(guest)?;
        ensure!(
            message_count == self.messages,
            "{} messages were acknowledged and synced, but the stream has {message_count}",
            self.messages
        );
        print_observation(
            "    node identity preserved",
            format!(
                "{id}, instance {}, {message_count} messages",
                self.instance_id.as_deref().unwrap_or_default()
            ),
        );
        Ok(())
    }

    fn count_messages(&self, guest: &GuestVm) -> anyhow::Result<u64> {
        if self.messages == 0 {
            return Ok(0);
        }
        with_jetstream(guest, |jetstream| async move {
            Ok(jetstream.get_stream(STREAM).await?.info().await?.state.messages)
        })
    }

    /// Publishes messages and flushes them to disk.
    fn publish_and_sync(&mut self, guest: &GuestVm) -> anyhow::Result<()> {
        with_jetstream(guest, |jetstream| async move {
            let config = stream::Config {
                name: STREAM.into(),
                subjects: vec!["orders.>".into()],
                ..Default::default()
            };
            jetstream.get_or_create_stream(config).await?;
            for n in 0..MESSAGES {
                jetstream.publish("orders.n", n.to_string().into()).await?.await?;
            }
            Ok(())
        })?;
        self.messages += MESSAGES;
        // Sync explicitly, because the engine syncs only every two minutes by default and its durability is not under
        // test.
        guest.sh("sync").map(drop)
    }
}

fn with_jetstream<T, F: Future<Output = anyhow::Result<T>>>(
    guest: &GuestVm,
    job: impl FnOnce(async_nats::jetstream::Context) -> F,
) -> anyhow::Result<T> {
    let _tunnel = guest.forward_port(4222)?;
    BlockingJetStreamTestClient::connect(&[SocketAddr::from((Ipv4Addr::LOCALHOST, 4222))]).run(job)
}

fn reboot(guest: &mut GuestVm) -> anyhow::Result<()> {
    let boot_id = |guest: &GuestVm| guest.sh("cat /proc/sys/kernel/random/boot_id");
    let previous_boot_id = boot_id(guest)?;
    let started_at = Instant::now();
    guest.reboot()?;
    guest.wait_until("ssh responds after the reboot", |guest| Ok(boot_id(guest).ok()))?;
    ensure!(boot_id(guest)? != previous_boot_id, "the boot ID did not change after the reboot");
    guest.wait_until_healthy()?;
    print_observation("rebooted", format!("healthy after {:.0} s", started_at.elapsed().as_secs_f32()));
    Ok(())
}

//! Cuts the power at random moments during registration, and then reboots. The node must come back healthy with the
//! same identity, one registry entry and its engine's data.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use crate::machines::Guest;
use anyhow::{Context, ensure};
use async_nats::jetstream::stream;
use forest_tests::client::Client;
use forest_tests::wait::moment;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::stage::{FOREST, Stage, number, saw};

/// The default number of power cuts, one of each kind. `FOREST_VM_ROUNDS` overrides it.
const ROUNDS: u64 = 2;
/// The maximum duration of a first registration, which also bootstraps the forest and starts the engine. Later ones are
/// shorter.
const FIRST: Duration = Duration::from_millis(1500);
const AGAIN: Duration = Duration::from_millis(100);
/// The number of messages published in each round.
const MESSAGES: u64 = 50;
const STREAM: &str = "orders";

pub(super) fn play(stage: &mut Stage, guests: &mut Vec<Guest>) -> anyhow::Result<()> {
    let seed = number("FOREST_VM_SEED").unwrap_or_else(rand::random);
    let rounds = number("FOREST_VM_ROUNDS").unwrap_or(ROUNDS);
    saw("seed", format!("FOREST_VM_SEED={seed}; {rounds} power cuts"));
    let mut random = StdRng::seed_from_u64(seed);
    let mut node = Node::default();
    for round in 0..rounds {
        let first = round % 2 == 0;
        if first {
            guests.clear();
            stage.fresh()?;
            node = Node::default();
            guests.push(stage.planted(1, &stage.plan(1))?);
        } else {
            forget(stage)?;
        }
        let guest = guests.last_mut().context("no VM is running")?;
        let after = if first { FIRST } else { AGAIN }.mul_f64(random.random());
        registering(stage, guest)?;
        moment(after);
        guest.power_cut();
        let left = left(stage);
        guest.power_on()?;
        let begun = Instant::now();
        guest.healthy().with_context(|| format!("round {round}: cut after {after:?}; {left}"))?;
        let kind = if first { "the first registration" } else { "a re-registration" };
        saw(
            &format!("power cut {} ms into {kind}", after.as_millis()),
            format!("{left}; healthy {:.0} s after power came back", begun.elapsed().as_secs_f32()),
        );
        node.is_the_same(stage, guest)?;
        node.works(guest)?;
    }
    let guest = guests.last_mut().context("no VM is running")?;
    reboot(guest)?;
    node.is_the_same(stage, guest)
}

/// Removes the node's registry entry, so that it registers again.
fn forget(stage: &Stage) -> anyhow::Result<()> {
    let mut registry = stage.registry()?;
    registry["nodes"][FOREST] = serde_json::json!([]);
    stage.lab.storage.replace("registry.json", format!("{registry:#}\n").as_bytes())
}

/// Waits until the node starts to acquire the registry lease.
fn registering(stage: &Stage, guest: &mut Guest) -> anyhow::Result<()> {
    let dir = stage.lab.storage.forest();
    let begun = Instant::now();
    loop {
        let names = std::fs::read_dir(&dir)?.flatten().map(|entry| entry.file_name());
        if names.into_iter().any(|name| name.to_string_lossy().starts_with(".registry.lease")) {
            return Ok(());
        }
        ensure!(begun.elapsed() < Duration::from_secs(600), "timed out waiting for {} to register", guest.name());
        moment(Duration::from_millis(1));
    }
}

/// Describes the state of the share after the power cut.
fn left(stage: &Stage) -> String {
    let there = |name: &str| stage.lab.storage.forest().join(name).exists();
    let entries = stage.entries().map_or_else(|err| format!("{err:#}"), |found| found.len().to_string());
    let lease = if there(".registry.lease") { "a lease" } else { "no lease" };
    let founded = if there("secrets/grove.json") { "bootstrapped" } else { "not bootstrapped" };
    format!("share state: {entries} registry entries, {lease}, {founded}")
}

/// The node state that must survive a power cut.
#[derive(Default)]
struct Node {
    instance: Option<String>,
    founding: Option<String>,
    messages: u64,
}

impl Node {
    fn is_the_same(&mut self, stage: &Stage, guest: &Guest) -> anyhow::Result<()> {
        let id = format!("{FOREST}-node-1");
        let info: serde_json::Value = serde_json::from_str(&guest.sh("cat /etc/morpheus/node-info.json")?)?;
        ensure!(info["node_id"] == *id, "{info}");
        let entries = stage.entries()?;
        ensure!(entries.len() == 1 && entries[0]["id"] == *id, "expected one entry for {id}: {entries:?}");
        let instance = entries[0]["metadata"]["instance"].as_str().map(str::to_owned);
        let secrets =
            std::fs::read(stage.lab.storage.forest().join("secrets").join(format!("{FOREST}.json")))?;
        let secrets: serde_json::Value = serde_json::from_slice(&secrets).context("failed to parse the cluster record")?;
        let founding = secrets["bootstrapped_at"].as_str().map(str::to_owned);
        ensure!(
            instance.is_some() && founding.is_some() && secrets["founder"] == *id,
            "missing instance ID or bootstrap time, or wrong founder: entries {entries:?}, founder {}",
            secrets["founder"]
        );
        ensure!(
            self.instance.is_none() || self.instance == instance,
            "the instance ID changed from {:?} to {instance:?}",
            self.instance
        );
        ensure!(self.founding.is_none() || self.founding == founding, "the forest was bootstrapped twice");
        (self.instance, self.founding) = (instance, founding);
        let found = self.messages_there(guest)?;
        ensure!(
            found == self.messages,
            "{} messages were acknowledged and synced, but the stream has {found}",
            self.messages
        );
        saw(
            "    node identity preserved",
            format!("{id}, instance {}, {found} messages", self.instance.as_deref().unwrap_or_default()),
        );
        Ok(())
    }

    fn messages_there(&self, guest: &Guest) -> anyhow::Result<u64> {
        if self.messages == 0 {
            return Ok(0);
        }
        with_jetstream(guest, |jetstream| async move {
            Ok(jetstream.get_stream(STREAM).await?.info().await?.state.messages)
        })
    }

    /// Publishes messages and flushes them to disk.
    fn works(&mut self, guest: &Guest) -> anyhow::Result<()> {
        with_jetstream(guest, |jetstream| async move {
            let config =
                stream::Config { name: STREAM.into(), subjects: vec!["orders.>".into()], ..Default::default() };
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
    guest: &Guest,
    job: impl FnOnce(async_nats::jetstream::Context) -> F,
) -> anyhow::Result<T> {
    let _tunnel = guest.forward(4222)?;
    Client::connect(&[SocketAddr::from((Ipv4Addr::LOCALHOST, 4222))]).run(job)
}

fn reboot(guest: &mut Guest) -> anyhow::Result<()> {
    let boot = |guest: &Guest| guest.sh("cat /proc/sys/kernel/random/boot_id");
    let before = boot(guest)?;
    let begun = Instant::now();
    guest.reboot()?;
    guest.wait("ssh responds after the reboot", |guest| Ok(boot(guest).ok()))?;
    ensure!(boot(guest)? != before, "the boot ID did not change after the reboot");
    guest.healthy()?;
    saw("rebooted", format!("healthy after {:.0} s", begun.elapsed().as_secs_f32()));
    Ok(())
}

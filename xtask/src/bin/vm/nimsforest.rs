//! Repeatedly publishes messages to a VM that runs the fake NimsForest and then reboots it. The node must recover each
//! time and lose no acknowledged message. `FOREST_VM_ROUNDS` sets the number of reboots.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Instant;

use crate::machines::Guest;
use anyhow::{Context, ensure};
use forest_core::program::{Download, EngineKind, Sha256};
use forest_tests::client::Client;
use forest_tests::nats;
use forest_tests::nimsforest::{Record, SUBJECT, message, stored};
use forest_tests::wait::until_value;

use crate::stage::{Stage, number, saw};

const ROUNDS: u64 = 2;
/// The number of messages published before each reboot.
const MESSAGES: u64 = 100;
const STAND_IN: &str = "fake-nimsforest";
const SERVER: &str = "nats-oldest";
const RECORD: &str = "/var/lib/nimsforest/home/events.jsonl";
/// The wrapper script that the agent downloads as its engine. It waits for its binaries, which are copied in once the
/// share is mounted.
const ENGINE: &str = "#!/bin/sh
until [ -e /opt/fake/ready ]; do sleep 0.1; done
export FAKE_NIMSFOREST_NATS_SERVER=/opt/fake/nats-oldest FAKE_NIMSFOREST_TIMEOUT=100000
export FAKE_NIMSFOREST_EVENT_LOG=/var/lib/nimsforest/home/events.jsonl
exec /opt/fake/fake-nimsforest \"$@\"
";

pub(super) fn play(stage: &mut Stage, guests: &mut Vec<Guest>) -> anyhow::Result<()> {
    let rounds = number("FOREST_VM_ROUNDS").unwrap_or(ROUNDS);
    guests.push(planted(stage)?);
    let guest = &mut guests[0];
    guest.healthy()?;
    let mut sent = Vec::new();
    let mut times = Vec::new();
    for round in 0..rounds {
        publish(guest, &mut sent)?;
        let begun = Instant::now();
        guest.reboot()?;
        let health = guest.healthy().with_context(|| format!("after reboot {}", round + 1))?;
        ensure!(health["role"] == "active", "NimsForest is not active on this node: {health}");
        times.push(begun.elapsed().as_secs());
    }
    saw("reboots, and seconds until healthy after each", format!("{rounds}: {times:?}"));
    nothing_is_lost(stage, guest, &sent)
}

fn planted(stage: &Stage) -> anyhow::Result<Guest> {
    let server = fs::read(nats::oldest_supported())?;
    stage.lab.storage.put(&format!("bin/{SERVER}"), &server)?;
    stage.lab.storage.put("bin/forest", ENGINE.as_bytes())?;
    stage.put_built(STAND_IN)?;
    let at = |name: &str, bytes: &[u8]| -> anyhow::Result<Download> {
        Ok(Download { url: format!("file:///mnt/forest/bin/{name}").parse()?, sha256: Sha256::of(bytes) })
    };
    let mut plan = stage.plan(1);
    plan.engine.kind = EngineKind::Nimsforest;
    plan.engine.download = Some(at("forest", ENGINE.as_bytes())?);
    plan.witness = Some(at(SERVER, &server)?);
    let mut guest = stage.planted(1, &plan)?;
    let copy = format!(
        "test -s /mnt/forest/bin/forest && install -D -m 755 -t /opt/fake \
         /mnt/forest/bin/{SERVER} /mnt/forest/bin/{STAND_IN} && touch /opt/fake/ready"
    );
    guest.wait("the share is mounted", |guest| Ok(guest.sh(&copy).ok()))?;
    Ok(guest)
}

fn client(guest: &Guest) -> anyhow::Result<(impl Drop + use<>, Client)> {
    let tunnel = guest.forward(4222)?;
    Ok((tunnel, Client::connect(&[SocketAddr::from((Ipv4Addr::LOCALHOST, 4222))])))
}

fn publish(guest: &Guest, sent: &mut Vec<u64>) -> anyhow::Result<()> {
    let (_tunnel, client) = client(guest)?;
    let first = sent.len() as u64;
    client.run(async |jetstream| {
        for number in first..first + MESSAGES {
            jetstream.publish(SUBJECT, message(number).into()).await?.await?;
            sent.push(number);
        }
        Ok(())
    })
}

/// Checks that every message has reached the application or is still in the stream.
fn nothing_is_lost(stage: &Stage, guest: &Guest, sent: &[u64]) -> anyhow::Result<()> {
    let (_tunnel, client) = client(guest)?;
    let path = stage.dir.join("events.jsonl");
    let record = || -> anyhow::Result<Record> {
        fs::write(&path, guest.sh(&format!("cat {RECORD}"))?)?;
        Ok(Record::read(&path))
    };
    until_value(
        "none of the acknowledged messages is missing",
        || {
            let left = stored(&client);
            record().ok()?.missing(sent, &left)
        },
        |missing| missing.as_ref().is_some_and(Vec::is_empty),
    );
    let record = record()?;
    let overlaps = record.overlaps();
    ensure!(overlaps.is_empty(), "NimsForest runs overlapped: {overlaps:?}");
    saw("messages acknowledged, and none lost", sent.len());
    saw("NimsForest runs", record.lives().len());
    Ok(())
}

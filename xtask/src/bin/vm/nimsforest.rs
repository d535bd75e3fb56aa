//! Repeatedly publishes messages to a VM that runs the fake NimsForest and then reboots it. The node must recover each
//! time and lose no acknowledged message. `FOREST_VM_ROUNDS` sets the number of reboots.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Instant;

use anyhow::{Context, ensure};
use forest_basics::binary::{BinaryDownloadUrlAndDigest, EngineKind, Sha256};
use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::nats;
use forest_tests::nimsforest::{NimsforestEventLog, PAYMENT_SUBJECT, payment_message, payments_in_soil};
use forest_tests::wait::wait_for_value;

use crate::fixture::{VmNetworkAndBinariesFixture, env_number, print_observation};
use crate::machines::GuestVm;

const ROUNDS: u64 = 2;
/// The number of messages published before each reboot.
const MESSAGES: u64 = 100;
const FAKE_NIMSFOREST: &str = "fake-nimsforest";
const SERVER_BINARY: &str = "nats-oldest";
const EVENT_LOG: &str = "/var/lib/nimsforest/home/events.jsonl";
/// The wrapper script that the agent downloads as its engine. It waits for its binaries, which are copied in once the
/// share is mounted.
const ENGINE_SCRIPT: &str = "#!/bin/sh
until [ -e /opt/fake/ready ]; do sleep 0.1; done
export FAKE_NIMSFOREST_NATS_SERVER=/opt/fake/nats-oldest
export FAKE_NIMSFOREST_EVENT_LOG=/var/lib/nimsforest/home/events.jsonl
exec /opt/fake/fake-nimsforest \"$@\"
";

pub(super) fn run(
    fixture: &mut VmNetworkAndBinariesFixture,
    guests: &mut Vec<GuestVm>,
) -> anyhow::Result<()> {
    let rounds = env_number("FOREST_VM_ROUNDS").unwrap_or(ROUNDS);
    guests.push(boot_vm(fixture)?);
    let guest = &mut guests[0];
    guest.wait_until_healthy()?;
    let mut sent = Vec::new();
    let mut times = Vec::new();
    for round in 0..rounds {
        publish(guest, &mut sent)?;
        let started_at = Instant::now();
        guest.reboot()?;
        let health = guest.wait_until_healthy().with_context(|| format!("after reboot {}", round + 1))?;
        ensure!(health["role"] == "active", "NimsForest is not active on this node: {health}");
        times.push(started_at.elapsed().as_secs());
    }
    print_observation("reboots, and seconds until healthy after each", format!("{rounds}: {times:?}"));
    check_no_message_lost(fixture, guest, &sent)
}

fn boot_vm(fixture: &VmNetworkAndBinariesFixture) -> anyhow::Result<GuestVm> {
    let server = fs::read(nats::oldest_supported())?;
    fixture.lab.storage.put(&format!("bin/{SERVER_BINARY}"), &server)?;
    fixture.lab.storage.put("bin/forest", ENGINE_SCRIPT.as_bytes())?;
    fixture.upload_binary(FAKE_NIMSFOREST)?;
    let download_for = |name: &str, bytes: &[u8]| -> anyhow::Result<BinaryDownloadUrlAndDigest> {
        Ok(BinaryDownloadUrlAndDigest {
            url: format!("file:///mnt/forest/bin/{name}").parse()?,
            sha256: Sha256::digest(bytes),
        })
    };
    let mut user_data = fixture.user_data(1);
    user_data.engine.kind = EngineKind::Nimsforest;
    user_data.engine.download = Some(download_for("forest", ENGINE_SCRIPT.as_bytes())?);
    user_data.witness = Some(download_for(SERVER_BINARY, &server)?);
    let mut guest = fixture.boot_guest(1, &user_data)?;
    let copy = format!(
        "test -s /mnt/forest/bin/forest && install -D -m 755 -t /opt/fake \
         /mnt/forest/bin/{SERVER_BINARY} /mnt/forest/bin/{FAKE_NIMSFOREST} && touch /opt/fake/ready"
    );
    guest.wait_until("the share is mounted", |guest| Ok(guest.sh(&copy).ok()))?;
    Ok(guest)
}

/// Connects to the client port of `guest` through a tunnel, which stays open until the first value is dropped.
pub(super) fn connect_client(
    guest: &GuestVm,
) -> anyhow::Result<(impl Drop + use<>, BlockingJetStreamTestClient)> {
    let tunnel = guest.forward_port(4222)?;
    Ok((tunnel, BlockingJetStreamTestClient::connect(&[SocketAddr::from((Ipv4Addr::LOCALHOST, 4222))])))
}

fn publish(guest: &GuestVm, sent: &mut Vec<u64>) -> anyhow::Result<()> {
    let (_tunnel, client) = connect_client(guest)?;
    let first = sent.len() as u64;
    client.run(async |jetstream| {
        for number in first..first + MESSAGES {
            jetstream.publish(PAYMENT_SUBJECT, payment_message(number).into()).await?.await?;
            sent.push(number);
        }
        Ok(())
    })
}

/// Checks that every message has become a task in KV_SOIL.
fn check_no_message_lost(
    fixture: &VmNetworkAndBinariesFixture,
    guest: &GuestVm,
    sent: &[u64],
) -> anyhow::Result<()> {
    let (_tunnel, client) = connect_client(guest)?;
    let path = fixture.dir.join("events.jsonl");
    wait_for_value(
        "none of the acknowledged messages is missing",
        || {
            let finished = payments_in_soil(&client).ok()?;
            Some(sent.iter().filter(|number| !finished.contains(number)).collect::<Vec<_>>())
        },
        |missing| missing.as_ref().is_some_and(Vec::is_empty),
    );
    fs::write(&path, guest.sh(&format!("cat {EVENT_LOG}"))?)?;
    let event_log = NimsforestEventLog::read(&path);
    let overlaps = event_log.overlaps();
    ensure!(overlaps.is_empty(), "NimsForest runs overlapped: {overlaps:?}");
    print_observation("messages acknowledged, and none lost", sent.len());
    print_observation("NimsForest runs", event_log.runs().len());
    Ok(())
}

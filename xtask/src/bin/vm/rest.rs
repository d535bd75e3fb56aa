//! Measures an idle node's traffic to the share, and checks that it still notices changes by other writers and a share
//! outage.

use std::time::{Duration, Instant};

use crate::machines::Guest;
use anyhow::ensure;
use forest_tests::wait::moment;
use serde_json::json;

use crate::stage::{FOREST, Stage, saw};

/// Time for an inactive node to switch to its idle schedule.
const SETTLES: Duration = Duration::from_secs(45);
const MINUTES: u64 = 2;
/// Prints the number of SMB commands and of round trips. The kernel counts each command, but sends up to three in one
/// packet with one response.
const COUNTS: &str = "awk '/^SMBs:/ { n += $2 } END { print n }' /proc/fs/cifs/Stats; \
    ss -Hti dport = :445 | grep -o 'data_segs_out:[0-9]*' | cut -d: -f2";

pub(super) fn play(stage: &mut Stage, guests: &mut Vec<Guest>) -> anyhow::Result<()> {
    guests.push(stage.planted(1, &stage.plan(1))?);
    let guest = &mut guests[0];
    guest.healthy()?;
    guest.booted()?;
    moment(SETTLES);
    let before = counts(guest)?;
    moment(Duration::from_mins(MINUTES));
    let after = counts(guest)?;
    let [commands, trips] = [0, 1].map(|at| (after[at] - before[at]) / MINUTES);
    saw("SMB traffic per minute", format!("{trips} round trips with {commands} commands"));

    let mut registry = stage.registry()?;
    registry["nodes"][FOREST] = json!([]);
    stage.lab.storage.replace("registry.json", registry.to_string().as_bytes())?;
    let begun = Instant::now();
    guest.wait("the node has re-registered", |_| Ok(stage.entries().is_ok_and(|all| all.len() == 1).then_some(())))?;
    saw("deleted registry entry restored after", format!("{:.1?}", begun.elapsed()));

    moment(SETTLES);
    stage.lab.storage.reachable(false)?;
    let begun = Instant::now();
    guest.until_health("the share check warns", |health| {
        health["checks"]["share:mounted"][0]["status"] == "warn"
    })?;
    saw("share outage detected after", format!("{:.1?}", begun.elapsed()));
    stage.lab.storage.reachable(true)?;
    guest.healthy()?;
    ensure!(trips <= 60, "the idle agent makes more than one SMB round trip per second");
    Ok(())
}

fn counts(guest: &Guest) -> anyhow::Result<[u64; 2]> {
    let said = guest.sh(COUNTS)?;
    let counts: Vec<u64> = said.lines().map(str::parse).collect::<Result<_, _>>()?;
    counts.try_into().map_err(|_| anyhow::anyhow!("expected the counters of exactly one SMB connection: {said}"))
}

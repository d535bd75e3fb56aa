//! Measures an idle node's traffic to the share, and checks that it still notices changes by other writers and a share
//! outage.

use std::time::{Duration, Instant};

use crate::machines::GuestVm;
use anyhow::ensure;
use forest_tests::wait::sleep_before_fault;
use serde_json::json;

use crate::fixture::{FOREST, VmNetworkAndBinariesFixture, print_observation};

/// Time for an inactive node to switch to its slower idle polling schedule.
const IDLE_DELAY: Duration = Duration::from_secs(45);
const MEASUREMENT_MINUTES: u64 = 2;
/// Prints the number of SMB commands and of round trips. The kernel counts each command, but sends up to three in one
/// packet with one response.
const SMB_COUNTERS_COMMAND: &str = "awk '/^SMBs:/ { n += $2 } END { print n }' /proc/fs/cifs/Stats; \
    ss -Hti dport = :445 | grep -o 'data_segs_out:[0-9]*' | cut -d: -f2";

pub(super) fn run(
    fixture: &mut VmNetworkAndBinariesFixture,
    guests: &mut Vec<GuestVm>,
) -> anyhow::Result<()> {
    guests.push(fixture.boot_guest(1, &fixture.user_data(1))?);
    let guest = &mut guests[0];
    guest.wait_until_healthy()?;
    guest.wait_until_booted()?;
    sleep_before_fault(IDLE_DELAY);
    let before = read_smb_counters(guest)?;
    sleep_before_fault(Duration::from_mins(MEASUREMENT_MINUTES));
    let after = read_smb_counters(guest)?;
    let [commands, round_trips] = [0, 1].map(|index| (after[index] - before[index]) / MEASUREMENT_MINUTES);
    print_observation(
        "SMB traffic per minute",
        format!("{round_trips} round trips with {commands} commands"),
    );

    let mut registry = fixture.registry()?;
    registry["nodes"][FOREST] = json!([]);
    fixture.lab.storage.replace("registry.json", registry.to_string().as_bytes())?;
    let started_at = Instant::now();
    guest.wait_until("the node has re-registered", |_| {
        Ok(fixture.entries().is_ok_and(|entries| entries.len() == 1).then_some(()))
    })?;
    print_observation("deleted registry entry restored after", format!("{:.1?}", started_at.elapsed()));

    sleep_before_fault(IDLE_DELAY);
    fixture.lab.storage.set_reachable(false)?;
    let started_at = Instant::now();
    guest.wait_for_health("the share check warns", |health| {
        health["checks"]["share:mounted"][0]["status"] == "warn"
    })?;
    print_observation("share outage detected after", format!("{:.1?}", started_at.elapsed()));
    fixture.lab.storage.set_reachable(true)?;
    guest.wait_until_healthy()?;
    // An overloaded host can exceed this, probably because an agent reads its files again when a poll is late.
    ensure!(round_trips <= 60, "the idle agent makes more than one SMB round trip per second");
    Ok(())
}

fn read_smb_counters(guest: &GuestVm) -> anyhow::Result<[u64; 2]> {
    let output = guest.sh(SMB_COUNTERS_COMMAND)?;
    let counts: Vec<u64> = output.lines().map(str::parse).collect::<Result<_, _>>()?;
    counts
        .try_into()
        .map_err(|_| anyhow::anyhow!("expected the counters of exactly one SMB connection: {output}"))
}

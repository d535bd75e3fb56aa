//! The tunnel with Debian's own kernel and the agent's real unit: two NimsForest nodes as in [`super::release`], whose
//! image lacks WireGuard's tools.
//!
//! All links are captured through the plant, a restart of systemd-networkd, a reboot and a revocation.

use std::ops::Range;

use anyhow::ensure;
use forest_tests::capture::PacketCapture;
use forest_tests::nimsforest::PAYMENT_SUBJECT;

use super::release::{boot, pay_and_wait, plant};
use super::report_and_check_success;
use crate::fixture::{FOREST, VmNetworkAndBinariesFixture, print_observation};
use crate::machines::GuestVm;
use crate::nimsforest::connect_client;

/// The texts of a payment, of every message on a route, and of a request to a monitoring port.
const MARKERS: [&str; 4] = [PAYMENT_SUBJECT, "customer_id", "RMSG ", "GET /jsz"];

pub(crate) fn run(
    fixture: &mut VmNetworkAndBinariesFixture,
    guests: &mut Vec<GuestVm>,
) -> anyhow::Result<()> {
    // ssh, the share and the downloads are encrypted, and would only make the file large.
    let filter = "not tcp port 22 and not tcp port 443 and not tcp port 445";
    let capture = PacketCapture::start_on("br0", &fixture.dir.join("links.pcap"), filter);

    let mut project = plant(fixture, guests, 2)?;
    guests.sort_by_key(GuestVm::name);
    let [first, second] = &mut guests[..] else { anyhow::bail!("expected two VMs") };
    print_observation("kernel", first.sh("uname -r; ip -d link show forest0 | grep -o wireguard")?);
    pay(second, 0..5)?;

    let rules = first.sh("ip -6 rule")?;
    let kept = first.sh("pkill -STOP -x forest-agent; systemctl restart systemd-networkd; sleep 5; ip -6 rule; pkill -CONT -x forest-agent")?;
    ensure!(kept == rules, "systemd-networkd has changed the rules to:\n{kept}");

    second.shut_down()?;
    boot(second)?;
    pay(second, 5..10)?;
    ensure!(can_connect(second, first), "the member cannot connect");

    // The provider deletes the server, but a thief would keep a copy of it running.
    let revoked = guests.remove(1);
    let mut revoke =
        project.morpheus(&["auth", "revoke", FOREST, &revoked.name(), "--yes", "--timeout", "30m"])?;
    report_and_check_success(&project.run(fixture, guests, &mut revoke)?, "morpheus auth revoke")?;
    assert_locked_out(&revoked, &guests[0])?;

    let leaked = capture.stop_and_search(&MARKERS.map(String::from));
    ensure!(leaked.is_empty(), "these texts crossed a link: {leaked:?}");
    print_observation("markers in the capture", "none");
    Ok(())
}

fn pay(guest: &mut GuestVm, payments: Range<u64>) -> anyhow::Result<()> {
    let (_forward, client) = connect_client(guest)?;
    pay_and_wait(guest, &client, payments).map(drop)
}

/// Checks that `revoked` reaches no route port, through its tunnel or without it, although neither node has a firewall.
fn assert_locked_out(revoked: &GuestVm, member: &GuestVm) -> anyhow::Result<()> {
    let disarm = "mkdir -p /run/systemd/system/forest-agent.service.d; \
         printf '[Service]\\nRestart=no\\n' >/run/systemd/system/forest-agent.service.d/lab.conf; \
         systemctl daemon-reload; pkill -KILL -x forest-agent; nft flush ruleset";
    member.sh(disarm)?;
    revoked.sh(disarm)?;
    member.sh("ss -Htln sport 6222 | grep 6222")?;
    ensure!(!can_connect(revoked, member), "the revoked node connects through its tunnel");

    revoked.sh("ip -6 rule flush table 6222")?;
    ensure!(!can_connect(revoked, member), "the revoked node connects in plain text");
    print_observation("the revoked node", "cannot connect, even with the firewalls flushed");
    Ok(())
}

fn can_connect(from: &GuestVm, to: &GuestVm) -> bool {
    from.sh(&format!("timeout 10 bash -c 'exec 3<>/dev/tcp/{}/6222'", to.ip())).is_ok()
}

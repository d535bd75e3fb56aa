//! The kernel's notifications wake the agent. These nodes poll so rarely that no periodic pass runs during a test.

use std::fs;

use forest_tests::wait::wait_until;

use super::{FirewallFixture, wait_for_rules};

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn flushed_table_is_restored_without_a_periodic_pass() {
    let fixture = FirewallFixture::new(1);
    let node = fixture.node(1).poll_interval("10m").start();
    // The notifications about this many rules overflow the agent's socket.
    let rules = "add rule inet large rules tcp dport 1 accept\n".repeat(200);
    let add_rules = format!("add table inet large; add chain inet large rules; {rules}");
    for _ in 0..25 {
        fixture.network.run(1, &["nft", &add_rules]).unwrap();
    }

    // The passes of a starting node could restore the table a few times, but not every time.
    for _ in 0..20 {
        wait_for_rules(&node, 9);
        fixture.flush_and_wait_for_table();
    }
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn changed_mounts_and_addresses_start_a_pass() {
    let fixture = FirewallFixture::new(1);
    // A node whose nft fails starts no server, whose events would start passes too.
    let bin = tempfile::tempdir().unwrap();
    std::os::unix::fs::symlink("/bin/false", bin.path().join("nft")).unwrap();
    let path = format!("{}:/usr/sbin:/usr/bin", bin.path().display());
    let node = fixture.node(1).poll_interval("10m").env("PATH", &path).start();
    fixture.wait_until_registered(1);
    let mountpoint = tempfile::tempdir().unwrap();
    // `ip netns exec` has given the agent a mount namespace of its own.
    let mount =
        format!("nsenter -m -t {} mount -t tmpfs none {}", node.agent_pid(), mountpoint.path().display());
    let add_address = |n| format!("ip address add 10.77.0.{n}/24 dev eth0");
    let node_info = node.path("node-info.json");
    wait_until("node-info.json is written", || fs::read(&node_info).ok());

    for change in [add_address(1), mount.clone(), add_address(2), mount] {
        fs::remove_file(&node_info).unwrap();
        fixture.network.run(1, &["sh", "-c", &change]).unwrap();
        wait_until(&format!("a pass restores the file after `{change}`"), || fs::read(&node_info).ok());
    }
}

//! Machines whose SSH address is not the one that their peers use, whose address changes, or whose link drops large packets.

use std::fs;
use std::net::Ipv6Addr;

use forest_tests::client::{BlockingJetStreamTestClient, publish_with_retry};
use forest_tests::cloud::cli_host::run_command;
use forest_tests::process::signal;
use forest_tests::ssh::SimulatedSshMachines;
use forest_tests::terminal::PtySession;
use forest_tests::wait::{wait_for_value, wait_until};
use rustix::process::Signal;

use super::{assert_one_login_each, read_agent_yaml};
use crate::common::ssh::{
    assert_uninstalled, machines_with_share, morpheus_command, read_registry, retry_until_success,
    run_morpheus, run_plant,
};
use crate::common::status_page::OpenedStatusPage;

/// Runs a shell script in the network namespace of `host`, where 1 is the operator's.
fn configure_network(machines: &SimulatedSshMachines, host: usize, script: &str) {
    machines.network.run(host, &["sh", "-ec", script]).unwrap();
}

fn registered_addresses(machines: &SimulatedSshMachines) -> Vec<String> {
    let registry = read_registry(machines);
    let entries = registry["nodes"]["grove"].as_array().into_iter().flatten();
    let mut addresses: Vec<String> = entries.map(|entry| entry["ip"].as_str().unwrap().to_owned()).collect();
    addresses.sort();
    addresses
}

/// Gives machine `n` a new address in place of its first one, as a DHCP server might.
fn change_address(machines: &SimulatedSshMachines, n: usize) -> Ipv6Addr {
    let old = machines.network.address(n + 1);
    let new = machines.network.address(n + 0x50);
    let script = format!("ip addr del {old}/64 dev eth0; ip addr add {new}/64 dev eth0 nodad");
    configure_network(machines, n + 1, &script);
    new
}

#[test]
#[ignore = "slow: make test-slow"]
fn forest_behind_a_jump_host_is_planted_and_monitored_through_ssh() {
    let machines = machines_with_share(3);
    let [first, second] = [2, 3].map(|host| machines.network.address(host));
    configure_network(
        &machines,
        1,
        &format!("ip route add blackhole {first}; ip route add blackhole {second}"),
    );
    machines.prepend_ssh_config("Host m1 m2\n  ProxyJump m3");

    let plant = "plant ssh --machine m1 --machine m2 --name grove --yes";
    let _ = assert_one_login_each(&machines, &[1, 2], || run_plant(&machines, plant));
    let status = retry_until_success(&machines, "status grove --json").json();
    assert_eq!(status["nodes"][1]["ip"], second.to_string(), "{status:#}");
    for line in ["events grove", "stream list grove", "node repair grove"] {
        let _ = assert_one_login_each(&machines, &[1], || run_morpheus(&machines, line));
    }

    let logins = machines.login_count(1);
    let page = OpenedStatusPage::start(&mut morpheus_command(&machines, "open grove --json"));
    let sections = ["2 of 2", "no streams", "No client", "1 backup"];
    machines.network.in_namespace(1, || page.wait_for(&sections));
    assert_eq!(machines.login_count(1), logins + 1);
    page.stop();

    let logins = machines.login_count(1);
    let connect = PtySession::start(&mut morpheus_command(&machines, "connect grove --port 4333"));
    connect.wait_for_text("nats://127.0.0.1:4333");
    let greeting =
        run_command(machines.command("bash").args(["-c", "head -n 1 </dev/tcp/127.0.0.1/4333"])).stdout;
    assert!(greeting.starts_with("INFO {"), "{greeting}");
    assert_eq!(machines.login_count(1), logins + 1);
    signal(connect.id(), Signal::INT);
    assert_eq!(connect.wait_with_output().0.code(), Some(0));

    let keys_path = machines.disk_path(2, "etc/ssh/authorized_keys");
    fs::write(&keys_path, format!("no-port-forwarding {}", fs::read_to_string(&keys_path).unwrap())).unwrap();
    let status = run_morpheus(&machines, "status grove --json").assert_exit_code(4).stdout;
    assert!(status.contains("forward ports"), "{status}");
}

#[test]
#[ignore = "slow: make test-slow"]
fn virtual_machines_on_one_ssh_address_and_with_the_same_nat_address_use_their_second_network() {
    let machines = machines_with_share(3);
    let gateway = machines.network.address(0x99);
    configure_network(
        &machines,
        1,
        "nft 'add table ip6 nat; add chain ip6 nat out { type nat hook output priority -100; }'",
    );
    let mut known_hosts = fs::read_to_string(machines.path(".ssh/known_hosts")).unwrap();
    for n in 1..=3 {
        let nat =
            "ip link add nat type veth peer name hypervisor; ip link set hypervisor up; ip link set nat up
ip addr add 10.0.2.15/24 dev nat; ip route add default via 10.0.2.2";
        configure_network(&machines, n + 1, nat);
        let address = machines.network.address(n + 1);
        let rule =
            format!("nft 'add rule ip6 nat out ip6 daddr {gateway} tcp dport 220{n} dnat to [{address}]:22'");
        configure_network(&machines, 1, &rule);
        let key = fs::read_to_string(machines.disk_path(n, "etc/ssh/host_key.pub")).unwrap();
        known_hosts.push_str(&format!("[{gateway}]:220{n} {key}"));
    }
    fs::write(machines.path(".ssh/known_hosts"), known_hosts).unwrap();

    let plant = format!("plant ssh root@[{gateway}]:2201 root@[{gateway}]:2202 --name grove --yes");
    let _ = run_plant(&machines, &plant).assert_exit_code(0);
    let _ = run_plant(&machines, "grow grove --nodes 1 --machine m3").assert_exit_code(0);
    let expected = [2, 3, 4].map(|host| machines.network.address(host).to_string());
    assert_eq!(registered_addresses(&machines), expected);
    let status = retry_until_success(&machines, "status grove --json").json();
    assert_eq!([0, 1, 2].map(|index| status["nodes"][index]["ip"].as_str().unwrap().to_owned()), expected);

    // An address that morpheus selected follows the machine.
    let moved = change_address(&machines, 3);
    machines.prepend_ssh_config(&format!("Host m3\n  HostName {moved}\n  HostKeyAlias {}", expected[2]));
    let _ = run_morpheus(&machines, "node repair grove").assert_exit_code(0);
    assert!(read_agent_yaml(&machines, 3).contains(&moved.to_string()));
    let _ = retry_until_success(&machines, "status grove");
}

#[test]
#[ignore = "slow: make test-slow"]
fn machine_stays_manageable_after_its_address_changes_and_another_machine_is_never_taken_for_it() {
    let machines = machines_with_share(3);
    // The direct path does not depend on port forwarding.
    let keys_path = machines.disk_path(1, "etc/ssh/authorized_keys");
    fs::write(&keys_path, format!("no-port-forwarding {}", fs::read_to_string(&keys_path).unwrap())).unwrap();
    let _ = run_plant(&machines, "plant ssh root@m1 root@m2 --name grove --yes").assert_exit_code(0);

    let moved = change_address(&machines, 2).to_string();
    wait_until("the node registers its new address", || {
        registered_addresses(&machines).contains(&moved).then_some(())
    });
    let _ = retry_until_success(&machines, "status grove");
    let _ = run_morpheus(&machines, "logs grove grove-node-2").assert_exit_code(0);
    let _ = run_morpheus(&machines, "node repair grove").assert_exit_code(0);
    assert_eq!(retry_until_success(&machines, "status grove --json").json()["nodes"][1]["ip"], moved);

    // The name of the first machine now leads to the third.
    let [first, third] = [2, 4].map(|host| machines.network.address(host));
    let plain_config = fs::read(machines.path(".ssh/config")).unwrap();
    machines.prepend_ssh_config(&format!("Host m1\n  HostName {third}"));
    let refused = run_morpheus(&machines, "logs grove grove-node-1").assert_exit_code(1).stderr;
    assert!(refused.contains("machine-id"), "{refused}");
    let _ = run_morpheus(&machines, &format!("node repair grove --machine root@{first}")).assert_exit_code(0);
    let _ = run_morpheus(&machines, "logs grove grove-node-1").assert_exit_code(0);
    let refused =
        run_plant(&machines, "node repair grove --machine root@m3,node=grove-node-1").assert_exit_code(1);
    assert!(refused.stderr.contains("still running"), "{refused:?}");
    assert_uninstalled(&machines, 3);

    let _ = run_morpheus(&machines, "teardown grove --yes").assert_exit_code(0);
    fs::write(machines.path(".ssh/config"), plain_config).unwrap();
    assert_uninstalled(&machines, 1);
    assert!(!machines.disk_path(2, "etc/morpheus/agent.yaml").exists());
}

#[test]
#[ignore = "slow: make test-slow"]
fn machine_without_ipv6_is_refused_in_the_plan_until_the_first_node_uses_ipv4() {
    let machines = machines_with_share(2);
    for host in 1..=3 {
        configure_network(&machines, host, &format!("ip addr add 192.168.56.{host}/24 dev eth0"));
    }
    configure_network(&machines, 3, "ip -6 addr flush dev eth0 scope global");
    let alias = machines.network.address(3);
    machines.prepend_ssh_config(&format!("Host m2\n  HostName 192.168.56.3\n  HostKeyAlias {alias}"));
    run_plant(&machines, "plant ssh --machine m1 --name grove --yes").assert_exit_code(0);

    let error =
        run_morpheus(&machines, "grow grove --nodes 1 --machine m2 --dry-run --json").json()["error"].take();
    assert_eq!(error["reason"], "address_family_missing", "{error:#}");

    let advice =
        error["next"].as_str().unwrap().split('`').nth(1).unwrap().strip_prefix("morpheus ").unwrap();
    run_morpheus(&machines, &format!("{advice} --yes")).assert_exit_code(0);
    run_morpheus(&machines, "grow grove --nodes 1 --machine m2 --yes").assert_exit_code(0);
    assert_eq!(registered_addresses(&machines), ["192.168.56.2", "192.168.56.3"]);
    retry_until_success(&machines, "doctor grove");
}

#[test]
#[ignore = "slow: make test-slow"]
fn link_that_drops_large_packets_is_one_problem_that_the_printed_mtu_cures() {
    let machines = SimulatedSshMachines::without_config(3);
    // A virtual link would otherwise carry many segments in one oversized packet.
    for host in 1..=4 {
        configure_network(&machines, host, "ip link set eth0 gso_max_segs 1");
    }
    run_plant(&machines, "plant ssh m1 m2 m3 --name grove --yes").assert_exit_code(0);
    let local_server = [([127, 0, 0, 1], 4222).into()];
    let client = machines.network.in_namespace(4, || BlockingJetStreamTestClient::connect(&local_server));
    client.request("STREAM.CREATE.orders", &serde_json::json!({"name": "orders", "num_replicas": 3}));

    machines.network.drop_packets_above(4, 1450).unwrap();
    let large = "x".repeat(100_000);
    client.run(async |js| js.publish("orders", large.clone().into()).await.map(drop).unwrap());

    let findings = wait_for_value(
        "doctor blames only the link of the third node",
        || run_morpheus(&machines, "doctor grove --json").json()["findings"].take(),
        |findings| {
            findings[0]["reason"] == "path_mtu"
                && findings[0]["nodes"] == serde_json::json!(["grove-node-3"])
                && findings[1].is_null()
        },
    );
    let command = findings[0]["next"].as_str().unwrap().split('`').nth(1).unwrap();
    assert_eq!(command, "sudo ip link set dev INTERFACE mtu 1450");
    configure_network(&machines, 4, &command.replace("sudo ", "").replace("INTERFACE", "eth0"));

    retry_until_success(&machines, "doctor grove");
    client.run(async |js| publish_with_retry(&js, "orders", &large).await);
}

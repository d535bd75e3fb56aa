//! A repair keeps a node's data and the operator's settings, also after the operating system was reinstalled.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::MetadataExt as _;

use async_nats::jetstream::stream::Config;
use forest_tests::client::{
    BlockingJetStreamTestClient, create_stream_with_retry, get_stream_with_retry, publish_with_retry,
};
use forest_tests::signed;
use forest_tests::ssh::SimulatedSshMachines;
use forest_tests::wait::wait_until;

use super::read_agent_yaml;
use crate::common::ssh::{
    assert_uninstalled, dir_entry_names, machines_with_share, remove_inventory, retry_until_success,
    run_morpheus, run_plant,
};

const MESSAGES: u64 = 20;
const DATA_DIR: &str = "var-lib/nimsforest/jetstream";

/// Runs `job` with a client of the server on machine `n`.
fn with_client<T: Send>(
    machines: &SimulatedSshMachines,
    n: usize,
    job: impl FnOnce(BlockingJetStreamTestClient) -> T + Send,
) -> T {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 4222));
    machines.network.in_namespace(n + 1, || job(BlockingJetStreamTestClient::connect(&[address])))
}

/// Creates a stream with one replica and fills it. Returns the number of the node that holds it.
fn create_orders(machines: &SimulatedSshMachines) -> usize {
    with_client(machines, 1, |client| {
        client.run(|jetstream| async move {
            let config = Config { name: "ORDERS".to_owned(), num_replicas: 1, ..Config::default() };
            let stream = create_stream_with_retry(&jetstream, config).await;
            for number in 0..MESSAGES {
                publish_with_retry(&jetstream, "ORDERS", &number.to_string()).await;
            }
            let leader = stream.cached_info().cluster.as_ref().unwrap().leader.clone().unwrap();
            leader.rsplit('-').next().unwrap().parse().unwrap()
        })
    })
}

fn count_orders(machines: &SimulatedSshMachines) -> u64 {
    with_client(machines, 1, |client| {
        client.run(|jetstream| async move {
            get_stream_with_retry(&jetstream, "ORDERS").await.cached_info().state.messages
        })
    })
}

#[test]
#[ignore = "slow: make test-slow"]
fn member_without_an_agent_is_repaired_with_its_store_or_removed_by_force() {
    let mut machines = machines_with_share(3);
    run_plant(&machines, "plant ssh root@m1 root@m2 root@m3 --name grove --yes").assert_exit_code(0);

    repair_after_a_reinstall_uses_the_members_own_store_and_never_silently_starts_an_empty_one(&mut machines);
    forced_shrink_removes_a_node_whose_machine_is_up_but_whose_agent_is_stopped(&machines);
}

fn repair_after_a_reinstall_uses_the_members_own_store_and_never_silently_starts_an_empty_one(
    machines: &mut SimulatedSshMachines,
) {
    let n = create_orders(machines);

    machines.reinstall(n);
    // Under another destination, the machine looks new.
    let grow = format!("grow grove --nodes 1 --yes --machine ssh://root@m{n}");
    let refused = run_plant(machines, &grow).assert_exit_code(1).stderr;
    assert!(refused.contains(&format!("member grove-node-{n}")), "{refused}");
    let _ = run_plant(machines, "node repair grove --yes").assert_exit_code(0);
    assert_eq!(count_orders(machines), MESSAGES);
    assert!(!dir_entry_names(&machines.disk_path(n, DATA_DIR)).concat().contains("before"));
    let _ = run_morpheus(machines, &format!("logs grove grove-node-{n}")).assert_exit_code(0);

    // The data volume is not mounted after the next reinstall.
    machines.reinstall(n);
    let unmounted = machines.path("unmounted");
    fs::rename(machines.disk_path(n, DATA_DIR), &unmounted).unwrap();
    let refused = run_plant(machines, "node repair grove --yes").assert_exit_code(1);
    assert!(format!("{refused:?}").contains("ORDERS"), "{refused:?}");
    assert!(!machines.disk_path(n, "etc/morpheus/agent.yaml").exists());
    fs::rename(&unmounted, machines.disk_path(n, DATA_DIR)).unwrap();
    let _ = run_plant(machines, "node repair grove --yes").assert_exit_code(0);
    assert_eq!(count_orders(machines), MESSAGES);

    // A machine that held no stream alone needs no store.
    let other = n % 3 + 1;
    machines.reinstall(other);
    fs::remove_dir_all(machines.disk_path(other, DATA_DIR)).unwrap();
    let _ = run_plant(machines, "node repair grove --yes").assert_exit_code(0);
    let _ = retry_until_success(machines, "status grove");
    assert_eq!(count_orders(machines), MESSAGES);

    // Its only replica may be on the node that the next step removes.
    with_client(machines, 1, |client| {
        client.run(|jetstream| async move { jetstream.delete_stream("ORDERS").await.unwrap() });
    });
}

fn forced_shrink_removes_a_node_whose_machine_is_up_but_whose_agent_is_stopped(
    machines: &SimulatedSshMachines,
) {
    let _ = machines.run(3, "systemctl stop forest-agent").assert_exit_code(0);

    let refused = run_morpheus(machines, "shrink grove grove-node-3 --yes --json").assert_exit_code(1).json();
    assert_eq!(refused["error"]["reason"], "no_agent", "{refused:#}");
    let _ = retry_until_success(machines, "shrink grove grove-node-3 --force --yes --json");
    assert_uninstalled(machines, 3);
}

#[test]
#[ignore = "slow: make test-slow"]
fn repair_of_a_single_node_keeps_its_agent_settings_and_store() {
    let mut machines = machines_with_share(1);
    run_plant(&machines, "plant ssh root@m1 --name grove --yes").assert_exit_code(0);

    upgrade_and_repair_over_ssh_keep_the_installed_agent_if_the_new_binary_is_refused(&machines);
    repair_of_a_single_node_keeps_manual_settings_and_finds_its_store_on_another_volume(&mut machines);
}

fn upgrade_and_repair_over_ssh_keep_the_installed_agent_if_the_new_binary_is_refused(
    machines: &SimulatedSshMachines,
) {
    let binaries = signed::read_binaries(&machines.path("share"), "grove");
    let inodes = || {
        ["usr-local-bin/forest-agent", "etc/morpheus/agent.yaml"]
            .map(|path| machines.disk_path(1, path).metadata().unwrap().ino())
    };
    let installed = inodes();

    let refused = run_morpheus(machines, "upgrade grove --agent-binary /bin/true --json --yes")
        .assert_exit_code(1)
        .json();
    assert_eq!(refused["error"]["reason"], "agent_start", "{refused:#}");
    assert_eq!(signed::read_binaries(&machines.path("share"), "grove"), binaries);
    assert_eq!(signed::unfinished_stage(&machines.path("share"), "grove"), None);

    let _ = machines.run(1, "systemctl stop forest-agent").assert_exit_code(0);
    let version_file = machines.disk_path(1, "var-lib/forest-agent/format.json");
    fs::write(&version_file, r#"{"format_version":3}"#).unwrap();
    let repair = "node repair grove --json --yes";
    let refused = run_plant(machines, repair).assert_exit_code(1).json();
    assert_eq!(refused["error"]["reason"], "state_format", "{refused:#}");
    assert_eq!(inodes(), installed);

    fs::write(&version_file, r#"{"format_version":1}"#).unwrap();
    let _ = run_plant(machines, repair).assert_exit_code(0);
}

fn repair_of_a_single_node_keeps_manual_settings_and_finds_its_store_on_another_volume(
    machines: &mut SimulatedSshMachines,
) {
    create_orders(machines);

    let edited = format!("{}# Set by hand.\nhung_after: 5m\n", read_agent_yaml(machines, 1));
    fs::write(machines.disk_path(1, "etc/morpheus/agent.yaml"), &edited).unwrap();
    let _ = machines.run(1, "systemctl stop forest-agent").assert_exit_code(0);
    let _ = run_plant(machines, "node repair grove --yes").assert_exit_code(0);
    assert_eq!(read_agent_yaml(machines, 1), edited);

    // The new system mounts the data volume at another path, and the inventory is lost too.
    machines.reinstall(1);
    fs::rename(machines.disk_path(1, DATA_DIR), machines.disk_path(1, "mnt/data")).unwrap();
    let refused = run_plant(machines, "node repair grove --yes").assert_exit_code(1).stderr;
    assert!(refused.contains("--machine root@m1,data_dir=/mnt/data"), "{refused}");
    remove_inventory(machines, "grove");
    let _ = run_plant(machines, "node repair grove --yes --machine root@m1,data_dir=/mnt/data")
        .assert_exit_code(0);
    assert_eq!(count_orders(machines), MESSAGES);

    // A new forest with the same names does not take over the store.
    let _ = run_morpheus(machines, "teardown grove --yes").assert_exit_code(0);
    let _ =
        run_plant(machines, "plant ssh root@m1,data_dir=/mnt/data --name grove --yes").assert_exit_code(0);
    assert!(dir_entry_names(&machines.disk_path(1, "mnt/data")).concat().contains("jetstream.before-"));
    let streams = machines.disk_path(1, "mnt/data/jetstream");
    wait_until("the new node has a store", || streams.exists().then_some(()));
    assert!(!streams.join("default/streams/ORDERS").exists());
}

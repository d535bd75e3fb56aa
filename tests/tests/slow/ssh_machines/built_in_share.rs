//! A forest whose share is on one of its nodes, and the loss of that node.

use std::cell::Cell;
use std::fs;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use forest_core::keys::{NodeKey, OperatorKey};
use forest_tests::client::{BackgroundPublisher, BlockingJetStreamTestClient};
use forest_tests::cloud::cli_host::{run_command, stripped_agent_binary, wait_for_output};
use forest_tests::command::RunningCommand;
use forest_tests::executables::write_script;
use forest_tests::node::built_binary;
use forest_tests::ssh::{BUILT_IN_SHARE_DIR, SimulatedSshMachines};
use forest_tests::wait::{WAIT_TIMEOUT, sleep_before_fault, wait_for_value, wait_until};
use forest_tests::{http, nats, signed};
use serde_json::Value;

use crate::common::backup::{add_message, stored_message_count};
use crate::common::built_in_share::{
    assert_moved_to, connect_to_node, read_state_file, second_device_command, stored_location, write_spec,
};
use crate::common::ssh::{
    dir_entry_names, morpheus_command, plant_command, retry_until_success, run_morpheus, run_plant,
};
use crate::common::streams::{assert_none_lost, create_orders_stream};

/// A repair that moves the share while a machine is down. It cannot make the forest healthy.
const MOVE: &str = "node repair grove --yes --json --timeout 20s";
const REPAIR: &str = "node repair grove --yes --json --timeout 5m";

/// The number of the operator's machine.
const OPERATOR: usize = 0;

/// A planted forest with messages in the stream `kept`, and a spare machine.
struct PlantedForest {
    machines: SimulatedSshMachines,
    bootstrap_id: String,
    /// The number of messages that `kept` must have.
    messages: Cell<u64>,
}

impl PlantedForest {
    fn new(nodes: usize) -> Self {
        let machines = SimulatedSshMachines::without_config(nodes + 1);
        let names: Vec<_> = (1..=nodes).map(|n| format!("ops@m{n}")).collect();
        run_plant(&machines, &format!("plant ssh {} --name grove --yes", names.join(" ")))
            .assert_exit_code(0);
        Self::with_first_message(machines, nodes)
    }

    fn with_first_message(machines: SimulatedSshMachines, nodes: usize) -> Self {
        add_message(&connect_to_node(&machines, 1), "kept", nodes, "before");
        Self { bootstrap_id: read_bootstrap_id(&machines, 1).unwrap(), machines, messages: Cell::new(1) }
    }

    /// Asserts that `nodes` have one share and the original meta group, and that changes and messages reach them all.
    /// Returns the name of the user that it adds.
    #[track_caller]
    fn assert_works(&self, nodes: &[usize]) -> String {
        let machines = &self.machines;
        retry_until_success(machines, "status grove");
        let user = format!("shop-{}", self.messages.get());
        run_morpheus(machines, &format!("user add grove {user} --yes")).assert_exit_code(0);
        let observe = || -> Vec<_> {
            nodes.iter().map(|n| (stored_location(machines, *n), meta_leader(machines, *n))).collect()
        };
        let views = wait_for_value("the nodes agree on the share and the meta leader", observe, |views| {
            views.iter().all(|view| *view == views[0] && view.0["is_proposed"] != true && view.1.is_string())
        });
        let generations = || -> Vec<_> {
            nodes.iter().flat_map(|n| dir_entry_names(&machines.disk_path(*n, BUILT_IN_SHARE_DIR))).collect()
        };
        let current = [views[0].0["generation"].to_string()];
        wait_for_value("only the current share is left", generations, |found| *found == current);
        for n in nodes {
            assert_eq!(read_bootstrap_id(machines, *n).as_ref(), Some(&self.bootstrap_id), "node {n}");
            let read_copy =
                || fs::read_to_string(machines.disk_path(*n, "mnt/forest/registry.json")).unwrap_or_default();
            wait_for_value("the node's copy of the registry has all addresses", read_copy, |copy| {
                nodes.iter().all(|other| copy.contains(&machines.network.address(other + 1).to_string()))
            });
            let client = connect_to_node(machines, *n);
            client.publish_numbered("kept.new", 1);
            self.messages.set(self.messages.get() + 1);
            assert_eq!(stored_message_count(&client, "kept"), self.messages.get());
        }
        user
    }
}

fn read_bootstrap_id(machines: &SimulatedSshMachines, n: usize) -> Option<String> {
    read_state_file(machines, n, "cluster.json")["bootstrap_id"].as_str().map(str::to_owned)
}

/// Returns the meta leader that the server of node `n` knows, or null.
fn meta_leader(machines: &SimulatedSshMachines, n: usize) -> Value {
    let jsz = machines.network.in_namespace(n + 1, || http::get((Ipv4Addr::LOCALHOST, 8222).into(), "/jsz"));
    jsz.map_or(Value::Null, |response| response.json()["meta_cluster"]["leader"].take())
}

fn silence(machines: &SimulatedSshMachines, n: usize) {
    machines.network.silence(n + 1).unwrap();
}

fn reconnect(machines: &SimulatedSshMachines, n: usize) {
    machines.network.reconnect(n + 1).unwrap();
    machines.wait_for_sshd(n);
}

/// Makes all connections between machine `n` and the `others` fail.
fn block_traffic(machines: &SimulatedSshMachines, n: usize, others: &[usize]) {
    let addresses: Vec<_> =
        others.iter().map(|other| machines.network.address(other + 1).to_string()).collect();
    let rules = format!(
        "add table inet partition; add chain inet partition out {{ type filter hook output priority 0; }}; \
         add rule inet partition out ip6 daddr {{ {} }} meta l4proto tcp reject with tcp reset",
        addresses.join(", ")
    );
    machines.network.run(n + 1, &["nft", &rules]).unwrap();
}

fn unblock_traffic(machines: &SimulatedSshMachines, n: usize) {
    machines.network.run(n + 1, &["nft", "delete table inet partition"]).unwrap();
}

/// Silences the first host, starts a move, and kills morpheus as soon as a node has stored the proposal.
fn interrupt_a_move(machines: &SimulatedSshMachines) {
    silence(machines, 1);
    let mut repair = RunningCommand::new(&mut morpheus_command(machines, MOVE));
    let started_at = Instant::now();
    // The confirmation can follow within the usual interval between polls.
    while (2..=3).all(|n| stored_location(machines, n)["generation"] == 1) {
        assert!(started_at.elapsed() < WAIT_TIMEOUT, "no move began: {:?}", wait_for_output(repair));
        sleep_before_fault(Duration::from_millis(1));
    }
    repair.kill();
    println!("interrupted at {} and {}", stored_location(machines, 2), stored_location(machines, 3));
}

#[track_caller]
fn assert_readable_without_share(machines: &SimulatedSshMachines, running_node: &str) {
    let status = run_morpheus(machines, "status grove --json").assert_exit_code(4).json();
    assert!(!status["share"]["findings"][0].is_null(), "{status:#}");
    run_morpheus(machines, "doctor grove").assert_exit_code(4);
    assert!(retry_until_success(machines, "stream list grove").stdout.contains("kept"));
    run_morpheus(machines, &format!("ssh grove {running_node} -- true")).assert_exit_code(0);
}

#[test]
#[ignore = "slow: make test-slow"]
fn silent_host_is_replaced_under_traffic_and_its_return_changes_nothing() {
    let forest = PlantedForest::new(3);
    let machines = &forest.machines;
    let client = connect_to_node(machines, 3);
    create_orders_stream(&client);
    let publisher = machines.network.in_namespace(4, || {
        BackgroundPublisher::start(vec![(Ipv4Addr::LOCALHOST, 4222).into()], "orders.new")
    });
    let wait_for_traffic = || {
        let awaited = publisher.acknowledged_count() + 100;
        wait_until("messages are acknowledged", || (publisher.acknowledged_count() >= awaited).then_some(()));
    };
    wait_for_traffic();

    silence(machines, 1);
    wait_for_traffic();
    assert_readable_without_share(machines, "grove-node-2");

    let replaced = run_plant(machines, "node replace grove grove-node-1 --machine ops@m4 --json --yes")
        .assert_exit_code(0)
        .json();
    assert!(
        replaced["changes"].as_array().unwrap().iter().any(|change| change["subject"] == "share"),
        "{replaced:#}"
    );
    assert_moved_to(machines, 2, &[2, 3, 4]);

    reconnect(machines, 1);
    forest.assert_works(&[2, 3, 4]);
    wait_for_traffic();
    assert_moved_to(machines, 2, &[2, 3, 4]);
    wait_until("the former host has deleted its share and stopped its server", || {
        let has_share = machines.disk_path(1, BUILT_IN_SHARE_DIR).join("1").exists();
        (!has_share && machines.run(1, "pgrep nats").stdout.is_empty()).then_some(())
    });
    assert_none_lost(&client, &publisher.stop().acknowledged);
}

#[test]
#[ignore = "slow: make test-slow"]
fn changes_on_a_host_that_is_cut_off_stay_when_another_device_moves_the_share() {
    let forest = PlantedForest::new(3);
    let machines = &forest.machines;
    let root_of =
        |n| read_state_file(machines, n, "signed-document.json")["file"]["document"]["public"]["root"].take();
    let old_root = root_of(1);
    let on_second_device = |line| run_command(&mut second_device_command(machines, line));
    write_spec(machines);
    on_second_device("status grove.yaml --wait").assert_exit_code(0);

    block_traffic(machines, 1, &[2, 3]);
    run_command(morpheus_command(machines, "env grove TOKEN --yes").env("TOKEN", "canary"))
        .assert_exit_code(0);
    run_morpheus(machines, "auth rotate grove --ca --yes").assert_exit_code(0);
    let new_root = root_of(1);
    assert_ne!(new_root, old_root);

    // Any command that needs the share moves it.
    block_traffic(machines, OPERATOR, &[1]);
    on_second_device("user add grove shop --yes").assert_exit_code(0);
    assert_moved_to(machines, 2, &[2, 3]);

    unblock_traffic(machines, OPERATOR);
    unblock_traffic(machines, 1);
    forest.assert_works(&[1, 2, 3]);
    assert_eq!(on_second_device("env grove --json").json()["variables"][0], "TOKEN");
    assert!((1..=3).all(|n| root_of(n) == new_root));
}

#[test]
#[ignore = "slow: make test-slow"]
fn loss_of_the_founder_never_causes_a_second_bootstrap() {
    let mut forest = founder_that_goes_silent_during_the_bootstrap_is_awaited_and_not_replaced();
    reinstalled_host_rejoins_its_peers_without_a_second_bootstrap(&mut forest);
}

fn founder_that_goes_silent_during_the_bootstrap_is_awaited_and_not_replaced() -> PlantedForest {
    let machines = SimulatedSshMachines::without_config(4);
    // Without routes to the founder, the bootstrap cannot finish before the fault.
    let rules = "add table inet routes; add chain inet routes in { type filter hook input priority 0; }; \
                 add rule inet routes in iifname eth0 tcp dport 6222 drop; \
                 add rule inet routes in iifname eth0 tcp sport 6222 drop";
    machines.network.run(2, &["nft", rules]).unwrap();
    let plant = RunningCommand::new(&mut plant_command(
        &machines,
        "plant ssh ops@m1 ops@m2 ops@m3 --name grove --yes",
    ));
    let bootstrap_id = wait_until("the bootstrap has begun", || read_bootstrap_id(&machines, 1));
    wait_until("all nodes have the document", || {
        (2..=3).all(|n| stored_location(&machines, n).is_object()).then_some(())
    });

    silence(&machines, 1);
    drop(plant);

    for line in [MOVE, "node replace grove grove-node-1 --machine ops@m4 --json --yes --timeout 20s"] {
        let refused = run_plant(&machines, line).json();
        assert!(refused["error"].to_string().contains("teardown"), "{line}: {refused:#}");
    }
    for n in 2..=3 {
        assert_eq!(stored_location(&machines, n)["generation"], 1);
        assert_eq!(meta_leader(&machines, n), Value::Null);
    }

    machines.network.run(2, &["nft", "delete table inet routes"]).unwrap();
    reconnect(&machines, 1);
    run_plant(&machines, REPAIR).assert_exit_code(0);
    add_message(&connect_to_node(&machines, 1), "kept", 3, "first");
    let forest = PlantedForest { machines, bootstrap_id, messages: Cell::new(1) };
    forest.assert_works(&[1, 2, 3]);
    forest
}

fn reinstalled_host_rejoins_its_peers_without_a_second_bootstrap(forest: &mut PlantedForest) {
    forest.machines.reinstall(1);
    run_plant(&forest.machines, REPAIR).assert_exit_code(0);
    forest.assert_works(&[1, 2, 3]);
}

#[test]
#[ignore = "slow: make test-slow"]
fn interrupted_and_competing_moves_end_with_one_share() {
    let forest = PlantedForest::new(3);

    // The share moves to node 2, and then back to node 1.
    killed_move_is_finished_by_a_second_device_and_the_former_host_follows(&forest);
    moves_from_two_devices_at_once_end_with_one_share(&forest);
}

fn killed_move_is_finished_by_a_second_device_and_the_former_host_follows(forest: &PlantedForest) {
    let machines = &forest.machines;
    interrupt_a_move(machines);

    write_spec(machines);
    run_command(&mut second_device_command(machines, "status grove.yaml")).assert_exit_code(4);
    println!("{:?}", run_command(&mut second_device_command(machines, MOVE)));
    assert_moved_to(machines, 2, &[2, 3]);

    reconnect(machines, 1);
    run_morpheus(machines, REPAIR).assert_exit_code(0);
    forest.assert_works(&[1, 2, 3]);
}

fn moves_from_two_devices_at_once_end_with_one_share(forest: &PlantedForest) {
    let machines = &forest.machines;
    silence(machines, 2);

    let commands = [morpheus_command(machines, MOVE), second_device_command(machines, MOVE)];
    for running in commands.map(|mut command| RunningCommand::new(&mut command)) {
        println!("{:?}", wait_for_output(running));
    }
    // Each device may have reached one node first, so that neither had a majority.
    let locations = [1, 3].map(|n| stored_location(machines, n));
    if locations.iter().any(|location| location["is_proposed"] == true) {
        println!("{:?}", run_morpheus(machines, MOVE));
    }
    assert_moved_to(machines, 1, &[1, 3]);

    reconnect(machines, 2);
    run_command(&mut second_device_command(machines, REPAIR)).assert_exit_code(0);
    forest.assert_works(&[1, 2, 3]);
}

#[test]
#[ignore = "slow: make test-slow"]
fn share_moves_again_when_its_new_host_goes_silent_during_the_move() {
    let forest = PlantedForest::new(3);
    let machines = &forest.machines;
    interrupt_a_move(machines);

    silence(machines, 2);
    let refused = run_morpheus(machines, MOVE).json();
    assert!(
        matches!(refused["error"]["reason"].as_str(), Some("majority_unreachable" | "quorum_lost")),
        "{refused:#}"
    );

    reconnect(machines, 1);
    wait_until("two nodes have a meta leader", || {
        let leader = meta_leader(machines, 1);
        (leader.is_string() && leader != "grove-node-2" && leader == meta_leader(machines, 3)).then_some(())
    });
    println!("{:?}", run_morpheus(machines, MOVE));
    assert_moved_to(machines, 1, &[1, 3]);

    reconnect(machines, 2);
    run_morpheus(machines, REPAIR).assert_exit_code(0);
    forest.assert_works(&[1, 2, 3]);
}

#[test]
#[ignore = "slow: make test-slow"]
fn share_serves_only_members_and_devices_follow_it_through_a_recovery_and_a_revocation() {
    let forest = PlantedForest::new(3);

    share_refuses_a_caller_with_the_name_and_address_of_a_member_but_another_key(&forest);
    operator_key_is_recovered_without_the_host_and_another_device_finds_the_new_instance(&forest);
    outdated_device_does_not_believe_a_revoked_host(&forest);
}

fn share_refuses_a_caller_with_the_name_and_address_of_a_member_but_another_key(forest: &PlantedForest) {
    let machines = &forest.machines;
    fs::write(machines.path("request"), "{\"file\":[1,{\"list\":\"\"}]}\n").unwrap();
    let list_with = |key: &NodeKey| {
        let issued =
            key.issue_agent_certificate(&"grove-node-2".parse().unwrap(), jiff::Timestamp::now()).unwrap();
        fs::write(machines.path("caller.pem"), format!("{}{}", issued.certificate, issued.key.expose()))
            .unwrap();
        let script = format!(
            "exec openssl s_client -quiet -tls1_3 -alpn forest-share/1 -cert caller.pem -connect '[{}]:8223' <request",
            machines.network.address(2)
        );
        let caller = RunningCommand::new(
            machines.network.shell_as(3, "root", &script).current_dir(machines.home.path()),
        );
        let response = || String::from_utf8_lossy(&caller.stdout_so_far()).into_owned();
        wait_for_value("the host responds", response, |text| text.contains('\n'))
    };

    let refusal = list_with(&NodeKey::generate().unwrap());
    let listing = list_with(&signed::read_node_key(&machines.disk_path(2, "var-lib/forest-agent")));

    assert!(refusal.contains("not a member") && !refusal.contains("registry.json"), "{refusal}");
    assert!(listing.contains("registry.json"), "{listing}");
}

fn operator_key_is_recovered_without_the_host_and_another_device_finds_the_new_instance(
    forest: &PlantedForest,
) {
    let machines = &forest.machines;
    write_spec(machines);
    run_command(&mut second_device_command(machines, "status grove.yaml")).assert_exit_code(0);
    silence(machines, 1);

    let recovery = run_morpheus(machines, "auth operator recover grove --yes --json").json();
    assert_eq!(recovery["error"]["reason"], "agent_unreachable", "{recovery:#}");
    run_plant(machines, "node replace grove grove-node-1 --machine ops@m4 --yes").assert_exit_code(0);

    let listed =
        run_command(&mut second_device_command(machines, "auth operator list grove.yaml --json")).json();
    assert_eq!(listed, run_morpheus(machines, "auth operator list grove --json").assert_exit_code(0).json());
    forest.assert_works(&[2, 3, 4]);
}

fn outdated_device_does_not_believe_a_revoked_host(forest: &PlantedForest) {
    let machines = &forest.machines;
    let generation = stored_location(machines, 2)["generation"].take();
    assert_moved_to(machines, 2, &[2, 3, 4]);
    run_command(&mut second_device_command(machines, "status grove --wait")).assert_exit_code(0);
    // A compromised host ignores the move. This one never hears of it, while ssh still reaches it.
    let rules = "add table inet isolation; add chain inet isolation in { type filter hook input priority 0; }; \
                 add rule inet isolation in iifname eth0 tcp dport != 22 drop";
    machines.network.run(3, &["nft", rules]).unwrap();

    run_morpheus(machines, "auth revoke grove m2 --yes").assert_exit_code(0);
    let user = forest.assert_works(&[3, 4]);

    assert_eq!(stored_location(machines, 2)["generation"], generation);

    let stored = || read_state_file(machines, 2, "signed-document.json");
    let before = stored();
    block_traffic(machines, OPERATOR, &[3, 4]);
    let mut set_secret = second_device_command(machines, "env grove TOKEN --json --yes");
    let refused = run_command(set_secret.env("TOKEN", "canary")).json();
    assert_eq!(refused["error"]["reason"], "majority_unreachable", "{refused:#}");
    assert_eq!(stored(), before);
    let outdated = run_command(&mut second_device_command(machines, "user list grove")).assert_exit_code(0);
    assert!(outdated.stderr.contains("may be outdated"), "{outdated:?}");
    unblock_traffic(machines, OPERATOR);

    let users = run_command(&mut second_device_command(machines, "user list grove")).assert_exit_code(0);
    assert!(users.stdout.contains(&user), "{users:?}");
}

#[test]
#[ignore = "slow: make test-slow"]
fn repair_finishes_a_plant_in_which_only_the_first_machine_failed() {
    let machines = SimulatedSshMachines::without_config(3);
    let ssh = machines.path("bin/ssh");
    let intact = fs::read_to_string(&ssh).unwrap();
    // The connection fails once the survey is over and the installation has begun.
    let config = machines.disk_path(1, "etc/morpheus/agent.yaml");
    let failure = format!("\ncase \"$*\" in *ops@m1*) [ ! -e {} ] || exit 255 ;; esac\n", config.display());
    write_script(&ssh, &intact.replacen('\n', &failure, 1));
    run_plant(&machines, "plant ssh ops@m1 ops@m2 ops@m3 --name grove --yes").assert_exit_code(1);

    write_script(&ssh, &intact);
    run_plant(&machines, "node repair grove --yes --timeout 2m").assert_exit_code(0);

    PlantedForest::with_first_message(machines, 3).assert_works(&[1, 2, 3]);
}

#[test]
#[ignore = "slow: make test-slow"]
fn reinstalled_host_that_is_the_only_node_keeps_its_streams() {
    let mut forest = PlantedForest::new(1);
    forest.machines.reinstall(1);
    run_plant(&forest.machines, REPAIR).assert_exit_code(0);
    forest.assert_works(&[1]);
}

#[test]
#[ignore = "slow: make test-slow"]
fn operator_of_a_lost_forest_trusts_the_one_that_a_colleague_has_planted_on_other_machines() {
    let machines = &SimulatedSshMachines::without_config(2);
    run_plant(machines, "plant ssh ops@m1 --name grove --yes").assert_exit_code(0);
    run_morpheus(machines, "user add grove admin --unrestricted --yes").assert_exit_code(0);
    block_traffic(machines, OPERATOR, &[1]);

    let colleague = OperatorKey::generate().unwrap();
    let as_colleague = |line: &str| {
        let mut command = second_device_command(machines, line);
        run_command(command.env("MORPHEUS_OPERATOR_KEY", colleague.seed().expose())).assert_exit_code(0)
    };
    let spec =
        format!("name: grove\nmachines: [ops@m2]\nengine: {{ binary: {} }}\n", nats::server().display());
    fs::write(machines.path("grove.yaml"), spec).unwrap();
    as_colleague(&format!("apply -f grove.yaml --yes --agent-binary {}", stripped_agent_binary().display()));
    as_colleague("user add grove admin --unrestricted --yes");
    let own_key = signed::OPERATOR_KEY.public_key();
    let added = as_colleague(&format!("auth operator add grove {own_key} --yes"));
    assert!(added.stdout.contains("auth operator trust FILE KEY"), "{added:?}");

    // Neither another key nor a dry run replaces the known forest.
    let trust = format!("auth operator trust grove.yaml {}", colleague.public_key());
    run_morpheus(machines, &format!("auth operator trust grove.yaml {own_key}")).assert_exit_code(1);
    run_morpheus(machines, &format!("{trust} --dry-run")).assert_exit_code(0);
    let trust_by_name = trust.replace(".yaml", "");
    for line in ["status grove.yaml", "apply -f grove.yaml", "status grove", MOVE, trust_by_name.as_str()] {
        let failed = run_morpheus(machines, &line.replace(" --json", ""));
        assert!(failed.stderr.contains("auth operator trust FILE KEY"), "{line}: {failed:?}");
        assert!(!failed.stderr.contains("machine-id"), "{line}: {failed:?}");
    }

    run_morpheus(machines, &trust).assert_exit_code(0);

    let context = fs::read_to_string(machines.path(".config/nats/context/grove.admin.json")).unwrap();
    assert!(context.contains(&machines.network.address(3).to_string()), "{context}");
    retry_until_success(machines, "status grove");
    run_morpheus(machines, "user add grove shop --yes").assert_exit_code(0);
    let shown = as_colleague("user show grove shop");
    assert!(shown.stdout.contains("its key is not on this machine"), "{shown:?}");
}

#[test]
#[ignore = "slow: make test-slow"]
fn host_name_with_a_dead_ipv6_address_yields_the_address_that_ssh_reached() {
    let machines = SimulatedSshMachines::without_config(1);
    let network = &machines.network;
    network.run(1, &["ip", "addr", "add", "10.7.0.1/24", "dev", "eth0"]).unwrap();
    let ipv4_only =
        "ip -6 addr flush dev eth0; ip addr add 10.7.0.2/24 dev eth0; ip route add default dev eth0";
    network.run(2, &["sh", "-ec", ipv4_only]).unwrap();
    let dead = network.address(0x99).to_string();
    fs::write(machines.path("hosts"), format!("{dead} dual.test\n10.7.0.2 dual.test\n")).unwrap();
    machines.prepend_ssh_config(&format!("Host dual.test\n  HostKeyAlias {}", network.address(2)));
    let run = |line: &str| {
        let script = format!("mount --bind hosts /etc/hosts; exec {line}");
        run_command(machines.command("unshare").args(["--mount", "sh", "-ec", &script])).assert_exit_code(0)
    };
    assert!(run("getent ahosts dual.test").stdout.starts_with(&dead), "the dead address should be preferred");
    let morpheus =
        |line: &str| run(&format!("{} {line} --json --yes", built_binary("morpheus").display())).json();
    let spec =
        format!("name: grove\nmachines: [dual.test]\nengine: {{ binary: {} }}\n", nats::server().display());
    fs::write(machines.path("grove.yaml"), spec).unwrap();

    morpheus(&format!("apply -f grove.yaml --agent-binary {}", stripped_agent_binary().display()));

    assert_eq!(morpheus("status grove")["nodes"][0]["ip"], "10.7.0.2");
    let login = morpheus("user add grove shop --unrestricted")["details"].take();
    let servers = login["servers"].as_str().unwrap();
    assert!(servers.contains("10.7.0.2") && !servers.contains(&dead), "{servers}");
    network.in_namespace(1, || {
        let client = BlockingJetStreamTestClient::connect_as(&serde_json::from_value(login).unwrap());
        add_message(&client, "orders", 1, "order");
    });
}

//! A name in one of the project's DNS zones follows the nodes of a cloud forest, while they change their server type.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::time::{Duration, Instant};

use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::cloud::cli_host::{run_command, stripped_agent_binary, wait_for_output};
use forest_tests::cloud::{CLI_HOST, CloudServerSimulationMode, SimulatedCloud};
use forest_tests::command::RunningCommand;
use forest_tests::nats;
use forest_tests::wait::{sleep_poll_intervals, wait_for_value, wait_until};
use serde_json::json;

use crate::common::cli_host::planned_subjects;
use crate::common::cloud::cloud_with_backing;

const NAME: &str = "nats.example.test";
/// The TTL of morpheus's records, less the time that a connection may take on a busy machine.
const CACHE_TTL: Duration = Duration::from_secs(55);
const FOREIGN_ADDRESS: &str = "198.51.100.7";

/// Looks the name up with the system's resolver. The simulated network has only IPv6.
fn resolve(cloud: &SimulatedCloud) -> BTreeSet<String> {
    let answers = cloud.network().run(CLI_HOST, &["getent", "ahostsv6", NAME]).unwrap();
    answers.lines().filter_map(|line| line.split(' ').next()).map(str::to_owned).collect()
}

#[test]
#[ignore = "slow: make test-slow"]
fn client_with_only_the_name_keeps_publishing_while_a_killed_and_resumed_apply_replaces_all_nodes() {
    let (cloud, cli) = cloud_with_backing(CloudServerSimulationMode::Machine);
    cli.replace_in_config("machine:\n", "machine:\n  ipv4: { enabled: true }\n");
    let zone = cloud.api.project().add_zone("example.test");
    cloud.api.project().add_record_set(zone, "nats", "A", FOREIGN_ADDRESS);
    let apply = |server_type: &str, rest: &str| {
        let engine = nats::server().display().to_string();
        let spec = format!(
            "name: grove\nnodes: 2\nhetzner: {{ server_type: {server_type} }}\nengine: {{ binary: {engine} }}\n{rest}"
        );
        fs::write(cli.path("spec.yaml"), spec).unwrap();
        let mut command =
            cli.command(&["apply", "-f", "spec.yaml", "--yes", "--prune", "--json", "--agent-binary"]);
        command.arg(stripped_agent_binary());
        command
    };
    let show = |user| cli.run(&["user", "show", "grove", user, "--json"]).assert_exit_code(0).json();

    let by_address = "users: { early: { publish: [orders] } }";
    // The configured fallback type is in stock, but the spec does not allow it.
    assert_eq!(run_command(&mut apply("cx23", by_address)).json()["error"]["reason"], "hetzner_unavailable");
    cloud.api.project().capacity.clear();
    run_command(&mut apply("cx23", by_address)).assert_exit_code(0);
    cloud.grant_ssh_access(&cli);
    let urls = show("early")["servers"].to_string();
    assert_eq!(["tls://[2001:", "tls://203."].map(|family| urls.matches(family).count()), [2, 2], "{urls}");
    assert_eq!(run_command(&mut apply("cpx22", by_address)).json()["error"]["reason"], "last_client_address");

    let by_name = &format!(
        "clients: {{ hostnames: [{NAME}] }}\nusers: {{ shop: {{ publish: [orders] }} }}\nstreams: {{ orders: {{}} }}"
    );
    run_command(&mut apply("cx23", by_name)).assert_exit_code(0);
    let mut login = show("shop");
    assert_eq!(login["servers"], format!("tls://{NAME}:4224"));
    let first_addresses = resolve(&cloud);
    let earlier_orders = cloud.api.project().count_requests("POST", "/servers");
    run_command(&mut apply("cpx222", by_name)).assert_exit_code(78);

    let mut interrupted = RunningCommand::new(&mut apply("cpx22", by_name));
    wait_until("the first successor has registered", || {
        cloud.registry()["nodes"]["grove"]
            .as_array()?
            .iter()
            .any(|entry| entry["id"] == "grove-node-3")
            .then_some(())
    });
    assert!(!interrupted.kill().success());
    cloud.grant_ssh_access(&cli);

    // A resolver may hand out any address for one TTL after it has last seen it, so each of those must take a message.
    let mut cached = BTreeMap::new();
    let mut published = 0;
    let mut hosts = cloud.server_hosts();
    let mut replacement = RunningCommand::new(&mut apply("cpx22", by_name));
    while replacement.try_wait().is_none() {
        assert!(cloud.api.project().names("servers").len() <= 3, "two nodes are being replaced at once");
        if hosts != cloud.server_hosts() {
            hosts = cloud.server_hosts();
            cloud.grant_ssh_access(&cli);
        }
        cached.extend(resolve(&cloud).into_iter().map(|address| (address, Instant::now())));
        for (address, _) in cached.iter().filter(|(_, seen_at)| seen_at.elapsed() < CACHE_TTL) {
            login["servers"] = json!(format!("tls://[{address}]:4224"));
            let login = serde_json::from_value(login.clone()).unwrap();
            cloud.network().in_namespace(CLI_HOST, || {
                BlockingJetStreamTestClient::connect_as(&login).publish_numbered("orders", 1);
            });
            published += 1;
        }
        sleep_poll_intervals(50);
    }
    let output = wait_for_output(replacement).assert_exit_code(0).json();

    assert_eq!(planned_subjects(&output, "replace"), ["grove-node-1", "grove-node-2"]);
    let servers = cloud.api.project().resources("servers");
    assert_eq!(servers.iter().map(|server| &server["server_type"]["name"]).collect::<Vec<_>>(), ["cpx22"; 2]);
    assert_eq!(cloud.api.project().count_requests("POST", "/servers"), earlier_orders + 2);

    let addresses = resolve(&cloud);
    assert!(addresses.len() == 2 && addresses.is_disjoint(&first_addresses), "{addresses:?}");
    assert_eq!(cached.len(), 4);
    assert_eq!(cloud.api.project().resolve(NAME, "A").len(), 3);
    let streams = cli.run(&["stream", "list", "grove", "--json"]).json();
    assert!(streams["streams"][0]["contents"]["messages"].as_u64() >= Some(published), "{streams:#}");
    wait_for_value("doctor passes", || cli.run(&["doctor", "grove"]), |doctor| doctor.code == Some(0));
    assert_eq!(run_command(&mut apply("cpx22", by_name)).assert_exit_code(0).json()["result"], "unchanged");

    cli.run(&["teardown", "grove", "--yes"]).assert_exit_code(0);
    assert_eq!(["A", "AAAA"].map(|kind| cloud.api.project().resolve(NAME, kind)).concat(), [FOREIGN_ADDRESS]);
}

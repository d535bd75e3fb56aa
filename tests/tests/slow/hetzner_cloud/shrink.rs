//! Shrinking a cloud forest: morpheus runs `leave` on each node over SSH, which enters the node's namespaces, and then
//! deletes its server. The cloud firewall follows.

use forest_tests::cloud::cli_host::run_command;
use forest_tests::cloud::{CloudServerSimulationMode, OperatorMachineFixture, SimulatedCloud};
use forest_tests::error::error_text;
use forest_tests::fake_hetzner::{ApiFaultInjectionRule, InjectedApiFault, StorageBoxSubaccountLogin};
use forest_tests::wait::wait_for_value;
use forest_tests::{nats, signed};
use serde_json::{Value, json};

use crate::common::cloud::{assert_no_leftovers, cloud_with_backing, healthy_cloud, reported_node_ids};
use crate::common::schema::assert_matches_schema;

const CLIENT_NETWORK: &str = "192.0.2.0/24";

/// Plants three real nodes and waits until they form one cluster.
fn plant_three_nodes() -> (SimulatedCloud, OperatorMachineFixture) {
    let (cloud, cli) = cloud_with_backing(CloudServerSimulationMode::Machine);
    run_command(&mut cli.plant_command(&nats::server(), &["medium", "--name", "grove"])).assert_exit_code(0);
    cloud.grant_ssh_access(&cli);
    // The witness leaves once there are enough nodes.
    wait_for_value(
        "the meta group has three members",
        || cli.run(&["status", "grove", "--json"]).json(),
        |status| {
            let nodes = status["nodes"].as_array().unwrap();
            nodes.iter().all(|node| node["health"]["checks"]["nats:jetstream"][0]["observedValue"] == 3)
        },
    );
    (cloud, cli)
}

/// Asserts that the forest is healthy and consists of exactly `nodes`, with no orphans. Returns the status.
#[track_caller]
fn assert_members(cloud: &SimulatedCloud, cli: &OperatorMachineFixture, nodes: &[&str]) -> Value {
    let status = wait_for_value(
        "all nodes are healthy",
        || cli.run(&["status", "grove", "--json"]).json(),
        |status| status["status"] == "pass",
    );
    assert_eq!(reported_node_ids(&status), nodes);
    assert_eq!(status["orphans"], json!([]));
    let servers: Vec<String> = cloud.api.project().names("servers").into_iter().collect();
    assert_eq!(servers, nodes);
    assert_eq!(cloud.registry()["forests"]["grove"]["members"], json!(nodes));
    let entries = cloud.registry()["nodes"]["grove"].as_array().unwrap().len();
    assert_eq!(entries, nodes.len());
    status
}

/// Returns the HTTP status that the share gives to a request with a node's credentials.
fn registry_http_status(
    cloud: &SimulatedCloud,
    cli: &OperatorMachineFixture,
    account: &StorageBoxSubaccountLogin,
) -> String {
    let url = format!("https://{}/registry.json", cloud.storage.subaccount_host());
    cli.http_status(&url, &format!("{}:{}", account.username, account.password))
}

/// Asserts that the cloud firewall opens `port` to exactly the forest's servers and the `other_networks`.
#[track_caller]
fn assert_open_to_servers(cloud: &SimulatedCloud, port: &str, other_networks: &[&str]) {
    let servers = cloud.api.project().resources("servers");
    let networks = servers.iter().map(|server| server["public_net"]["ipv6"]["ip"].as_str().unwrap());
    let mut expected: Vec<&str> = networks.collect();
    expected.extend_from_slice(other_networks);
    expected.sort_unstable();
    assert_eq!(firewall_sources(cloud, port), expected, "{port}");
}

/// Returns the sorted networks to which the cloud firewall opens `port`.
fn firewall_sources(cloud: &SimulatedCloud, port: &str) -> Vec<String> {
    let firewall = cloud.api.project().resources("firewalls").remove(0);
    let rule = firewall["rules"].as_array().unwrap().iter().find(|rule| rule["port"] == port).unwrap();
    let mut sources: Vec<String> = serde_json::from_value(rule["source_ips"].clone()).unwrap();
    sources.sort_unstable();
    sources
}

#[test]
#[ignore = "slow: make test-slow"]
fn removed_nodes_lose_their_servers_and_storage_box_accounts_unless_they_are_protected() {
    let (cloud, cli) = plant_three_nodes();
    assert_open_to_servers(&cloud, "6222", &[]);
    assert_open_to_servers(&cloud, "8222", &[]);
    assert_eq!(firewall_sources(&cloud, "4224"), ["0.0.0.0/0", "::/0"]);
    cli.run(&["user", "from", "grove", CLIENT_NETWORK]).assert_exit_code(0);

    delete_protection_refuses_a_teardown_a_shrink_and_a_replacement_before_the_first_change(&cloud, &cli);
    shrink_removes_the_node_deletes_its_cloud_server_and_revokes_its_storage_box_account(&cloud, &cli);
    shrink_command_removes_a_dead_cloud_node_only_with_force(&cloud, &cli);
    cli.run(&["teardown", "grove", "--yes"]).assert_exit_code(0);
    assert_no_leftovers(&cloud);
}

fn shrink_removes_the_node_deletes_its_cloud_server_and_revokes_its_storage_box_account(
    cloud: &SimulatedCloud,
    cli: &OperatorMachineFixture,
) {
    let account = cloud.subaccount("grove-node-1");
    assert_eq!(registry_http_status(cloud, cli, &account), "200");
    let unknown = cli.run(&["shrink", "grove", "grove-node-4", "--yes"]).assert_exit_code(3);
    assert!(unknown.stderr.contains("grove-node-1"), "{unknown:?}");
    cli.run(&["shrink", "grove", "grove-node-2"]).assert_exit_code(2);
    let all = ["shrink", "grove", "grove-node-1", "grove-node-2", "grove-node-3", "--yes", "--json"];
    assert_eq!(cli.run(&all).assert_exit_code(1).json()["error"]["reason"], "leave_last_node");
    // Remove the founder. The first attempt to delete its server fails.
    cloud.api.inject(ApiFaultInjectionRule::on(
        "DELETE",
        "/servers",
        InjectedApiFault::Reject(403, "forbidden"),
    ));
    let shrink = ["shrink", "grove", "grove-node-1", "--yes", "--json"];
    let failed = cli.run(&shrink).assert_exit_code(1).json();
    assert_matches_schema("change", &failed);
    assert_eq!(failed["error"]["reason"], "hetzner_forbidden");
    assert!(error_text(&failed["error"]).contains("morpheus node repair grove"), "{failed:#}");
    assert_eq!(cloud.api.project().resources("servers").len(), 3);
    let status = cli.run(&["status", "grove", "--json"]).assert_exit_code(4);
    assert!(status.stdout.contains("removing grove-node-1"), "{status:?}");
    let result = cli.run(&shrink).assert_exit_code(0).json();
    assert_matches_schema("change", &result);
    assert_eq!(
        (reported_node_ids(&result), &result["nodes"][0]["status"]),
        (vec!["grove-node-1"], &json!("removed"))
    );
    assert_members(cloud, cli, &["grove-node-2", "grove-node-3"]);
    assert_open_to_servers(cloud, "6222", &[]);
    assert_open_to_servers(cloud, "4224", &[CLIENT_NETWORK]);
    assert_eq!(
        registry_http_status(cloud, cli, &account),
        "401",
        "the removed node's account should be revoked"
    );
    cli.run(&["grow", "grove", "--nodes", "1"]).assert_exit_code(0);
    cloud.grant_ssh_access(cli);
    assert_members(cloud, cli, &["grove-node-2", "grove-node-3", "grove-node-4"]);
}

fn shrink_command_removes_a_dead_cloud_node_only_with_force(
    cloud: &SimulatedCloud,
    cli: &OperatorMachineFixture,
) {
    cloud.crash_machine("grove-node-3");
    let shrink = |extra_args: &[&str]| {
        cli.run(&[&["shrink", "grove", "grove-node-3", "--yes", "--json"], extra_args].concat())
    };
    let refused = wait_for_value(
        "the peers confirm that the node is down",
        || shrink(&[]).assert_exit_code(1).json(),
        |refused| error_text(&refused["error"]).contains("--force"),
    );
    assert_matches_schema("change", &refused);
    assert_eq!(refused["error"]["reason"], "ssh_failed");
    assert_eq!(cloud.api.project().resources("servers").len(), 3);
    // Growing succeeds although the new node cannot reach the dead one.
    cli.run(&["grow", "grove", "--nodes", "1"]).assert_exit_code(0);
    cloud.grant_ssh_access(cli);
    shrink(&["--force"]).assert_exit_code(0);
    assert_members(cloud, cli, &["grove-node-2", "grove-node-4", "grove-node-5"]);
}

fn delete_protection_refuses_a_teardown_a_shrink_and_a_replacement_before_the_first_change(
    cloud: &SimulatedCloud,
    cli: &OperatorMachineFixture,
) {
    let protect_last_server = |is_protected: bool| {
        let mut project = cloud.api.project();
        let server = project.table("servers").values_mut().find(|server| server["name"] == "grove-node-3");
        server.unwrap()["protection"] = json!({"delete": is_protected, "rebuild": is_protected});
    };
    let state = || {
        let writes = cloud.api.project().request_log.iter().filter(|request| request.method != "GET").count();
        (writes, signed::read_document(&cloud.share_dir(), "grove"), cloud.registry()["forests"].take())
    };
    protect_last_server(true);
    let before = state();

    for command in [
        &["teardown", "grove"][..],
        &["shrink", "grove", "grove-node-2", "grove-node-3"],
        &["node", "replace", "grove", "grove-node-3"],
    ] {
        for flag in ["--dry-run", "--yes"] {
            let refused = cli.run(&[command, &[flag, "--json"]].concat()).assert_exit_code(1).json();
            assert_eq!(refused["error"]["reason"], "hetzner_protected", "{refused:#}");
            assert!(refused["error"]["message"].as_str().unwrap().contains("grove-node-3"), "{refused:#}");
        }
    }

    assert_eq!(state(), before);
    assert_members(cloud, cli, &["grove-node-1", "grove-node-2", "grove-node-3"]);
    protect_last_server(false);
}

#[test]
#[ignore = "slow: make test-slow"]
fn forced_shrink_deletes_the_server_of_a_node_that_never_registered() {
    let (cloud, cli) = healthy_cloud();
    run_command(&mut cli.plant_command(&nats::server(), &["--nodes", "2", "--name", "grove"]))
        .assert_exit_code(0);
    cloud.grant_ssh_access(&cli);
    let shrink = |extra_args: &[&str]| {
        cli.run(&[&["shrink", "grove", "grove-node-2", "--yes", "--json"], extra_args].concat())
    };
    let refused = shrink(&[]).assert_exit_code(1).json();
    assert!(refused["error"]["message"].as_str().unwrap().contains("never registered"), "{refused:#}");
    shrink(&["--force"]).assert_exit_code(0);
    assert_eq!(cloud.api.project().names("servers"), ["grove-node-1".to_owned()].into());
    assert_eq!(cloud.registry()["forests"]["grove"]["members"], json!(["grove-node-1"]));
}

//! Repair of drift between the forest record, servers and registry entries, and automatic growth under load.

use forest_tests::cloud::cli_host::{run_command, wait_for_output};
use forest_tests::cloud::{
    CloudServerSimulationMode, FakeAgentResponses, OperatorMachineFixture, SimulatedCloud,
};
use forest_tests::command::RunningCommand;
use forest_tests::fake_hetzner::{ApiFaultInjectionRule, InjectedApiFault};
use forest_tests::process::signal;
use forest_tests::wait::wait_for_value;
use forest_tests::{nats, signed};
use rustix::process::Signal;
use serde_json::json;

use crate::common::cloud::{assert_exact_resources, healthy_cloud, reported_node_ids};
use crate::common::schema::assert_matches_schema;

#[test]
#[ignore = "slow: make test-slow"]
fn repair_and_grow_cope_with_servers_that_were_changed_outside_morpheus() {
    let (cloud, cli) = healthy_cloud();
    run_command(&mut cli.plant_command(&nats::server(), &["medium", "--name", "grove"])).assert_exit_code(0);
    cloud.register_members("grove");
    repair_recreates_missing_cloud_servers_and_removes_orphaned_servers_and_forged_entries(&cloud, &cli);
    failed_repair_creates_no_additional_nodes_and_can_be_rerun(&cloud, &cli);
    adding_a_node_leaves_the_registry_unchanged_if_its_cloud_server_name_is_taken(&cloud, &cli);
    refused_order_leaves_a_healthy_forest_and_no_account(&cloud, &cli);
    repair_powers_on_a_cloud_server_and_fails_if_its_node_stays_unreachable(&cloud, &cli);
}

fn repair_recreates_missing_cloud_servers_and_removes_orphaned_servers_and_forged_entries(
    cloud: &SimulatedCloud,
    cli: &OperatorMachineFixture,
) {
    cli.run(&["status", "grove"]).assert_exit_code(0);
    cloud.delete_out_of_band("grove-node-2");
    let orphan = cloud.api.copy_server("grove-node-1", "grove-node-9");
    cloud.edit_registry(|registry| {
        let entry = json!({"id": "grove-node-8", "ip": "2001:db8::8", "forest_id": "grove"});
        registry["nodes"]["grove"].as_array_mut().unwrap().push(entry);
    });
    let status = cli.run(&["status", "grove", "--json"]).assert_exit_code(4).json();
    assert_matches_schema("status", &status);
    assert_eq!(status["orphans"], json!([{"kind": "server", "id": "grove-node-9"}]));
    assert_eq!(status["share"]["findings"][0]["reason"], "share_tampered", "{status:#}");
    // The fake agents have no sshd through which to list the streams, so what was on the missing server is unknown.
    let refused = cli.run(&["node", "repair", "grove", "--yes", "--json"]).assert_exit_code(1).json();
    assert_eq!(refused["error"]["reason"], "ssh_failed", "{refused:#}");
    let unconfirmed = cli.run(&["node", "repair", "grove", "--accept-data-loss"]).assert_exit_code(2);
    assert!(
        unconfirmed.stderr.lines().any(|line| line.contains("grove-node-9") && line.contains("is deleted")),
        "{unconfirmed:?}"
    );
    assert!(cloud.api.project().resources("servers").iter().any(|server| server["id"] == orphan));
    let repaired = cli
        .run(&["node", "repair", "grove", "--yes", "--accept-data-loss", "--json"])
        .assert_exit_code(0)
        .json();
    assert_matches_schema("change", &repaired);
    assert_eq!(reported_node_ids(&repaired), ["grove-node-2"]);
    assert_exact_resources(cloud, 3);
    cloud.register_members("grove");
    cli.run(&["status", "grove"]).assert_exit_code(0);
    let entries = &cloud.registry()["nodes"]["grove"];
    assert_eq!(entries.as_array().unwrap().len(), 3, "{entries}");
    let is_admitted = cloud
        .api
        .project()
        .request_log
        .iter()
        .any(|request| request.body.to_string().contains("2001:db8::8/"));
    assert!(!is_admitted, "the cloud firewall has admitted the forged entry");
    let second_repair = cli.run(&["node", "repair", "grove", "--json"]).assert_exit_code(0).json();
    assert_eq!(second_repair["result"], "unchanged");
}

fn failed_repair_creates_no_additional_nodes_and_can_be_rerun(
    cloud: &SimulatedCloud,
    cli: &OperatorMachineFixture,
) {
    cloud.delete_out_of_band("grove-node-2");
    cloud.api.inject(ApiFaultInjectionRule::on(
        "POST",
        "/servers",
        InjectedApiFault::Reject(403, "forbidden"),
    ));
    let failed = cli.run(&["node", "repair", "grove", "--yes", "--accept-data-loss"]).assert_exit_code(1);
    assert!(failed.stderr.contains("morpheus node repair grove"), "{failed:?}");
    assert_eq!(
        cloud.api.project().names("servers"),
        ["grove-node-1", "grove-node-3"].map(str::to_owned).into()
    );
    assert_eq!(cloud.registry()["forests"]["grove"]["next_node"], 4);
    let repaired = cli
        .run(&["node", "repair", "grove", "--yes", "--accept-data-loss", "--json"])
        .assert_exit_code(0)
        .json();
    assert_eq!(reported_node_ids(&repaired), ["grove-node-2"]);
    assert_exact_resources(cloud, 3);
    cloud.register_members("grove");
}

fn adding_a_node_leaves_the_registry_unchanged_if_its_cloud_server_name_is_taken(
    cloud: &SimulatedCloud,
    cli: &OperatorMachineFixture,
) {
    cloud.api.add_unmanaged_server("grove-node-4");
    let before = cloud.registry()["forests"]["grove"].clone();
    let refused = cli.run(&["grow", "grove", "--nodes", "1", "--json"]).assert_exit_code(1).json();
    assert_eq!(refused["error"]["reason"], "hetzner_name_taken");
    assert!(refused["error"]["message"].as_str().unwrap().contains("grove-node-4"), "{refused:#}");
    assert_eq!(cloud.registry()["forests"]["grove"], before);
    cloud.delete_out_of_band("grove-node-4");
    cli.run(&["grow", "grove", "--nodes", "1"]).assert_exit_code(0);
    assert_exact_resources(cloud, 4);
    cloud.register_members("grove");
}

fn refused_order_leaves_a_healthy_forest_and_no_account(
    cloud: &SimulatedCloud,
    cli: &OperatorMachineFixture,
) {
    let count_accounts = || cloud.api.project().resources("subaccounts").len();
    let accounts = count_accounts();
    // The first limit allows neither of the new servers, and the second allows one.
    for limit in [4, 5] {
        cloud.api.project().server_limit = limit;

        let refused = cli.run(&["grow", "grove", "--nodes", "2", "--json"]).assert_exit_code(1).json();

        assert_eq!(refused["error"]["reason"], "hetzner_limit");
        assert_exact_resources(cloud, 4);
        assert_eq!(count_accounts(), accounts);
        cli.run(&["status", "grove"]).assert_exit_code(0);
    }
}

fn repair_powers_on_a_cloud_server_and_fails_if_its_node_stays_unreachable(
    cloud: &SimulatedCloud,
    cli: &OperatorMachineFixture,
) {
    cloud.crash_machine("grove-node-1");
    let id = *cloud
        .api
        .project()
        .table("servers")
        .iter()
        .find(|(_, server)| server["name"] == "grove-node-1")
        .unwrap()
        .0;
    cloud.api.project().table("servers").get_mut(&id).unwrap()["status"] = json!("off");

    let failed = cli.run(&["node", "repair", "grove", "--timeout", "1", "--json"]).assert_exit_code(4).json();

    assert_eq!(failed["error"]["reason"], "not_healthy");
    assert!(failed["error"]["message"].as_str().unwrap().contains("grove-node-1"), "{failed:#}");
    assert_eq!(cloud.api.project().count_requests("POST", &format!("/servers/{id}/actions/poweron")), 1);
}

#[test]
#[ignore = "slow: make test-slow"]
fn concurrent_autoscaling_commands_add_only_one_node() {
    let (cloud, cli) = healthy_cloud();
    cloud.set_backing(CloudServerSimulationMode::FakeAgent(FakeAgentResponses::healthy().with_cpu(95.0)));
    run_command(&mut cli.plant_command(&nats::server(), &["small", "--name", "grove"])).assert_exit_code(0);
    cloud.register_members("grove");
    let other = cloud.cli_host();
    let both = [&cli, &other].map(|cli| RunningCommand::new(&mut cli.command(&["grow", "grove", "--auto"])));
    let _ = both.map(|command| wait_for_output(command).assert_exit_code(0));
    assert_exact_resources(&cloud, 2);
}

#[test]
#[ignore = "slow: make test-slow"]
fn agent_with_an_unlisted_key_is_not_believed_until_repair_has_asked_its_machine_over_ssh() {
    let (cloud, cli) = healthy_cloud();
    cloud.set_backing(CloudServerSimulationMode::Machine);
    run_command(&mut cli.plant_command(&nats::server(), &["small", "--name", "grove"])).assert_exit_code(0);
    cloud.grant_ssh_access(&cli);
    let status = || cli.run(&["status", "grove"]);

    cloud.for_each_machine(|machine| {
        std::fs::remove_file(machine.disk_dir().join("var-lib/forest-agent/node.key")).unwrap();
        signal(machine.pid(), Signal::HUP);
    });
    wait_for_value("the new key is refused", status, |status| status.stdout.contains("has lost the key"));
    cli.run(&["node", "repair", "grove", "--yes", "--timeout", "5m"]).assert_exit_code(0);

    wait_for_value("the forest is healthy", status, |status| status.code == Some(0));
    assert_eq!(signed::read_document(&cloud.share_dir(), "grove").former_members().len(), 1);
}

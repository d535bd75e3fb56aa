//! The spec decides what a cloud server looks like, whichever device orders it and whatever Hetzner has retired since.

use std::fs;

use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::cloud::cli_host::{run_command, stripped_agent_binary, wait_for_output};
use forest_tests::cloud::{
    CapturedCommandOutput, CloudServerSimulationMode, OperatorMachineFixture, SimulatedCloud,
};
use forest_tests::command::RunningCommand;
use forest_tests::nats;
use forest_tests::netns::TcpConnectOutcome;
use forest_tests::wait::{sleep_poll_interval, wait_for_value};
use serde_json::{Value, json};

use crate::common::cli_host::planned_subjects;
use crate::common::cloud::{assert_no_cloud_resources, cloud_with_backing, healthy_cloud};

fn plant(cli: &OperatorMachineFixture, args: &[&str]) -> CapturedCommandOutput {
    run_command(cli.plant_command(&nats::server(), &["small", "--name", "grove"]).args(args))
}

/// Adds a node, and returns the plan.
fn grow(cloud: &SimulatedCloud, cli: &OperatorMachineFixture) -> String {
    cloud.register_members("grove");
    cli.run(&["grow", "grove", "--nodes", "1"]).assert_exit_code(0).stderr
}

/// Applies a spec with these `keys`, while giving `cli` ssh access to each new machine.
fn apply(
    cloud: &SimulatedCloud,
    cli: &OperatorMachineFixture,
    keys: &str,
    flags: &[&str],
) -> CapturedCommandOutput {
    fs::write(cli.path("spec.yaml"), format!("name: grove\n{keys}")).unwrap();
    let mut command = cli.command(&["apply", "-f", "spec.yaml", "--yes", "--json", "--agent-binary"]);
    let mut running = RunningCommand::new(command.arg(stripped_agent_binary()).args(flags));

    let mut hosts = cloud.server_hosts();
    while running.try_wait().is_none() {
        if hosts != cloud.server_hosts() {
            hosts = cloud.server_hosts();
            cloud.grant_ssh_access(cli);
        }
        sleep_poll_interval();
    }
    wait_for_output(running)
}

/// Returns the type, location and image of the newest server, and whether it has IPv4.
fn newest_server(cloud: &SimulatedCloud) -> Value {
    let server = cloud.api.project().resources("servers").pop().unwrap();
    let has_ipv4 = !server["public_net"]["ipv4"].is_null();
    json!([server["server_type"]["name"], server["location"]["name"], server["image"]["name"], has_ipv4])
}

#[test]
#[ignore = "slow: make test-slow"]
fn device_with_other_defaults_finishes_and_grows_a_forest_with_the_servers_of_its_plant() {
    let (cloud, laptop) = healthy_cloud();
    laptop.replace_in_config("machine:\n", "machine:\n  ipv4: { enabled: true }\n");
    laptop.replace_in_config("fsn1", "hel1");
    let phone = cloud.cli_host();
    for (from, to) in [("cx23", "cx33"), ("cpx22", "cx43"), ("debian-12", "ubuntu-24.04"), ("fsn1", "nbg1")] {
        phone.replace_in_config(from, to);
    }

    // The plant stops before it has a server that another device could imitate.
    cloud.api.project().server_limit = 0;
    plant(&laptop, &[]).assert_exit_code(1);
    cloud.api.project().server_limit = 100;
    plant(&phone, &[]).assert_exit_code(0);
    assert_eq!(newest_server(&cloud), json!(["cpx22", "hel1", "debian-12", true]));

    cloud.api.project().capacity.clear();
    grow(&cloud, &phone);
    assert_eq!(newest_server(&cloud), json!(["cx23", "hel1", "debian-12", true]));
}

#[test]
#[ignore = "slow: make test-slow"]
fn forest_gets_new_servers_after_its_type_and_its_image_are_retired() {
    let (cloud, cli) = healthy_cloud();
    cli.replace_in_config(" server_type_fallback: [cpx22],", "");
    cloud.api.project().capacity.clear();
    plant(&cli, &["--server-type", "cx23"]).assert_exit_code(0);

    cloud.api.project().table("server_types").retain(|_, kind| kind["name"] != "cx23");
    let plan = grow(&cloud, &cli);
    assert!(plan.contains("no longer offers cx23") && plan.contains("up to 6.49 EUR"), "{plan}");
    assert_eq!(newest_server(&cloud), json!(["cx33", "fsn1", "debian-12", false]));

    cloud.api.project().table("images").retain(|_, image| image["name"] != "debian-12");
    assert!(grow(&cloud, &cli).contains("no longer offers the image debian-12"));
    assert_eq!(newest_server(&cloud), json!(["cx33", "fsn1", "debian-13", false]));

    cloud.register_members("grove");
    let review = |keys| apply(&cloud, &cli, keys, &["--dry-run"]).json();
    let error = review("hetzner: { server_type: cx23 }")["error"].take();
    assert_eq!(error["reason"], "hetzner_unavailable");
    assert!(error.to_string().contains("add cx33 to hetzner.server_type_fallback"), "{error}");
    assert_eq!(review("hetzner: { image: debian-99 }")["error"]["reason"], "config_invalid");
    let remedy = review("hetzner: { server_type: cx23, server_type_fallback: [cx33] }");
    assert_eq!((&remedy["result"], &remedy["new_servers"]), (&json!("planned"), &Value::Null), "{remedy}");
}

#[test]
#[ignore = "slow: make test-slow"]
fn application_connects_over_a_private_interface_that_appears_late_also_after_ipv4_replaces_the_server() {
    let (cloud, cli) = cloud_with_backing(CloudServerSimulationMode::Machine);
    cloud.api.project().add_network("apps", "cloud", "eu-central");
    cloud.api.project().add_network("overseas", "cloud", "us-east");
    cloud.api.project().add_network("dedicated", "vswitch", "eu-central");
    let application = cloud.add_outside_host();
    cloud.network().add_private_ipv4_interface(application, "10.0.1.200").unwrap();

    let apply_servers = |hetzner: &str| {
        let keys = format!(
            "hetzner: {{ {hetzner} }}\nengine: {{ binary: {} }}\nclients: {{ from: [10.0.0.0/16] }}\n\
             users: {{ shop: {{ publish: [orders] }} }}\nstreams: {{ orders: {{}} }}",
            nats::server().display()
        );
        apply(&cloud, &cli, &keys, &["--accept-address-change"])
    };
    let publish_at = |url: &str| {
        let mut login = cli.run(&["user", "show", "grove", "shop", "--json"]).assert_exit_code(0).json();
        assert_eq!(login["private_servers"], url);
        login["servers"] = url.into();
        let login = serde_json::from_value(login).unwrap();
        cloud.network().in_namespace(application, || {
            BlockingJetStreamTestClient::connect_as(&login).publish_numbered("orders", 1);
        });
    };

    for (network, problem) in
        [("app", "no network named"), ("overseas", "no cloud subnet"), ("dedicated", "no cloud subnet")]
    {
        let refused = apply_servers(&format!("network: {network}")).assert_exit_code(78);
        assert!(refused.stdout.contains(problem), "{refused:?}");
        assert_no_cloud_resources(&cloud);
    }

    // The node is healthy, and has its certificate, before its interface exists.
    apply_servers("network: apps").assert_exit_code(0);
    cloud.connect_private_interfaces();
    publish_at("tls://10.0.1.2:4224");
    assert!(cli.run(&["user", "show", "grove", "shop"]).stdout.contains("private:  tls://10.0.1.2:4224"));
    assert_eq!(cloud.registry()["nodes"]["grove"][0]["ip"], json!(cloud.server_hosts()[0].1));

    // The cloud firewall does not filter a private network, so the agent's must.
    for port in [4222, 6222, 8222] {
        assert_ne!(
            cloud.network().try_connect(application, ([10, 0, 1, 2], port)),
            TcpConnectOutcome::Open,
            "{port}"
        );
    }

    let replaced = apply_servers("network: apps, ipv4: true").assert_exit_code(0).json();
    assert_eq!(planned_subjects(&replaced, "replace"), ["grove-node-1"]);
    assert!(replaced["clients"]["removed_addresses"].to_string().contains("10.0.1.2"), "{replaced}");
    assert_eq!(newest_server(&cloud), json!(["cpx22", "fsn1", "debian-12", true]));
    assert_eq!(apply_servers("network: apps").json()["result"], "unchanged");

    cloud.connect_private_interfaces();
    publish_at("tls://10.0.1.3:4224");
    let streams = cli.run(&["stream", "list", "grove", "--json"]).json();
    assert_eq!(streams["streams"][0]["contents"]["messages"], 2, "{streams:#}");
    wait_for_value("doctor passes", || cli.run(&["doctor", "grove"]), |doctor| doctor.code == Some(0));

    cli.run(&["teardown", "grove", "--yes"]).assert_exit_code(0);
    assert_eq!(cloud.api.project().names("networks").len(), 3);
}

//! Checks which Unix users of a node can use the ports that have no password.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::Ipv6Addr;
use std::process::Stdio;

use forest_tests::command::run_with_timeout;
use forest_tests::netns::SimulatedHostsBridgeNetwork;
use forest_tests::signed::{self, OPERATOR_KEY};
use forest_tests::wait::{wait_for_value, wait_until};
use serde_json::{Value, json};

use super::FirewallFixture;
use crate::common::cli_host::LocalForestCliFixture;

/// Root, a user that the spec lists, one that it does not list, and the ingress server's user.
const USERS: [&str; 4] = ["root", "daemon", "4711", "nobody"];

fn users_with_access(network: &SimulatedHostsBridgeNetwork, host: &str, port: u16) -> Vec<&'static str> {
    USERS.into_iter().filter(|user| network.can_connect_as(1, user, host, port)).collect()
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn only_listed_local_users_reach_the_client_ports_and_the_ingress_user_never_does() {
    let fixture = FirewallFixture::new(2);
    let network = &fixture.network;
    let mut node = fixture
        .node(1)
        .config(&format!("operator: {{ keys: [{}] }}", OPERATOR_KEY.public_key()))
        .config("ingress: { user: nobody }\nlisten: { client: \"[::]:4222\" }")
        .prepare();
    let mut document = signed::new_document("grove");
    signed::admit(&mut document, "grove-node-1", &node.path("state"));
    signed::write_document(fixture.share.path(), &document, &OPERATOR_KEY);
    node.start();
    node.wait_until_healthy();
    let cli = LocalForestCliFixture::new();
    let config = cli.config_path();
    fs::write(&config, format!("registry: {{ type: local, path: {} }}\n", fixture.registry().display()))
        .unwrap();
    let run = |args: &[&str]| -> Value {
        let mut morpheus = cli.command(args);
        morpheus.args(["--config", &config]).env("MORPHEUS_OPERATOR_KEY", OPERATOR_KEY.seed().expose());
        serde_json::from_slice(&network.in_namespace(2, || run_with_timeout(&mut morpheus)).stdout).unwrap()
    };
    let apply = |clients: &str| {
        let file = cli.state.path().join("grove.yaml");
        fs::write(&file, format!("name: grove\nclients: {{ {clients} }}\n")).unwrap();
        run(&["apply", "-f", file.to_str().unwrap()])
    };
    assert_eq!(users_with_access(network, "127.0.0.1", 4222), USERS[..3]);
    let script =
        "exec 3<>/dev/tcp/127.0.0.1/4222; head -n1 <&3; read; printf 'PING\\r\\n' >&3; grep -m1 PONG <&3";
    let mut client =
        network.shell_as(1, "4711", script).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut received = BufReader::new(client.stdout.take().unwrap()).lines().map_while(Result::ok);
    assert!(received.next().unwrap().starts_with("INFO"));

    let limit = "local_users: [daemon, nobody, absent]";
    let applied = apply(limit);

    assert_eq!(applied["result"], "applied", "{applied:#}");
    let own_address = network.address(1).to_string();
    for (host, port) in [("127.0.0.2", 4222), ("::1", 4222), (&own_address, 4222), ("127.0.0.1", 4223)] {
        assert_eq!(users_with_access(network, host, port), USERS[..2], "{host}, port {port}");
    }
    writeln!(client.stdin.take().unwrap()).unwrap();
    assert_eq!(received.next(), None, "the open connection still works");
    client.wait().unwrap();
    let _unrelated_server = network.listen(2, (Ipv6Addr::UNSPECIFIED, 4222));
    assert_eq!(users_with_access(network, &network.address(2).to_string(), 4222), USERS);
    assert_eq!(node.wait_until_healthy()["local_users"]["without_access"], json!(["nobody", "absent"]));
    assert_eq!(run(&["export", "grove"])["clients"]["local_users"], json!(["daemon", "nobody", "absent"]));

    // The node boots without its rules and without the share.
    assert_eq!(node.stop(), Some(0));
    network.run(1, &["nft", "flush ruleset"]).unwrap();
    fs::rename(fixture.share.path(), node.path("unmounted")).unwrap();
    fs::write(fixture.share.path(), "").unwrap();
    node.start();
    wait_until("the engine listens", || network.can_connect_as(1, "root", "::1", 4222).then_some(()));
    assert_eq!(users_with_access(network, "::1", 4222), USERS[..2]);
    assert_eq!(node.stop(), Some(0));
    fs::remove_file(fixture.share.path()).unwrap();
    fs::rename(node.path("unmounted"), fixture.share.path()).unwrap();

    let settings = fs::read_to_string(node.path("agent.yaml")).unwrap();
    fs::write(node.path("agent.yaml"), settings.replace("manage: true", "manage: false")).unwrap();
    node.start();
    node.wait_for_reason("firewall:rules", "local_users_unenforced");
    for clients in [limit, "local_users: []"] {
        let refused = apply(clients);
        assert_eq!(refused["error"]["reason"], "local_users_unenforced", "{refused:#}");
    }
    assert_eq!(apply("")["result"], "applied");
    wait_for_value("the warning ends", || node.check("firewall:rules"), |check| check["status"] == "pass");
}

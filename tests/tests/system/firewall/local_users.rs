//! Checks which Unix users of a node can use the ports that have no password.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::Ipv6Addr;
use std::process::Stdio;

use forest_tests::netns::SimulatedHostsBridgeNetwork;
use forest_tests::signed::{self, OPERATOR_KEY};
use forest_tests::wait::{wait_for_value, wait_until};
use serde_json::json;

use super::FirewallFixture;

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
    let mut limit_to = |users: Option<&[&str]>| {
        document.spec.clients.local_users =
            users.map(|users| users.iter().map(ToString::to_string).collect());
        document.counter += 1;
        signed::write_document(fixture.share.path(), &document, &OPERATOR_KEY);
    };
    assert_eq!(users_with_access(network, "127.0.0.1", 4222), USERS[..3]);
    let script =
        "exec 3<>/dev/tcp/127.0.0.1/4222; head -n1 <&3; read; printf 'PING\\r\\n' >&3; grep -m1 PONG <&3";
    let mut client =
        network.shell_as(1, "4711", script).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut received = BufReader::new(client.stdout.take().unwrap()).lines().map_while(Result::ok);
    assert!(received.next().unwrap().starts_with("INFO"));

    limit_to(Some(&["daemon", "nobody", "absent"]));

    wait_for_value("the limit is enforced", || node.health(), |health| health["local_users"].is_object());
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
    limit_to(None);
    wait_for_value("the warning ends", || node.check("firewall:rules"), |check| check["status"] == "pass");
}

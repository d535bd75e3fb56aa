//! With the engine's monitoring port closed to untrusted callers, the agent still provides the data that they need.

use std::fs;

use forest_tests::http;
use forest_tests::netns::TcpConnectOutcome;
use forest_tests::node::{Node, built_binary};
use forest_tests::wait::{wait_for_value, wait_until};
use serde_json::Value;

use super::FirewallFixture;
use crate::common::schema::assert_matches_schema;

/// Asserts that no header or body tells host 2 the versions and digests that the node's own host sees.
fn assert_versions_are_hidden(fixture: &FirewallFixture, node: &Node) {
    let versions: Vec<String> = wait_until("the node knows its versions", || {
        let health = node.health();
        let keys = ["/releaseId", "/engine/version", "/binaries/agent", "/binaries/engine"];
        keys.iter().map(|key| Some(health.pointer(key)?.as_str()?.to_owned())).collect()
    });
    for path in ["/", "/health", "/livez", "/readyz", "/events", "/forest", "/streams", "/metrics", "/other"]
    {
        let response = fixture.network.in_namespace(2, || http::get(fixture.address(1, 8223), path)).unwrap();
        let text = response.head + &response.body;
        assert_eq!(versions.iter().find(|version| text.contains(*version)), None, "{path}: {text}");
    }
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn firewalled_monitoring_port_hides_details_and_versions_but_the_grow_command_still_gets_load_metrics() {
    let fixture = FirewallFixture::new(2);
    fs::write(fixture.registry(), r#"{"version": 1, "forests": {"grove": {"id": "grove"}}, "nodes": {}}"#)
        .unwrap();
    let mut grove = fixture.node(1).firewall("{ manage: true }").start();
    grove.wait_until_healthy();
    let engine = grove.engine_pid();
    assert_eq!(
        [8222, 8223].map(|port| fixture.connect(2, port)),
        [TcpConnectOutcome::Dropped, TcpConnectOutcome::Open]
    );

    let get_health =
        || fixture.network.in_namespace(2, || http::get(fixture.address(1, 8223), "/health")).unwrap();
    let response = wait_for_value("an untrusted caller gets the status `pass`", get_health, |health| {
        health.json()["status"] == "pass"
    });
    let health = response.json();
    assert_matches_schema("health", &health);
    assert_eq!(health["engine"]["pid"], Value::Null);
    let node_dir = grove.path("").display().to_string();
    for secret in [engine.to_string(), node_dir, fixture.share.path().display().to_string()] {
        assert!(!response.body.contains(&secret), "{secret} leaked in {health:#}");
    }
    let metrics =
        fixture.network.in_namespace(2, || http::get(fixture.address(1, 8223), "/metrics")).unwrap().body;
    assert!(metrics.contains("forest_agent_engine_up 1") && !metrics.contains("engine_pid"), "{metrics}");

    assert_versions_are_hidden(&fixture, &grove);

    let config = fixture.share.path().join("config.yaml");
    fs::write(&config, format!("registry: {{ type: local, path: {} }}\n", fixture.registry().display()))
        .unwrap();
    let morpheus = built_binary("morpheus").display().to_string();
    let config = config.display().to_string();
    let grow = || -> Value {
        let grown =
            fixture.network.run(2, &[&morpheus, "grow", "grove", "--json", "--config", &config]).unwrap();
        serde_json::from_str(&grown).unwrap()
    };
    // Retry, because a node that does not respond for a few seconds reports no load.
    let grown =
        wait_for_value("grow reports the node's load", grow, |grown| grown["nodes"][0]["mem_mb"].is_number());
    assert_matches_schema("grow", &grown);
    let node = &grown["nodes"][0];
    assert!(node["mem_mb"].as_f64() > Some(1.0) && node["connections"].is_u64(), "{grown:#}");
    assert!(node["cpu_percent"].is_number() && node["error"].is_null(), "{grown:#}");
    // morpheus identifies itself with the key of the open forest.
    let status =
        fixture.network.run(2, &[&morpheus, "status", "grove", "--json", "--config", &config]).unwrap();
    assert!(status.contains(forest_tests::nats::NEWEST_VERSION), "{status}");
    assert_eq!(grove.stop(), Some(0));
}

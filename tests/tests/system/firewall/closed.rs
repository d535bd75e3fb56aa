//! With the engine's monitoring port closed to untrusted callers, the agent still provides the data that they need.

use std::fs;

use forest_tests::http;
use forest_tests::lab::Reach;
use forest_tests::node::built;
use forest_tests::wait::until_value;
use serde_json::Value;

use super::Scene;
use crate::common::schema::check;

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn closed_monitoring_hides_details_but_grow_still_gets_the_load() {
    let scene = Scene::new(2);
    fs::write(scene.registry(), r#"{"version": 1, "forests": {"grove": {"id": "grove"}}, "nodes": {}}"#)
        .unwrap();
    let mut grove = scene.node(1).firewall("{ manage: true, monitoring_from: [peers] }").start();
    grove.until_pass();
    let engine = grove.engine_pid();
    assert_eq!([8222, 8223].map(|port| scene.reach(2, port)), [Reach::Dropped, Reach::Open]);

    let ask = || scene.lab.inside(2, || http::get(scene.at(1, 8223), "/health")).unwrap();
    let answer = until_value("an untrusted caller gets the status `pass`", ask, |told| told.json()["status"] == "pass");
    let told = answer.json();
    check("health", &told);
    assert_eq!(told["engine"]["pid"], Value::Null);
    let here = grove.path("").display().to_string();
    for secret in [engine.to_string(), here, scene.share.path().display().to_string()] {
        assert!(!answer.body.contains(&secret), "{secret} leaked in {told:#}");
    }
    let metrics = scene.lab.inside(2, || http::get(scene.at(1, 8223), "/metrics")).unwrap().body;
    assert!(metrics.contains("forest_agent_engine_up 1") && !metrics.contains("engine_pid"), "{metrics}");

    let config = scene.share.path().join("config.yaml");
    fs::write(&config, format!("registry: {{ type: local, path: {} }}\n", scene.registry().display()))
        .unwrap();
    let (morpheus, config) = (built("morpheus").display().to_string(), config.display().to_string());
    let grow = || -> Value {
        let grown = scene.lab.run(2, &[&morpheus, "grow", "grove", "--json", "--config", &config]).unwrap();
        serde_json::from_str(&grown).unwrap()
    };
    // Retry, because a node that does not respond for a few seconds reports no load.
    let grown = until_value("grow reports the node's load", grow, |grown| grown["nodes"][0]["mem_mb"].is_number());
    check("grow", &grown);
    let node = &grown["nodes"][0];
    assert!(node["mem_mb"].as_f64() > Some(1.0) && node["connections"].is_u64(), "{grown:#}");
    assert!(node["cpu_percent"].is_number() && node["error"].is_null(), "{grown:#}");
    assert_eq!(grove.stop(), Some(0));
}

//! The agent's machine-readable output: all JSON matches its schema, and `/metrics` is valid Prometheus text.

use std::collections::BTreeMap;
use std::panic::catch_unwind;

use forest_tests::nats;
use forest_tests::node::{Node, node_builder};
use forest_tests::wait::{wait_for_value, wait_until};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::common::schema::assert_matches_schema;

/// Runs an agent command with `--json` and returns its output.
fn json_output(node: &Node, args: &[&str]) -> Value {
    let output = node.run(&[args, &["--json"]].concat());
    serde_json::from_slice(&output.stdout).unwrap_or_else(|err| panic!("{args:?}: {err}: {output:?}"))
}

/// Asserts that each JSON endpoint matches its schema and that the web page is served.
fn check_endpoints(node: &Node) {
    assert_matches_schema("health", &node.health());
    for name in ["forest", "events", "livez", "readyz"] {
        assert_matches_schema(name, &node.get(&format!("/{name}")).unwrap().json());
    }
    assert_matches_schema("stream-inventory", &node.get("/streams").unwrap().json());
    assert_matches_schema("error", &node.get("/nothing").unwrap().json());
    let page = node.get("/").unwrap();
    assert!(page.head.contains("text/html") && page.head.contains("default-src 'none'"), "{}", page.head);
    assert!(page.body.contains("grove-node-1"), "{}", page.body);
}

#[test]
#[ignore = "needs nats-server: make test"]
fn all_agent_json_output_matches_its_schema() {
    let mut grove = node_builder("grove-node-1", &nats::server()).prepare();
    // These commands run before the agent is started.
    let plan = json_output(&grove, &["register", "--dry-run"]);
    assert_matches_schema("register", &plan);
    assert_eq!(plan["action"], "add");
    let report = json_output(&grove, &["check"]);
    assert_matches_schema("check", &report);
    assert_eq!(report["status"], "would_change");
    assert_matches_schema("error", &json_output(&grove, &["status"]));

    grove.start();
    wait_for_value("the agent responds on /health", || grove.health(), |health| !health.is_null());
    check_endpoints(&grove);
    grove.wait_until_healthy();
    check_endpoints(&grove);
    assert_matches_schema("health", &json_output(&grove, &["status", "--wait", "60s"]));
    let plan = json_output(&grove, &["register", "--dry-run"]);
    assert_matches_schema("register", &plan);
    assert_eq!(plan["action"], "none");
    assert_matches_schema("check", &json_output(&grove, &["check"]));
    let refused = json_output(&grove, &["promote"]);
    assert_matches_schema("error", &refused);
    assert_eq!(refused["error"]["reason"], "not_supported");
    assert_metrics_match_health(&grove);

    forest_tests::process::signal(grove.engine_pid(), Signal::KILL);
    let unhealthy = wait_for_value(
        "/health reports the engine's exit",
        || grove.health(),
        |health| !health["engine"]["last_exit"].is_null(),
    );
    assert_matches_schema("health", &unhealthy);
    check_endpoints(&grove);
    assert_eq!(grove.stop(), Some(0));

    std::fs::write(grove.path("agent.yaml"), "forest_id: 7\n").unwrap();
    assert_matches_schema("error", &json_output(&grove, &["check"]));
}

#[test]
#[ignore = "needs nats-server: make test"]
fn json_schema_of_the_livez_endpoint_rejects_invalid_responses() {
    let good = json!({
        "status": "pass", "forest_id": "grove", "node_id": "grove-node-1", "instance": "i", "process": "p", "caller": "::1",
        "time": "2026-01-01T00:00:00Z",
    });
    assert_matches_schema("livez", &good);
    let with = |key: &str, value: &str| {
        let mut response = good.clone();
        response[key] = value.into();
        response
    };
    let mut incomplete = good.clone();
    incomplete.as_object_mut().unwrap().remove("instance");
    for wrong in [with("status", "warn"), with("forest_id", "Grove"), incomplete] {
        assert!(catch_unwind(|| assert_matches_schema("livez", &wrong)).is_err(), "{wrong}");
    }
}

#[test]
#[ignore = "needs nats-server: make test"]
fn node_without_external_users_never_applies_the_ingress_step() {
    let node = node_builder("grove-node-1", &nats::server()).start();
    node.wait_until_healthy();
    // Each repair of node-info.json takes another reconcile pass.
    let node_info = node.path("node-info.json");
    for _ in 0..3 {
        std::fs::remove_file(&node_info).unwrap();
        wait_until("node-info.json is written again", || node_info.exists().then_some(()));
    }
    let samples = parse_metrics(&node.wait_for_status_code("/metrics", 200).body);
    let applies = |step: &str| {
        let name = format!("forest_agent_step_applies_total{{step=\"{step}\",outcome=\"done\"}}");
        samples.get(&name).copied().unwrap_or(0.0)
    };
    assert!(applies("node_info") >= 3.0 && applies("ingress") == 0.0, "{samples:#?}");
}

fn assert_metrics_match_health(node: &Node) {
    // Under load, a healthy node may briefly fail a check.
    let (response, health) = wait_until("/metrics and /health both report a healthy node", || {
        let response = node.get("/metrics")?;
        let health = node.health();
        let samples = parse_metrics(&response.body);
        let passes = samples.get("forest_agent_health_status") == Some(&0.0)
            && samples.contains_key("forest_agent_stream_inventory_complete");
        (passes && health["status"] == "pass").then_some((response, health))
    });
    assert!(response.head.contains("text/plain; version=0.0.4"), "{}", response.head);
    let samples = parse_metrics(&response.body);
    let value = |name: &str| {
        *samples.get(name).unwrap_or_else(|| panic!("metric {name} is missing from {}", response.body))
    };
    for (check, status) in health["checks"].as_object().unwrap() {
        assert_eq!(status[0]["status"], "pass");
        assert_eq!(value(&format!("forest_agent_check_status{{check=\"{check}\"}}")), 0.0);
    }
    assert_eq!(value("forest_agent_health_status"), 0.0);
    assert_eq!(value("forest_agent_engine_up"), 1.0);
    assert_eq!(Some(value("forest_agent_engine_pid")), health["engine"]["pid"].as_f64());
    assert_eq!(value("forest_agent_engine_restarts_total"), 0.0);
    assert!(
        health["load"]["connections"].is_u64() && health["load"]["mem_mb"].as_f64() > Some(1.0),
        "{health:#}"
    );
    assert!(health["load"]["load_average_percent"].is_number(), "{health:#}");
    assert!(value("forest_agent_engine_cpu_percent") >= 0.0);
    assert!(value("forest_agent_nats_rtt_seconds") > 0.0);
    assert_eq!(value("forest_agent_jetstream_meta_members"), 2.0);
    assert!(value("forest_agent_jetstream_storage_limit_bytes") > 1e6);
    assert_eq!(value("forest_agent_jetstream_streams"), 0.0);
    assert_eq!(value("forest_agent_stream_problems{reason=\"stream_leaderless\"}"), 0.0);
    let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs_f64();
    assert!(value("forest_agent_certificate_expiry_timestamp_seconds") > now);
    assert!(value("forest_agent_step_applies_total{step=\"registry\",outcome=\"done\"}") >= 1.0);
    assert!(value("forest_agent_step_apply_duration_seconds_total{step=\"registry\"}") > 0.0);
    assert_eq!((value("forest_agent_peers_known"), value("forest_agent_peers_reachable")), (0.0, 0.0));
    assert!(value("forest_agent_registry_age_seconds") < 60.0 && value("forest_agent_uptime_seconds") >= 0.0);
    assert!(samples.keys().any(|name| name.starts_with("forest_agent_node_info{")
        && name.contains("node_id=\"grove-node-1\"")
        && name.contains("forest_id=\"grove\"")));
}

/// Parses Prometheus text and returns the samples, keyed by name and labels. HELP and TYPE must precede the samples of
/// each family.
fn parse_metrics(text: &str) -> BTreeMap<String, f64> {
    let mut families = BTreeMap::<&str, (bool, bool)>::new();
    let mut samples = BTreeMap::new();
    for line in text.lines() {
        if let Some(comment) = line.strip_prefix("# ") {
            let mut fields = comment.splitn(3, ' ');
            let kind = fields.next().unwrap();
            let name = fields.next().unwrap();
            let text = fields.next().unwrap();
            let family = families.entry(name).or_default();
            match kind {
                "HELP" => family.0 = !text.is_empty(),
                "TYPE" => family.1 = ["gauge", "counter"].contains(&text),
                _ => panic!("{line}"),
            }
            continue;
        }
        let (name, value) = line.rsplit_once(' ').unwrap_or_else(|| panic!("{line}"));
        let bare = name.split('{').next().unwrap();
        let described = families.get(bare);
        assert_eq!(described, Some(&(true, true)), "HELP and TYPE should precede {line}");
        let value = value.parse().unwrap_or_else(|err| panic!("{line}: {err}"));
        assert!(samples.insert(name.to_owned(), value).is_none(), "duplicate sample: {line}");
    }
    samples
}

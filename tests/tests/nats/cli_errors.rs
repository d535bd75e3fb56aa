//! Command-line errors of the agent: each gives an exit code and one message, and has no side effects.

use std::fs;
use std::time::{Duration, Instant};

use forest_tests::node::{Node, node_builder};
use forest_tests::wait::{wait_for_value, wait_until};
use forest_tests::{command, nats};

#[test]
#[ignore = "needs nats-server: make test"]
fn invalid_config_fails_every_command_without_creating_files() {
    for command in ["run", "register", "check", "status", "install"] {
        let grove = node_builder("grove-node-1", "/bin/true".as_ref())
            .config("password: hunter2\nnonsense: 1")
            .prepare();
        let output = grove.run(&[command]);
        assert_eq!(output.status.code(), Some(78), "{command}");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(
            stderr.trim_end().lines().count(),
            1,
            "{command}: expected exactly one error line: {stderr}"
        );
        assert!(stderr.contains("agent.yaml:") && !stderr.contains("hunter2"), "{command}: {stderr}");
        assert!(output.stdout.is_empty());
        assert_eq!(fs::read_dir(grove.dir.path()).unwrap().count(), 1, "{command} created files");
    }
}

#[test]
#[ignore = "needs nats-server: make test"]
fn missing_config_error_names_the_file() {
    let grove = node_builder("grove-node-1", "/bin/true".as_ref()).prepare();
    fs::remove_file(grove.path("agent.yaml")).unwrap();
    let output = grove.run(&["check", "--json"]);
    assert_eq!(output.status.code(), Some(78));
    let report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert!(report["error"]["message"].as_str().unwrap().contains("agent.yaml"), "{report}");
}

#[test]
#[ignore = "needs nats-server: make test"]
fn agent_command_line_usage_errors_exit_with_code_2() {
    let grove = node_builder("grove-node-1", "/bin/true".as_ref()).prepare();
    for args in [&["regster"][..], &["register", "--dryrun"], &[]] {
        let mut command = std::process::Command::new(forest_tests::node::agent_binary());
        let output = command::run_with_timeout(command.args(args));
        assert_eq!(output.status.code(), Some(2), "{args:?}");
    }
    drop(grove);
}

#[test]
#[ignore = "needs nats-server: make test"]
fn status_without_an_agent_says_how_to_start_one() {
    let grove = node_builder("grove-node-1", "/bin/true".as_ref()).prepare();
    let output = grove.run(&["status"]);
    assert_eq!(output.status.code(), Some(1));
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(
        stderr.contains(grove.path("run/control.sock").to_str().unwrap())
            && stderr.contains("forest-agent run"),
        "{stderr}"
    );
}

#[test]
#[ignore = "needs nats-server: make test"]
fn status_command_fails_and_names_the_responder_if_another_nodes_agent_answers() {
    let other = node_builder("grove-node-2", &nats::server()).start();
    wait_until("the other node's agent responds", || {
        (!other.run(&["status"]).stdout.is_empty()).then_some(())
    });
    let grove = node_builder("grove-node-1", "/bin/true".as_ref()).prepare();
    let config = fs::read_to_string(grove.path("agent.yaml")).unwrap();
    let runtime_dir = |node: &Node| format!("runtime_dir: {}", node.path("run").display());
    fs::write(grove.path("agent.yaml"), config.replace(&runtime_dir(&grove), &runtime_dir(&other))).unwrap();
    let output = grove.run(&["status"]);
    assert_eq!(output.status.code(), Some(1));
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(stderr.contains("grove-node-2") && output.stdout.is_empty(), "{stderr}");
}

#[test]
#[ignore = "needs nats-server: make test"]
fn agent_check_command_reports_unusable_directories_and_port_conflicts() {
    let grove = node_builder("grove-node-1", "/bin/true".as_ref()).prepare();
    fs::write(grove.path("run"), "").unwrap();
    fs::write(grove.path("jetstream"), "").unwrap();
    let listener = std::net::TcpListener::bind((grove.ip, 6222)).unwrap();
    let report: serde_json::Value = serde_json::from_slice(&grove.run(&["check", "--json"]).stdout).unwrap();
    let steps = report["steps"].as_array().unwrap();
    for (name, reason) in
        [("state_dir", "state_dir"), ("data_dir", "data_dir"), ("engine", "engine_port_taken")]
    {
        let step = steps.iter().find(|step| step["name"] == name).unwrap();
        assert_eq!((&step["status"], &step["reason"]), (&"would_fail".into(), &reason.into()), "{step:#}");
    }
    drop(listener);
}

#[test]
#[ignore = "slow: make test-slow"]
fn agent_check_command_reports_no_failure_on_a_node_that_starts_cleanly() {
    let mut grove = node_builder("grove-node-1", &nats::server()).prepare();
    // Simulate a first start, with only `agent.yaml` and an empty mounted share.
    fs::create_dir_all(grove.registry.parent().unwrap()).unwrap();
    let run_check = |grove: &Node| {
        let output = grove.run(&["check", "--json"]);
        let report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
        (output.status.code(), report)
    };
    let (code, report) = run_check(&grove);
    assert_eq!((code, &report["status"]), (Some(0), &"would_change".into()), "{report:#}");
    assert!(!grove.path("state").exists(), "`check` should not create the state directory");
    let started_at = Instant::now();
    grove.start();
    grove.wait_until_healthy();
    // Transient startup states are logged as warnings once they have lasted a minute.
    let is_slow = started_at.elapsed() > Duration::from_secs(60);
    // nats-server warns at every start, and the agent forwards its lines at their own level.
    let is_own_warning = |line: &&str| line.contains(" WARN ") && !line.contains(" [WRN] ");
    let warnings: Vec<String> = grove.log().lines().filter(is_own_warning).map(str::to_owned).collect();
    assert!(is_slow || warnings.is_empty(), "a healthy start should log no warnings: {warnings:#?}");
    wait_for_value(
        "`check` reports no pending changes",
        || run_check(&grove),
        |(code, report)| *code == Some(0) && report["status"] == "ok",
    );
}

#[test]
#[ignore = "needs nats-server: make test"]
fn agent_check_command_reports_on_every_startup_step_and_creates_no_files() {
    let grove = node_builder("grove-node-1", "/nonexistent/nats-server".as_ref()).prepare();
    let output = grove.run(&["check", "--json"]);
    assert_eq!(output.status.code(), Some(1));
    let report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(report["status"], "would_fail", "{report:#}");
    let steps = report["steps"].as_array().unwrap();
    let names: Vec<_> = steps.iter().map(|step| step["name"].as_str().unwrap()).collect();
    assert_eq!(
        names,
        [
            "config",
            "state_dir",
            "address",
            "share",
            "node_info",
            "data_dir",
            "binaries",
            "document",
            "cluster_record",
            "registry",
            "firewall",
            "tunnel",
            "certificates",
            "leave",
            "witness",
            "engine",
            "ingress",
            "tls_ports",
            "private_port"
        ]
    );
    let step_named = |name: &str| steps.iter().find(|step| step["name"] == name).unwrap();
    assert_eq!(step_named("binaries")["status"], "would_fail");
    assert_eq!(step_named("binaries")["reason"], "engine_missing");
    assert_eq!(step_named("registry")["status"], "would_change");
    assert_eq!(fs::read_dir(grove.dir.path()).unwrap().count(), 1, "`check` created files");
}

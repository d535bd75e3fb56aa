//! A compromised node: an attacker with root on it can write to the registry and the share, and must not gain control
//! of other machines.

use std::fs;
use std::path::PathBuf;

use forest_core::registry::remove_node;
use forest_core::signed_document::StatementKey;
use forest_tests::cloud::cli_host::run_command;
use forest_tests::cloud::{
    CapturedCommandOutput, CloudServerSimulationMode, FakeAgentResponses, OperatorMachineFixture,
    SimulatedCloud,
};
use forest_tests::error::next_step;
use forest_tests::executables::write_script;
use forest_tests::nats;
use serde_json::json;

use crate::common::cloud::{cloud_with_backing, healthy_cloud};

/// A fake ssh that logs its arguments and its request. It responds like an agent, with the result in the file `result`.
/// If the file `no-login` exists, the request for the streams fails like a refused login.
const FAKE_SSH: &str = r#"
printf '%s\n' "$*" >>"$HOME/ssh.log"
case "$*" in *rpc*) ;; *) exit ;; esac
echo forest-agent rpc ready
case "$(head -n 1 | tee -a "$HOME/ssh.log")" in *list_streams*) [ -e "$HOME/no-login" ] && exit 255 ;; esac
echo "{\"result\": $(cat "$HOME/result" || echo null)}"
"#;
/// File name of the attacker's binary on the share.
const MALICIOUS_BINARY: &str = "forest-agent-x86_64-evil";

/// Plants `count` nodes and installs the fake ssh.
fn plant_nodes(count: &str) -> (SimulatedCloud, OperatorMachineFixture) {
    let (cloud, cli) = healthy_cloud();
    run_command(&mut cli.plant_command(&nats::server(), &["--nodes", count, "--name", "grove"]))
        .assert_exit_code(0);
    cloud.register_members("grove");
    cli.install_scripted_ssh(FAKE_SSH);
    (cloud, cli)
}

/// Puts the attacker's agent on the share and records it as the forest's agent binary.
fn inject_malicious_agent(cloud: &SimulatedCloud) {
    fs::write(cloud.share_dir().join("bin").join(MALICIOUS_BINARY), "evil").unwrap();
    cloud.edit_registry(|registry| {
        registry["forests"]["grove"]["binaries"]["agent"] =
            json!({"file": MALICIOUS_BINARY, "sha256": "e".repeat(64)});
    });
}

fn newer_engine(cli: &OperatorMachineFixture) -> PathBuf {
    let path = cli.path("nats-server");
    let mut bytes = fs::read(nats::server()).unwrap();
    bytes.extend(b"newer");
    fs::write(&path, bytes).unwrap();
    path
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn binary_injected_into_the_registry_by_a_compromised_node_is_not_installed_on_other_nodes() {
    let (cloud, cli) = plant_nodes("3");
    inject_malicious_agent(&cloud);
    // Simulate a forest that was planted from another CLI host.
    fs::remove_dir_all(cli.path(".local/state/morpheus")).unwrap();
    let engine = newer_engine(&cli);
    // The fake ssh lists no streams, so the commands that stop or recreate a server need the flag.
    cli.run(&[
        "upgrade",
        "grove",
        "--yes",
        "--accept-data-loss",
        "--engine-binary",
        engine.to_str().unwrap(),
    ])
    .assert_exit_code(0);
    let text = fs::read_to_string(cli.path("ssh.log")).unwrap();
    let upgrades =
        text.lines().filter(|line| line.contains("upgrade/1") && line.contains(r#""dry_run":false"#));
    assert_eq!(upgrades.count(), 3, "{text}");
    assert!(!text.contains(MALICIOUS_BINARY) && !text.contains(r#""agent":{"#), "{text}");

    // The user data of new and recreated servers does not refer to the attacker's binary either.
    cloud.delete_out_of_band("grove-node-2");
    inject_malicious_agent(&cloud);
    cloud.edit_registry(|registry| {
        let binaries = &mut registry["forests"]["grove"]["binaries"];
        binaries["engine"] = binaries["agent"].clone();
        binaries["engine_kind"] = json!("nimsforest");
    });
    // Only an operator who cannot log in may finish a repair without reading the streams.
    fs::write(cli.path("no-login"), "").unwrap();
    cli.run(&["node", "repair", "grove", "--yes", "--accept-data-loss"]).assert_exit_code(0);
    let create_request = cloud
        .api
        .project()
        .request_log
        .iter()
        .rfind(|request| request.method == "POST" && request.path.ends_with("/servers"))
        .cloned();
    let text = create_request.unwrap().body["user_data"].as_str().unwrap().to_owned();
    assert!(text.contains("node_id: grove-node-2") && !text.contains(MALICIOUS_BINARY), "{text}");
    let binaries = forest_tests::signed::read_binaries(&cloud.share_dir(), "grove");
    assert!(!binaries.to_string().contains(MALICIOUS_BINARY), "{binaries}");
    assert_eq!(binaries["engine_kind"], "nats-server");
}

/// Repair must not delete a cloud server just because the registry omits it. Otherwise an attacker who edits the
/// registry could have a running node's server deleted.
#[test]
#[ignore = "slow: make test-slow"]
fn repair_keeps_a_cloud_server_missing_from_the_registry_even_if_its_agent_is_down() {
    let (cloud, cli) = plant_nodes("2");
    cloud.edit_registry(|registry| registry["forests"]["grove"]["members"] = json!(["grove-node-1"]));
    cloud.crash_machine("grove-node-2");
    let repaired = cli.run(&["node", "repair", "grove", "--yes", "--timeout", "1"]).assert_exit_code(4);
    assert!(repaired.stderr.contains("grove-node-2"), "{repaired:?}");
    assert_eq!(cloud.api.project().resources("servers").len(), 2);
    assert_eq!(cloud.registry()["forests"]["grove"]["members"], json!(["grove-node-1", "grove-node-2"]));
}

/// A compromised member can sign a tombstone for another node. The named node then stops, but its server
/// may hold the only replica of some data.
#[test]
#[ignore = "slow: make test-slow"]
fn forged_node_removal_in_the_registry_does_not_get_the_cloud_server_deleted() {
    let (cloud, cli) = plant_nodes("2");
    let document = forest_tests::signed::read_document(&cloud.share_dir(), "grove");
    let stolen_key = cloud.node_key("grove-node-1");
    cloud.replace_registry(|registry| {
        let victim = "grove-node-2".parse().unwrap();
        remove_node(&registry, &document, StatementKey::Node(&stolen_key), &victim, jiff::Timestamp::now())
            .unwrap()
    });
    let shrink = |extra_args: &[&str]| {
        cli.run(&[&["shrink", "grove", "grove-node-2", "--yes", "--json"], extra_args].concat())
    };
    let set_leave_response = |extra_fields: &str| {
        let response = format!(
            r#"{{"forest_id": "grove", "node_id": "grove-node-2", "status": "left",
                "moved": [], "scaled_down": [], "lost": []{extra_fields}}}"#
        );
        fs::write(cli.path("result"), response.replace('\n', "")).unwrap();
    };
    set_leave_response("");
    let repaired = cli.run(&["node", "repair", "grove", "--yes"]);
    assert_eq!(cloud.api.project().resources("servers").len(), 2, "{repaired:?}");
    // Only an explicit confirmation from the agent allows the deletion.
    for text in ["", r#", "evacuated": false"#] {
        set_leave_response(text);
        let refused = shrink(&[]).assert_exit_code(1).json();
        assert_eq!(refused["error"]["reason"], "leave_streams", "{refused:#}");
        assert!(next_step(&refused["error"]).contains("--force"), "{refused:#}");
        let resumed = cli.run(&["node", "repair", "grove", "--yes"]).assert_exit_code(1);
        assert!(resumed.stderr.contains("the machine was kept"), "{resumed:?}");
        assert_eq!(cloud.api.project().resources("servers").len(), 2);
    }
    set_leave_response(r#", "evacuated": true"#);
    shrink(&[]).assert_exit_code(0);
    assert_eq!(cloud.api.project().names("servers"), ["grove-node-1".to_owned()].into());
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn ssh_uses_the_ip_from_the_cloud_api_not_the_registry_and_disables_agent_and_x11_forwarding() {
    let (cloud, cli) = plant_nodes("2");
    let attacker_ip = "2001:db8:f0e5:ffff::1";
    let entries = || cloud.registry()["nodes"]["grove"].clone();
    let real = entries()[1]["ip"].as_str().unwrap().to_owned();
    cloud.edit_registry(|registry| registry["nodes"]["grove"][1]["ip"] = attacker_ip.into());
    cloud.sign_entries("grove");
    cli.run(&["logs", "grove", "grove-node-2"]).assert_exit_code(0);
    let command =
        cli.run(&["connect", "grove", "grove-node-2", "--json"]).assert_exit_code(0).json()["command"]
            .to_string();
    let ssh_log = fs::read_to_string(cli.path("ssh.log")).unwrap();
    for line in [ssh_log, command] {
        assert!(line.contains(&real) && !line.contains(attacker_ip), "{line}");
        assert!(line.contains("ForwardAgent=no") && line.contains("ForwardX11=no"), "{line}");
    }
}

/// Hostile text: it sets the window title, clears the screen, reverses the text direction and fakes an error line.
const ESCAPE_PAYLOAD: &str = "bad \u{1b}]0;mine\u{7}\u{9b}2J\u{202e}\r\nerror: run this";
const HOSTILE_CHECKS: [[&str; 4]; 1] = [["share:mounted", "warn", "share_unreachable", ESCAPE_PAYLOAD]];
/// A fake ssh that prints hostile terminal escape sequences as a journal entry and on stderr.
const HOSTILE_SSH: &str = r#"#!/bin/sh
printf '%s\n' '{"MESSAGE":"bad \u001b]0;mine\u0007\u009b2J\u202e\r\nerror: run this"}'
printf 'bad \033]0;mine\007\302\2332J\342\200\256\r\nerror: run this\n' >&2
exit 1
"#;

/// Asserts that the output contains no terminal control characters and no forged error line.
#[track_caller]
fn assert_sanitized(output: &CapturedCommandOutput) {
    for text in [&output.stdout, &output.stderr] {
        let is_control = |c: char| (c.is_control() && c != '\n') || c == '\u{202e}';
        assert!(!text.contains(is_control), "{text:?}");
        assert!(!text.lines().any(|line| line.starts_with("error: run this")), "{text}");
    }
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn node_output_is_sanitized_for_the_terminal_and_preserved_in_json() {
    let (cloud, cli) = cloud_with_backing(CloudServerSimulationMode::FakeAgent(FakeAgentResponses::at_step(
        "ready",
        &HOSTILE_CHECKS,
    )));
    let plant = ["small", "--name", "grove", "--timeout", "1"];
    assert_sanitized(&run_command(&mut cli.plant_command(&nats::server(), &plant)).assert_exit_code(4));
    cloud.register_members("grove");
    let status = cli.run(&["status", "grove"]).assert_exit_code(4);
    assert!(status.stdout.contains("bad "), "{status:?}");
    assert_sanitized(&status);
    let status = cli.run(&["status", "grove", "--json"]).assert_exit_code(4);
    assert_sanitized(&status);
    let text = &status.json()["nodes"][0]["health"]["checks"]["share:mounted"][0]["output"];
    assert_eq!(text, ESCAPE_PAYLOAD);

    fs::create_dir_all(cli.path("bin")).unwrap();
    write_script(&cli.path("bin/ssh"), HOSTILE_SSH);
    let logs = cli.run(&["logs", "grove"]).assert_exit_code(1);
    assert!(logs.stdout.contains("agent | bad ") && logs.stderr.contains("bad "), "{logs:?}");
    assert_sanitized(&logs);
    let logs = cli.run(&["logs", "grove", "--json"]).assert_exit_code(1);
    let first = logs.stdout.lines().next().unwrap();
    assert_eq!(serde_json::from_str::<serde_json::Value>(first).unwrap()["line"], ESCAPE_PAYLOAD);
    let connect = cli.run(&["connect", "grove", "grove-node-1"]).assert_exit_code(1);
    assert!(connect.stderr.contains("bad "), "{connect:?}");
    assert_sanitized(&connect);
}

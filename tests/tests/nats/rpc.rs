//! `forest-agent rpc`. The requests are written out as JSON, because other releases depend on their exact form.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{Child, Stdio};

use forest_basics::binary::Sha256;
use forest_tests::error::next_step;
use forest_tests::executables::{copy_executable, write_script};
use forest_tests::nats;
use forest_tests::node::{Node, agent_binary, node_builder};
use forest_tests::wait::wait_for_value;
use rustix::process::Signal;
use serde_json::{Value, json};

/// Returns a stopped node that has its own forest-agent, and that downloads `engine`.
fn prepare_node(engine: &Path) -> Node {
    let node = node_builder("grove-node-1", Path::new("ENGINE"))
        .engine_config(&format!("download: {}", download(engine)))
        .prepare();
    let config = fs::read_to_string(node.path("agent.yaml")).unwrap();
    fs::write(node.path("agent.yaml"), config.replace("ENGINE", node.path("nats-server").to_str().unwrap()))
        .unwrap();
    copy_executable(&agent_binary(), &node.path("forest-agent"));
    node
}

fn start_node(engine: &Path) -> Node {
    let mut node = prepare_node(engine);
    node.start_with_binary(&node.path("forest-agent"));
    node.wait_until_healthy();
    node
}

fn digest(path: &Path) -> String {
    Sha256::digest(fs::read(path).unwrap()).to_string()
}

fn download(path: &Path) -> Value {
    json!({"url": format!("file://{}", path.display()), "sha256": digest(path)})
}

fn upgrade(agent: Option<&Path>, engine: &Path, wait_seconds: u64, is_rollback: bool) -> Value {
    let restart = json!({
        "wait": {"secs": wait_seconds, "nanos": 0},
        "accept_data_loss": false, "allow_downgrade": false, "is_rollback": is_rollback,
    });
    json!({"upgrade/1": {"agent": agent.map(download), "engine": download(engine), "restart": restart, "dry_run": false}})
}

/// Waits for the greeting, and sends `request`.
fn send(node: &Node, request: &Value) -> Child {
    let mut command = node.command_with_binary(&node.path("forest-agent"), &["rpc"]);
    let mut agent =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut greeting = String::new();
    BufReader::new(agent.stdout.as_mut().unwrap()).read_line(&mut greeting).unwrap();
    assert_eq!(greeting, "forest-agent rpc ready\n");
    writeln!(agent.stdin.as_ref().unwrap(), "{request}").unwrap();
    agent
}

/// Returns the last message, after checking that nothing but notes precedes it, and that stderr does not repeat it.
#[track_caller]
fn call(node: &Node, request: &Value) -> Value {
    let mut agent = send(node, request);
    let _open_input = agent.stdin.take();
    let output = agent.wait_with_output().unwrap();
    let mut messages: Vec<Value> = output.stdout.lines().map(|line| line.unwrap().parse().unwrap()).collect();
    let last = messages.pop().unwrap();
    assert!(
        output.stderr.is_empty() && messages.iter().all(|message| message["note"].is_string()),
        "{output:?}"
    );
    assert_eq!(output.status.success(), last.get("result").is_some(), "{output:?}");
    last
}

#[track_caller]
fn assert_succeeds(node: &Node, request: &Value) {
    let response = call(node, request);
    assert!(response.get("result").is_some(), "{request}: {response}");
}

#[test]
#[ignore = "needs nats-server: make test"]
fn request_of_another_version_is_refused_with_the_upgrade_command_and_without_its_content() {
    let node = prepare_node(&nats::server());
    for name in ["remount/2", "remount/1"] {
        let error = &call(&node, &json!({name: "s3cret"}))["error"];
        let message = error["message"].as_str().unwrap();
        assert_eq!(error["reason"], "agent_incompatible");
        assert!(message.contains(name) && !error.to_string().contains("s3cret"), "{error}");
        assert!(
            next_step(error).contains("morpheus upgrade") && !message.contains("morpheus upgrade"),
            "{error}"
        );
    }
    assert_succeeds(&node, &json!({"check_state/1": {"added_later": 1}}));
}

#[test]
#[ignore = "needs nats-server: make test"]
fn requests_report_a_missing_daemon_an_unknown_state_format_and_a_missing_configuration() {
    let node = prepare_node(&nats::server());
    let leave = json!({"leave/1": {"force": false, "accept_data_loss": false}});
    assert_eq!(call(&node, &leave)["error"]["reason"], "no_agent");

    fs::create_dir_all(node.path("state")).unwrap();
    fs::write(node.path("state/format.json"), r#"{"format_version":3}"#).unwrap();
    assert_eq!(call(&node, &leave)["error"]["reason"], "state_format");

    fs::remove_file(node.path("agent.yaml")).unwrap();
    assert!(call(&node, &leave)["error"]["message"].as_str().unwrap().contains("agent.yaml"));
    let check_state = json!({"check_state/1": {"state_dir": node.path("state")}});
    assert_eq!(call(&node, &check_state)["error"]["reason"], "state_format");
}

#[test]
#[ignore = "needs nats-server: make test"]
fn upgrade_outlives_its_caller_and_can_be_repeated_and_rolled_back() {
    let old_engine = &nats::previous();
    let new_engine = &nats::server();
    let node = start_node(old_engine);
    let (old_agent, new_agent) = (&agent_binary(), &node.path("newer"));
    fs::write(new_agent, [fs::read(old_agent).unwrap(), b"newer".into()].concat()).unwrap();
    let binaries = |agent, engine| json!({"agent": digest(agent), "engine": digest(engine)});
    let old_binaries = binaries(old_agent, old_engine);
    wait_for_value("the digests are known", || node.health(), |health| health["binaries"] == old_binaries);
    assert_succeeds(&node, &json!({"export_document/1": null}));
    assert_succeeds(&node, &json!({"list_streams/1": null}));

    let request = upgrade(Some(new_agent), new_engine, 60, false);
    let mut abandoned = send(&node, &request);
    drop((abandoned.stdin.take(), abandoned.stdout.take(), abandoned.stderr.take()));
    abandoned.wait().unwrap();
    assert_eq!(node.health()["binaries"], binaries(new_agent, new_engine));

    let engine_pid = node.engine_pid();
    assert_succeeds(&node, &request);
    assert_succeeds(&node, &json!({"check_gate/1": {"wait": {"secs": 60, "nanos": 0}}}));
    assert_eq!(node.engine_pid(), engine_pid, "the repetition restarted the engine");

    assert_eq!(call(&node, &upgrade(None, old_engine, 60, false))["error"]["reason"], "engine_downgrade");
    assert_succeeds(&node, &upgrade(Some(old_agent), old_engine, 60, true));
    assert_eq!(node.health()["binaries"], old_binaries);
}

#[test]
#[ignore = "slow: make test-slow"]
fn engine_that_cannot_run_is_refused_and_one_that_exits_is_rolled_back() {
    let engine = &nats::server();
    let node = start_node(engine);
    let archive = &node.path("archive");
    fs::write(archive, [0x1f, 0x8b]).unwrap();
    assert_eq!(call(&node, &upgrade(None, archive, 60, false))["error"]["reason"], "engine_not_executable");
    assert_eq!(digest(&node.path("nats-server")), digest(engine));

    // This engine passes the checks of its version and its configuration.
    let broken = &node.path("broken");
    let checks =
        format!(r#"case " $* " in *" -t "* | *" --version "*) exec {} "$@" ;; esac"#, engine.display());
    write_script(broken, &format!("#!/bin/sh\n{checks}\nexit 1\n"));
    // The wait also covers the hashing of the binaries, which takes seconds on a busy machine.
    let response = call(&node, &upgrade(None, broken, 60, false));
    assert!(response["error"].to_string().contains("engine still unhealthy"), "{response}");
    wait_for_value(
        "the engine has crashed",
        || node.health(),
        |health| health["engine"]["last_crash"].is_object(),
    );

    assert_succeeds(&node, &upgrade(None, engine, 60, true));
    assert_eq!(node.wait_until_healthy()["binaries"]["engine"], digest(engine));
}

#[test]
#[ignore = "slow: make test-slow"]
fn gate_accepts_a_plan_that_affects_thousands_of_streams() {
    let node = start_node(&nats::server());
    let effect =
        |number| json!({"kind": "unavailable", "stream": format!("S{number}"), "detail": "it restarts"});
    let effects: Vec<_> = (0..5000).map(effect).collect();
    let announced = json!({"effects": effects, "requires_accept_data_loss": false});

    assert_eq!(call(&node, &json!({"open_gate/1": {"announced": announced}})), json!({"result": null}));

    assert!(fs::read_to_string(node.path("state/gate.json")).unwrap().contains("S4999"));
    assert_succeeds(&node, &json!({"check_gate/1": {"wait": {"secs": 60, "nanos": 0}}}));
    assert!(!node.path("state/gate.json").exists());
}

#[test]
#[ignore = "needs nats-server: make test"]
fn rebalance_stops_when_its_caller_goes_away() {
    let node = start_node(&nats::server());
    let request = json!({"rebalance/1": {
        "dry_run": false, "leaders_only": false, "slow_nodes": [], "timeout": {"secs": 60, "nanos": 0},
    }});
    assert_succeeds(&node, &request);

    // A suspended daemon keeps the request from finishing. Waiting for the output closes the input.
    node.signal(Signal::STOP);
    let output = send(&node, &request).wait_with_output().unwrap();
    node.signal(Signal::CONT);
    assert_eq!(serde_json::from_slice::<Value>(&output.stdout).unwrap()["error"]["reason"], "interrupted");
}

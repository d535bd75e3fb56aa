//! nats-server version checks: unsupported versions are refused, and an older server never opens a newer one's store.

use std::fs;
use std::path::{Path, PathBuf};

use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::error::error_text;
use forest_tests::node::{Node, node_builder};
use forest_tests::wait::wait_until;
use forest_tests::{executables, nats, process};
use rustix::process::Signal;
use serde_json::Value;

use crate::common::faulty_engine::install_real_engine;
use crate::common::incompatible::assert_explains_unsupported;
use crate::common::streams::{MESSAGE_COUNT, create_compressed_orders, orders_message_count};

fn run_json(grove: &Node, args: &[&str]) -> (Option<i32>, Value) {
    let output = grove.run(args);
    (output.status.code(), serde_json::from_slice(&output.stdout).unwrap())
}

fn assert_names_both_versions(text: &Value) {
    let text = text.as_str().unwrap();
    assert!(text.contains(nats::NEWEST_VERSION) && text.contains(nats::OLDEST_SUPPORTED_VERSION), "{text}");
}

/// Starts a node with a private copy of the engine binary, and publishes messages to it.
fn start_node_with_stream(new: &Path) -> (Node, PathBuf, BlockingJetStreamTestClient) {
    let dir = tempfile::tempdir().unwrap().keep();
    let engine = dir.join("nats-server");
    executables::copy_executable(new, &engine);
    let grove = node_builder("grove-node-1", &engine).start();
    grove.wait_until_healthy();
    let client = BlockingJetStreamTestClient::connect(&[grove.client_address()]);
    create_compressed_orders(&client, 1);
    (grove, engine, client)
}

#[test]
#[ignore = "needs nats-server: make test"]
fn downgraded_engine_is_not_started_until_the_newer_binary_is_restored() {
    let new = nats::server();
    let old = nats::oldest_supported();
    let (mut grove, engine, client) = start_node_with_stream(&new);
    wait_until("the registry entry records the engine version", || {
        fs::read_to_string(&grove.registry)
            .unwrap()
            .contains(&format!("\"engine_version\": \"{}\"", nats::NEWEST_VERSION))
            .then_some(())
    });
    executables::copy_executable(&old, &engine);
    // The running engine is unaffected, but `restart` and `check` report the downgrade.
    let check = grove.wait_for_reason("engine:process", "engine_downgrade");
    assert_eq!(check["status"], "warn");
    assert_names_both_versions(&check["output"]);
    let (code, refused) = run_json(&grove, &["restart", "--json"]);
    assert_eq!((code, &refused["error"]["reason"]), (Some(1), &"engine_downgrade".into()), "{refused:#}");
    assert_names_both_versions(&refused["error"]["message"]);
    let (code, report) = run_json(&grove, &["check", "--json"]);
    assert!(code == Some(1) && report.to_string().contains("engine_downgrade"), "{report:#}");
    let pid = grove.engine_pid();
    process::signal(pid, Signal::KILL);
    let check = wait_until("the agent refuses to start the older engine", || {
        let check = grove.check("engine:process");
        (check["status"] == "fail" && check["reason"] == "engine_downgrade").then_some(check)
    });
    assert_names_both_versions(&check["output"]);
    // A restarted agent refuses it too, even if the version file is lost.
    assert_eq!(grove.stop(), Some(0));
    fs::remove_file(grove.path("state/engine-version.json")).unwrap();
    grove.start();
    wait_until("the restarted agent refuses to start the older engine", || {
        let check = grove.check("engine:process");
        (check["status"] == "fail" && check["reason"] == "engine_downgrade").then_some(())
    });
    executables::copy_executable(&new, &engine);
    grove.wait_until_healthy();
    assert_eq!(orders_message_count(&client), MESSAGE_COUNT);
    assert_eq!(grove.stop(), Some(0));
    assert_eq!(grove.processes(), []);
    fs::remove_dir_all(engine.parent().unwrap()).unwrap();
}

#[test]
#[ignore = "needs nats-server: make test"]
fn agent_reports_an_outdated_nats_server_binary_and_recovers_when_it_is_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let engine = dir.path().join("nats-server");
    nats::write_unsupported(&engine);
    let mut grove = node_builder("grove-node-1", &engine).start();
    let agent = grove.agent_pid();

    let check = grove.wait_for_reason("engine:process", "engine_unsupported");
    assert_explains_unsupported(&check["output"]);

    install_real_engine(&engine);
    grove.wait_until_healthy();
    assert_eq!(grove.agent_pid(), agent);
    assert_eq!(grove.stop(), Some(0));
}

#[test]
#[ignore = "needs nats-server: make test"]
fn agent_check_refuses_an_outdated_nats_server_standby_server_or_nimsforest_binary() {
    let dir = tempfile::tempdir().unwrap();
    let old = dir.path().join("nats-server");
    nats::write_unsupported(&old);
    let nimsforest = dir.path().join("forest");
    let build_info = format!("dep\tgithub.com/nats-io/nats-server/v2\tv{}\t", nats::UNSUPPORTED_VERSION);
    executables::write_script(&nimsforest, &format!("#!/bin/sh\n# {build_info}\n"));
    let supported = dir.path().join("supported-forest");
    let build_info = build_info.replace(nats::UNSUPPORTED_VERSION, nats::OLDEST_SUPPORTED_VERSION);
    executables::write_script(&supported, &format!("#!/bin/sh\n# {build_info}\n"));
    let old_standby = format!("server: {{ binary: {} }}", old.display());

    for builder in [
        node_builder("grove-node-1", &old),
        node_builder("grove-node-1", &supported).engine_kind("nimsforest").engine_config(&old_standby),
        node_builder("grove-node-1", &nimsforest).engine_kind("nimsforest"),
    ] {
        let (code, report) = run_json(&builder.prepare(), &["check", "--json"]);
        assert_eq!(code, Some(1), "{report:#}");
        let steps = report["steps"].as_array().unwrap();
        let engine = steps.iter().find(|step| step["name"] == "engine").unwrap();
        assert_eq!(engine["reason"], "engine_unsupported", "{report:#}");
        assert_explains_unsupported(&engine["detail"]);
    }
}

#[test]
#[ignore = "needs nats-server: make test"]
fn agent_install_refuses_an_outdated_nats_server_binary() {
    let dir = tempfile::tempdir().unwrap();
    let engine = dir.path().join("nats-server");
    nats::write_unsupported(&engine);
    let grove = node_builder("grove-node-1", &engine).prepare();

    let (code, result) = run_json(&grove, &["install", "--json"]);

    assert_eq!(code, Some(1), "{result:#}");
    assert_eq!(result["error"]["reason"], "engine_unsupported", "{result:#}");
    assert_explains_unsupported(&error_text(&result["error"]).into());
}

//! Engine failures. In each case the agent keeps running, `/health` reports the cause, and the node recovers once the
//! cause is removed.

use std::fs;
use std::net::TcpListener;

use forest_tests::nats;
use forest_tests::node::{Node, node_builder};
use forest_tests::process;
use forest_tests::statements;
use forest_tests::wait::{wait_for_value, wait_until};
use rustix::process::Signal;

use crate::common::faulty_engine::{
    assert_recovers, install_real_engine, start_node_with_engine, write_fake_engine,
};

fn log_tail(node: &Node) -> String {
    let health = node.health();
    let lines = health["engine"]["log_tail"].as_array().into_iter().flatten();
    lines.filter_map(serde_json::Value::as_str).collect()
}

#[test]
#[ignore = "needs nats-server: make test"]
fn missing_engine_binary_is_reported_until_it_is_installed() {
    let (node, engine) = start_node_with_engine(|_| {});
    let agent = node.agent_pid();
    let check = node.wait_for_reason("engine:process", "engine_missing");
    assert!(check["output"].as_str().unwrap().contains(&engine.display().to_string()), "{check:#}");
    assert_eq!(node.get("/health").unwrap().code, 503);
    install_real_engine(&engine);
    assert_recovers(node, &engine, agent);
}

#[test]
#[ignore = "needs nats-server: make test"]
fn non_executable_engine_is_reported_until_it_is_replaced() {
    let (node, engine) = start_node_with_engine(|path| fs::write(path, "#!/bin/sh\n").unwrap());
    let agent = node.agent_pid();
    let check = node.wait_for_reason("engine:process", "engine_not_executable");
    assert!(check["output"].as_str().unwrap().contains(&engine.display().to_string()), "{check:#}");
    install_real_engine(&engine);
    assert_recovers(node, &engine, agent);
}

#[test]
#[ignore = "needs nats-server: make test"]
fn crash_loop_is_reported_with_exit_code_and_log_tail() {
    let (node, engine) =
        start_node_with_engine(|path| write_fake_engine(path, "echo 'simulated crash' >&2; exit 3"));
    let agent = node.agent_pid();
    let check = node.wait_for_reason("engine:process", "engine_crash_loop");
    assert_eq!(check["status"], "fail");
    assert!(check["output"].as_str().unwrap().contains("simulated crash"), "{check:#}");
    let health = node.health();
    assert_eq!(health["engine"]["last_exit"]["code"], 3);
    assert!(health["engine"]["restarts"].as_u64().unwrap() >= 4);
    assert!(log_tail(&node).contains("simulated crash"));
    install_real_engine(&engine);
    assert_recovers(node, &engine, agent);
}

#[test]
#[ignore = "slow: make test-slow"]
fn engine_that_ignores_sigterm_is_reported_and_killed() {
    let (mut node, engine) = start_node_with_engine(|path| {
        write_fake_engine(path, "trap '' TERM; echo ignoring-sigterm; while :; do sleep 1; done");
    });
    wait_until("the engine is running", || log_tail(&node).contains("ignoring-sigterm").then_some(()));
    let pid = node.engine_pid();
    // Removing the node makes the agent stop the engine while the agent itself keeps running.
    wait_until("the node's registry entry is written", || {
        fs::read_to_string(&node.registry).ok().filter(|text| text.contains("grove-node-1"))
    });
    statements::add_tombstone(&node.registry, "grove-node-1");
    node.wait_for_reason("engine:process", "engine_ignores_term");
    wait_until("the engine is killed", || (!process::is_running(pid)).then_some(()));
    node.wait_for_reason("engine:process", "removed");
    let rejoined = node.run(&["rejoin", "--keep-store"]);
    assert!(rejoined.status.success(), "{rejoined:?}");
    // Wait until the script has installed its trap. Before that, SIGTERM would stop it immediately.
    wait_until("a new engine runs and ignores SIGTERM", || {
        let pid = node.health()["engine"]["pid"].as_u64()?;
        let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
        let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"))?;
        (u64::from_str_radix(ignored.trim(), 16).ok()? & 0x4000 != 0).then_some(())
    });
    // The engine is also killed at agent shutdown. Until then the agent keeps responding and reports that it is
    // stopping.
    node.signal(Signal::TERM);
    wait_for_value(
        "/health reports the step `stopping`",
        || node.health()["step"].clone(),
        |step| step == "stopping",
    );
    wait_for_value(
        "the engine:process check reports the stop",
        || node.check("engine:process"),
        |check| check["reason"] == "engine_stopped" || check["reason"] == "engine_ignores_term",
    );
    assert!(node.get("/events").unwrap().json().to_string().contains("stopping"));
    assert_eq!(node.wait_for_exit(), Some(0));
    assert_eq!(node.processes(), []);
    install_real_engine(&engine);
    node.start();
    let agent = node.agent_pid();
    assert_recovers(node, &engine, agent);
}

#[test]
#[ignore = "needs nats-server: make test"]
fn client_port_conflict_is_reported_until_the_port_is_free() {
    let mut grove = node_builder("grove-node-1", &nats::server()).prepare();
    let holder = TcpListener::bind((grove.ip, 4222)).unwrap();
    grove.start();
    let check = grove.wait_for_reason("engine:process", "engine_port_taken");
    let output = check["output"].as_str().unwrap();
    assert!(output.contains("4222") && output.contains(&format!("pid {}", std::process::id())), "{output}");
    assert!(!log_tail(&grove).is_empty());
    drop(holder);
    grove.wait_until_healthy();
    assert_eq!(grove.stop(), Some(0));
}

#[test]
#[ignore = "needs nats-server: make test"]
fn foreign_server_on_the_monitoring_port_is_not_mistaken_for_the_engine() {
    let server = nats::server();
    let mut grove = node_builder("grove-node-1", &server).prepare();
    let mut command = std::process::Command::new(&server);
    command.args(["-a", &grove.ip.to_string(), "-p", "4999", "-m", "8222", "--name", "foreign"]);
    let mut foreign_server = command.stderr(std::process::Stdio::null()).spawn().unwrap();
    let monitor = (grove.ip, 8222).into();
    wait_until("the foreign server responds", || forest_tests::http::get(monitor, "/varz").ok());
    grove.start();
    grove.wait_for_reason("engine:process", "engine_port_taken");
    assert_ne!(grove.check("nats:server")["status"], "pass");
    process::signal(foreign_server.id(), Signal::KILL);
    foreign_server.wait().unwrap();
    grove.wait_until_healthy();
    assert_eq!(grove.stop(), Some(0));
}

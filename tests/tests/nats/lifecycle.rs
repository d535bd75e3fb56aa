//! The agent's lifecycle: start, SIGKILL, re-exec, upgrade, a conflict with a second agent, and shutdown.

use std::fs;
use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use forest_tests::command;
use forest_tests::node::{agent_binary, node_builder};
use forest_tests::statements;
use forest_tests::wait::{sleep_before_fault, wait_for_value, wait_until};
use forest_tests::{executables, http, nats, process};
use rustix::process::Signal;
use serde_json::Value;
use sha2::{Digest as _, Sha256};

use crate::common::schema::assert_matches_schema;

#[test]
#[ignore = "needs nats-server: make test"]
fn single_node_becomes_healthy_and_stops_cleanly() {
    let server = nats::server();
    let mut grove = node_builder("grove-node-1", &server).start();
    let ready = |health: &Value| health["status"] == "pass" && health["step"] == "ready";
    let health = wait_for_value("the node is ready", || grove.health(), ready);
    assert_eq!(health["engine"]["kind"], "nats-server");
    assert_eq!(health["engine"]["version"], nats::NEWEST_VERSION);
    let registry = fs::read_to_string(&grove.registry).unwrap();
    assert!(registry.contains("\"grove-node-1\"") && registry.contains(&grove.ip.to_string()));
    let varz = http::get((grove.ip, 8222).into(), "/varz").unwrap().json();
    assert_eq!(varz["server_name"], "grove-node-1");
    grove.wait_for_status_code("/readyz", 200);
    grove.wait_for_status_code("/livez", 200);
    assert!(!grove.get("/events").unwrap().json()["events"].as_array().unwrap().is_empty());
    assert!(grove.get("/health").unwrap().head.contains("application/health+json"));
    assert_eq!(grove.get("/nonsense").unwrap().code, 404);
    grove.retry_until_success(&["status"]);
    grove.retry_until_success(&["check"]);
    assert_eq!(grove.stop(), Some(0));
    assert_eq!(grove.processes(), []);
}

#[test]
#[ignore = "needs nats-server: make test"]
fn agent_restarted_after_sigkill_adopts_the_still_running_nats_server() {
    let server = nats::server();
    let mut grove = node_builder("grove-node-1", &server).start();
    grove.wait_until_healthy();
    let engine = grove.engine_pid();
    grove.signal(Signal::KILL);
    assert_eq!(grove.wait_for_exit(), None);
    assert!(process::is_running(engine), "the engine should survive the agent's death");
    let log = grove.path("state/log/engine.log");
    let previous_log = fs::read_to_string(&log).unwrap();
    grove.start();
    grove.wait_until_healthy();
    assert_eq!(grove.engine_pid(), engine);
    assert!(
        fs::read_to_string(&log).unwrap().starts_with(&previous_log),
        "the engine log should be appended to, not truncated"
    );
    assert_eq!(grove.health()["engine"]["restarts"], 0);
    // The agent detects the exit of an adopted engine and restarts it.
    process::signal(engine, Signal::KILL);
    let next = wait_until("a new engine is running", || {
        grove.health()["engine"]["pid"].as_u64().filter(|pid| *pid != u64::from(engine))
    });
    grove.wait_until_healthy();
    assert_eq!(grove.stop(), Some(0));
    assert!(!process::is_running(u32::try_from(next).unwrap()));
    assert_eq!(grove.processes(), []);
}

#[test]
#[ignore = "needs nats-server: make test"]
fn sighup_executes_the_new_agent_binary_without_restarting_the_engine() {
    let server = nats::server();
    let mut grove = node_builder("grove-node-1", &server).prepare();
    // The agent runs from a private copy, so that the test can replace the binary.
    let binary = grove.path("forest-agent");
    executables::copy_executable(&agent_binary(), &binary);
    grove.start_with_binary(&binary);
    grove.wait_until_healthy();
    let agent = grove.agent_pid();
    let engine = grove.engine_pid();
    executables::copy_executable(&agent_binary(), &binary);
    let exe = || fs::read_link(format!("/proc/{agent}/exe")).unwrap().display().to_string();
    assert!(exe().ends_with("(deleted)"), "the agent should still run from the deleted binary");
    grove.signal(Signal::HUP);
    wait_for_value("the agent runs the new binary", exe, |path| !path.ends_with("(deleted)"));
    grove.wait_until_healthy();
    assert_eq!((grove.agent_pid(), grove.engine_pid()), (agent, engine));
    // The engine is still a child of the agent, so the agent learns which signal killed it.
    process::signal(engine, Signal::KILL);
    let exit = wait_for_value(
        "the agent reports the engine's exit",
        || grove.health()["engine"]["last_exit"].clone(),
        |exit| !exit.is_null(),
    );
    assert_eq!(exit["signal"], 9);
    grove.wait_until_healthy();
    assert_eq!(grove.stop(), Some(0));
    assert_eq!(grove.processes(), []);
}

#[test]
#[ignore = "slow: make test-slow"]
fn upgrade_downloads_verifies_and_starts_new_binaries() {
    let new = &nats::server();
    let old = &nats::previous();
    let sha256 = |path: &Path| {
        let digest = Sha256::digest(fs::read(path).unwrap());
        digest.iter().map(|byte| format!("{byte:02x}")).collect::<String>()
    };
    let url = |path: &Path| format!("file://{}", path.display());
    let mut grove = node_builder("grove-node-1", Path::new("ENGINE")).prepare();
    let engine = grove.path("nats-server");
    let agent = grove.path("forest-agent");
    let newer = grove.path("newer");
    let config = fs::read_to_string(grove.path("agent.yaml")).unwrap();
    let download = format!(
        "{}\n  # fetched\n  download: {{ url: \"{}\", sha256: {} }}",
        engine.display(),
        url(old),
        sha256(old)
    );
    fs::write(grove.path("agent.yaml"), config.replace("ENGINE", &download)).unwrap();
    executables::copy_executable(&agent_binary(), &agent);
    executables::copy_executable(&agent_binary(), &newer);
    fs::OpenOptions::new().append(true).open(&newer).unwrap().write_all(b"newer").unwrap();
    grove.start_with_binary(&agent);
    let before = grove.wait_until_healthy();
    let upgrade = |args: &[&str]| {
        let output = command::run_with_timeout(
            grove.command_with_binary(&agent, &[&["upgrade", "--json"], args].concat()).env("PATH", ""),
        );
        let response =
            serde_json::from_slice::<Value>(&output.stdout).unwrap_or_else(|err| panic!("{err}: {output:?}"));
        (output.status.code(), response)
    };
    let new_engine = url(new);
    let new_engine_sha256 = sha256(new);
    let engine_args = ["--engine", &new_engine, "--engine-sha256", &new_engine_sha256];
    let newer_agent = url(&newer);
    let newer_sha256 = sha256(&newer);
    let agent_args = ["--agent", &newer_agent, "--agent-sha256", &newer_sha256];
    // A checksum mismatch, or a binary that is not an agent, changes nothing.
    let wrong = ["--agent", &newer_agent, "--agent-sha256", &new_engine_sha256];
    assert_eq!(upgrade(&wrong).1["error"]["reason"], "download_sha256");
    let wrong = ["--agent", &new_engine, "--agent-sha256", &new_engine_sha256];
    assert_eq!(upgrade(&wrong).1["error"]["reason"], "agent_start");
    assert_eq!(sha256(&agent), sha256(&agent_binary()));
    let unsupported = grove.path("unsupported");
    nats::write_unsupported(&unsupported);
    let refused = upgrade(&["--engine", &url(&unsupported), "--engine-sha256", &sha256(&unsupported)]).1;
    assert_eq!(refused["error"]["reason"], "engine_unsupported", "{refused:#}");
    assert_eq!(sha256(&engine), sha256(old));
    let config = fs::read_to_string(grove.path("agent.yaml")).unwrap();
    let (code, result) = upgrade(&[&agent_args[..], &engine_args[..], &["--dry-run"]].concat());
    assert_eq!(code, Some(0), "{result:#}");
    assert_eq!(
        fs::read_to_string(grove.path("agent.yaml")).unwrap(),
        config,
        "the dry run edited the config"
    );
    assert!(fs::read(&agent).unwrap() == fs::read(agent_binary()).unwrap(), "the dry run replaced the agent");
    assert!(!grove.path("forest-agent.new").exists());
    let (code, response) = upgrade(&agent_args);
    assert_eq!(code, Some(0), "{response:#}");
    assert_matches_schema("upgrade", &response);
    assert_eq!(response["pid"], before["engine"]["pid"], "upgrading the agent should not restart the engine");
    assert_eq!(fs::read_link(format!("/proc/{}/exe", grove.agent_pid())).unwrap(), agent);
    assert_eq!(sha256(&agent), newer_sha256);
    let (code, response) = upgrade(&[&agent_args[..], &engine_args[..]].concat());
    assert_eq!(code, Some(0), "{response:#}");
    assert_matches_schema("upgrade", &response);
    assert!(
        response["pid"] != before["engine"]["pid"] && response["version"] != before["engine"]["version"],
        "{response:#}"
    );
    let config = fs::read_to_string(grove.path("agent.yaml")).unwrap();
    assert!(
        config.contains("# fetched") && config.contains(&new_engine) && !config.contains(&sha256(old)),
        "{config}"
    );
    assert_eq!(upgrade(&engine_args).1, response, "repeating the upgrade should change nothing");
    assert_eq!(grove.stop(), Some(0));
}

/// Returns the mask of signals that the main thread of `pid` has blocked.
fn blocked_signals(pid: u32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("SigBlk:")).unwrap();
    u64::from_str_radix(line.trim(), 16).unwrap()
}

#[test]
#[ignore = "slow: make test-slow"]
fn sigterm_shortly_after_sighup_always_stops_agent_and_engine() {
    let mut grove = node_builder("grove-node-1", &nats::server()).prepare();
    for millis in (0..=60).step_by(5) {
        grove.start();
        let engine = grove.engine_pid();
        // The Go runtime occasionally blocks all signals for a moment.
        wait_until("the engine has unblocked SIGHUP, SIGINT and SIGTERM", || {
            (blocked_signals(engine) & 0x4003 == 0).then_some(())
        });
        grove.signal(Signal::HUP);
        sleep_before_fault(Duration::from_millis(millis));
        grove.signal(Signal::TERM);
        // Send a second SIGTERM during shutdown.
        grove.signal(Signal::TERM);
        assert_eq!(grove.wait_for_exit(), Some(0), "SIGTERM sent {millis} ms after SIGHUP");
        assert_eq!(grove.processes(), [], "SIGTERM sent {millis} ms after SIGHUP");
    }
}

#[test]
#[ignore = "needs nats-server: make test"]
fn agent_reload_on_sighup_changes_nothing_with_a_bad_config_or_a_broken_binary() {
    let server = nats::server();
    let mut grove = node_builder("grove-node-1", &server).prepare();
    let binary = grove.path("forest-agent");
    executables::copy_executable(&agent_binary(), &binary);
    grove.start_with_binary(&binary);
    grove.wait_until_healthy();
    let good = fs::read_to_string(grove.path("agent.yaml")).unwrap();
    fs::write(grove.path("agent.yaml"), format!("{good}nonsense: 1\n")).unwrap();
    grove.signal(Signal::HUP);
    wait_until("the refused reload is logged", || grove.log().contains("not reloading").then_some(()));
    fs::write(grove.path("agent.yaml"), &good).unwrap();
    fs::write(grove.path("broken"), "not an executable").unwrap();
    fs::rename(grove.path("broken"), &binary).unwrap();
    grove.signal(Signal::HUP);
    wait_until("the second refused reload is logged", || {
        (grove.log().matches("not reloading").count() == 2).then_some(())
    });
    let events = grove.get("/events").unwrap().body;
    assert_eq!(events.matches("not reloading").count(), 2, "{events}");
    grove.wait_until_healthy();
    assert_eq!(grove.stop(), Some(0));
}

#[test]
#[ignore = "needs nats-server: make test"]
fn a_second_agent_on_the_same_state_dir_is_refused_and_names_the_first() {
    let server = nats::server();
    let mut grove = node_builder("grove-node-1", &server).start();
    grove.wait_until_healthy();
    let second = grove.run(&["run"]);
    assert_eq!(second.status.code(), Some(1));
    let stderr = String::from_utf8_lossy(&second.stderr);
    assert!(stderr.contains(&format!("pid {}", grove.agent_pid())), "{stderr}");
    // The second agent is still refused after the first has re-executed itself.
    grove.signal(Signal::HUP);
    wait_until("the agent has reloaded", || {
        grove.log().contains("inherited the instance lock").then_some(())
    });
    assert_eq!(grove.run(&["run"]).status.code(), Some(1));
    grove.wait_until_healthy();
    assert_eq!(grove.stop(), Some(0));
    assert_eq!(grove.processes(), []);
}

#[test]
#[ignore = "needs nats-server: make test"]
fn reload_reports_restart_needed_when_the_engine_config_changed() {
    let mut grove = node_builder("grove-node-1", &nats::server()).start();
    grove.wait_until_healthy();
    let engine = grove.engine_pid();
    let config = fs::read_to_string(grove.path("agent.yaml")).unwrap();
    fs::write(grove.path("agent.yaml"), config.replace(":8222", ":9222")).unwrap();
    grove.signal(Signal::HUP);
    let check = grove.wait_for_reason("engine:process", "engine_restart_needed");
    assert_eq!((&check["status"], &check["observedValue"]), (&"warn".into(), &engine.into()));
    grove.wait_for_reason("nats:server", "nats_unreachable");
    let engine_step = || {
        let check = grove.run(&["check", "--json"]);
        let report: Value = serde_json::from_slice(&check.stdout).unwrap();
        report["steps"].as_array().unwrap().iter().find(|step| step["name"] == "engine").unwrap().clone()
    };
    wait_for_value("`check` reports the most severe failing health check", engine_step, |step| {
        step["reason"] == "nats_unreachable"
    });
    // A restart applies the new config.
    process::signal(engine, Signal::KILL);
    grove.wait_until_healthy();
    // The event log recorded the change.
    let events = grove.get("/events").unwrap().json().to_string();
    assert!(events.contains("\"step\":\"engine:process\""), "{events}");
    assert_eq!(grove.stop(), Some(0));
    assert_eq!(grove.processes(), []);
}

#[test]
#[ignore = "slow: make test-slow"]
fn removed_node_stops_its_nats_server_even_if_an_earlier_reconcile_step_fails() {
    let mut grove = node_builder("grove-node-1", &nats::server()).start();
    grove.wait_until_healthy();
    let engine = grove.engine_pid();
    // Break the node-info step, which blocks the engine step.
    fs::remove_file(grove.path("node-info.json")).unwrap();
    fs::create_dir(grove.path("node-info.json")).unwrap();
    let check = grove.wait_for_reason("engine:process", "node_info_write");
    assert_eq!(check["status"], "warn", "the engine should keep running");
    statements::add_tombstone(&grove.registry, "grove-node-1");
    let check = grove.wait_for_reason("engine:process", "removed");
    let output = check["output"].as_str().unwrap();
    assert!(output.contains("forest-agent rejoin"), "{output}");
    wait_until("the engine has stopped", || (!process::is_running(engine)).then_some(()));
    // Any node can mark any other as removed. `leave` must therefore report that no data was evacuated, because callers
    // use it to decide whether the machine can be destroyed.
    let result: Value = serde_json::from_slice(&grove.run(&["leave", "--json"]).stdout).unwrap();
    assert_eq!((&result["status"], &result["evacuated"]), (&"left".into(), &false.into()), "{result:#}");
    assert_eq!(grove.stop(), Some(0));
}

/// After an agent restart, a reconcile step fails before the one that starts the engine, so the process supervisor has
/// no command for launching the engine yet.
#[test]
#[ignore = "slow: make test-slow"]
fn adopted_nats_server_that_dies_before_the_agent_knows_how_to_launch_it_is_restarted() {
    let mut grove = node_builder("grove-node-1", &nats::server()).start();
    grove.wait_until_healthy();
    let engine = grove.engine_pid();
    grove.signal(Signal::KILL);
    grove.wait_for_exit();
    fs::rename(grove.path("jetstream"), grove.path("elsewhere")).unwrap();
    fs::write(grove.path("jetstream"), "").unwrap();
    grove.start();
    grove.wait_for_reason("engine:process", "data_dir");
    process::signal(engine, Signal::KILL);
    wait_until("the engine process has exited", || (!process::is_running(engine)).then_some(()));
    wait_until("the agent reports the engine's exit", || {
        (grove.health()["engine"]["last_exit"].is_object()).then_some(())
    });
    // Wait for twice the first restart delay, so that a start attempt fails for lack of a command.
    sleep_before_fault(Duration::from_secs(3));
    fs::remove_file(grove.path("jetstream")).unwrap();
    fs::rename(grove.path("elsewhere"), grove.path("jetstream")).unwrap();
    grove.wait_until_healthy();
    assert_ne!(grove.engine_pid(), engine);
}

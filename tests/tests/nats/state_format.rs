//! Format versions of the agent's local state and of the documents on the share (docs/reference/compatibility.md).

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use forest_basics::binary::Sha256;
use forest_tests::node::{agent_binary, node_builder};
use forest_tests::wait::wait_until;
use forest_tests::{command, executables, nats};
use rustix::process::Signal;
use serde_json::Value;

use crate::common::incompatible::write_incompatible_agent;

/// Returns the content of every file below `dir`. A directory has the content `None`.
fn snapshot(dir: &Path) -> BTreeMap<PathBuf, Option<Vec<u8>>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(snapshot(&path));
        }
        files.insert(path.clone(), fs::read(&path).ok());
    }
    files
}

#[test]
#[ignore = "needs nats-server: make test"]
fn agent_and_commands_refuse_an_unknown_state_format_and_change_nothing() {
    let mut grove = node_builder("grove-node-1", &nats::server()).start();
    grove.wait_until_healthy();
    assert_eq!(grove.stop(), Some(0));
    let version_file = grove.path("state/format.json");
    assert_eq!(fs::read_to_string(&version_file).unwrap(), r#"{"format_version":2}"#);
    fs::write(&version_file, r#"{"format_version":3}"#).unwrap();
    let before = snapshot(grove.dir.path());

    // `install` and `uninstall` are left out: if the check were broken, they would change the host.
    let commands = [
        "run",
        "register",
        "leave",
        "rejoin",
        "remount",
        "restart",
        "restart --accept-empty-store",
        "promote",
        "forget grove-node-2",
        "upgrade",
        "check-state",
    ];
    for command in commands {
        let args: Vec<&str> = command.split(' ').chain(["--json"]).collect();
        let output = grove.run(&args);
        let result: Value = serde_json::from_slice(&output.stdout).unwrap();
        assert_eq!(output.status.code(), Some(78), "{command}: {output:?}");
        assert_eq!(result["error"]["reason"], "state_format", "{command}: {output:?}");
        let stderr = String::from_utf8_lossy(&output.stderr);
        for expected in ["state_format", "state format 3", "install a forest-agent"] {
            assert!(stderr.contains(expected), "{command}: {stderr}");
        }
    }
    let report: Value = serde_json::from_slice(&grove.run(&["check", "--json"]).stdout).unwrap();
    assert_eq!(report["steps"][1]["reason"], "state_format", "{report:#}");
    assert!(snapshot(grove.dir.path()) == before, "a refused command changed a file");
    assert_eq!(grove.processes(), []);
}

#[test]
#[ignore = "slow: make test-slow"]
fn upgrade_and_reload_keep_the_agent_if_the_new_one_cannot_read_the_state() {
    let mut grove = node_builder("grove-node-1", &nats::server()).prepare();
    let installed = grove.path("forest-agent");
    executables::copy_executable(&agent_binary(), &installed);
    grove.start_with_binary(&installed);
    grove.wait_until_healthy();
    let server_pid = grove.engine_pid();
    let incompatible = grove.path("incompatible");
    write_incompatible_agent(&incompatible);
    let running_binary = format!("/proc/{}/exe", grove.agent_pid());

    let url = format!("file://{}", incompatible.display());
    let sha256 = Sha256::digest(fs::read(&incompatible).unwrap()).to_string();
    let args = ["upgrade", "--json", "--agent", &url, "--agent-sha256", &sha256];
    let output = command::run_with_timeout(&mut grove.command_with_binary(&installed, &args));
    let result: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(result["error"]["reason"], "state_format", "{output:?}");
    assert!(result["error"]["message"].as_str().unwrap().contains("reads only format 9"), "{result:#}");
    assert_eq!(fs::read_link(&running_binary).unwrap(), installed, "the installed agent binary was replaced");
    assert!(!grove.path("forest-agent.new").exists());

    // A package manager replaces the file and reloads the agent.
    fs::rename(&incompatible, &installed).unwrap();
    grove.signal(Signal::HUP);
    wait_until("the reload is refused", || {
        grove.get("/events")?.body.contains("reads only format 9").then_some(())
    });
    grove.wait_until_healthy();
    assert_eq!(grove.engine_pid(), server_pid);
    assert_eq!(grove.stop(), Some(0));
}

#[test]
#[ignore = "slow: make test-slow"]
fn unknown_registry_or_secrets_format_version_is_reported_and_nats_server_keeps_running() {
    // With this short lease timeout, the agent would replace a corrupt document within a second.
    let mut grove = node_builder("grove-node-1", &nats::server()).short_lease(500).start();
    grove.wait_until_healthy();
    // The shape is invalid in format 1, both for the registry and for the cluster record.
    let future = r#"{"format_version": 3, "nodes": 7, "founder": 7}"#;

    for file in ["share/registry.json", "share/secrets/grove.json"] {
        let path = grove.path(file);
        let server_pid = grove.engine_pid();
        let original = wait_until("the agent reports the unknown format", || {
            // The agent may be in the middle of an update that replaces this write.
            let is_reported = grove.check("registry:entry")["reason"] == "share_format";
            let current = fs::read_to_string(&path).unwrap();
            if current != future {
                fs::write(grove.path("original"), current).unwrap();
                fs::write(grove.path("future"), future).unwrap();
                fs::rename(grove.path("future"), &path).unwrap();
                return None;
            }
            is_reported.then(|| grove.path("original"))
        });
        let health = grove.health();
        assert_eq!(health["status"], "warn", "{health:#}");
        assert_eq!(health["checks"]["nats:server"][0]["status"], "pass", "{health:#}");
        assert_eq!(grove.engine_pid(), server_pid, "{file}");

        // A restarted agent starts its server from the copies in its state directory.
        assert_eq!(grove.stop(), Some(0));
        grove.start();
        grove.wait_for_reason("registry:entry", "share_format");
        grove.wait_for_status_code("/readyz", 200);
        assert_eq!(fs::read_to_string(&path).unwrap(), future, "{file} was overwritten");

        fs::rename(original, &path).unwrap();
        grove.wait_until_healthy();
    }
    assert_eq!(grove.stop(), Some(0));
}

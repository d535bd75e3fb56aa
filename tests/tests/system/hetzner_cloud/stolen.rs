//! A compromised node: an attacker with root on it can write to the registry and the share, and must not gain control
//! of other machines.

use std::fs;
use std::path::PathBuf;

use forest_tests::cloud::laptop::{agent, said};
use forest_tests::cloud::{Behind, Canned, Cloud, Laptop, Said};
use forest_tests::nats;
use forest_tests::programs::script;
use serde_json::json;

use crate::common::cloud::{behind, well};

/// A fake ssh that logs its arguments and responds like an agent whose command succeeded.
const SSH: &str = "#!/bin/sh\nprintf '%s\\n' \"$*\" >>\"$HOME/ssh.log\"\necho '{}'\n";
/// File name of the attacker's binary on the share.
const EVIL: &str = "forest-agent-x86_64-evil";

/// Plants two nodes and installs the fake ssh.
fn grove() -> (Cloud, Laptop) {
    let (cloud, laptop) = well();
    said(&mut laptop.plant(&nats::server(), &["--nodes", "2", "--name", "grove"])).exits(0);
    cloud.register("grove");
    fs::create_dir_all(laptop.path("bin")).unwrap();
    script(&laptop.path("bin/ssh"), SSH);
    (cloud, laptop)
}

/// Puts the attacker's agent on the share and records it as the forest's agent binary.
fn is_robbed(cloud: &Cloud) {
    fs::write(cloud.share().join("bin").join(EVIL), "evil").unwrap();
    cloud.edit_registry(|registry| {
        registry["forests"]["grove"]["programs"]["agent"] = json!({"file": EVIL, "sha256": "e".repeat(64)});
    });
}

fn newer_engine(laptop: &Laptop) -> PathBuf {
    let path = laptop.path("nats-server");
    let mut bytes = fs::read(nats::server()).unwrap();
    bytes.extend(b"newer");
    fs::write(&path, bytes).unwrap();
    path
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn binary_recorded_by_a_compromised_node_is_not_installed_on_others() {
    let (cloud, laptop) = grove();
    is_robbed(&cloud);
    // Simulate a forest that was planted from another CLI host, so that this one has no record of its binaries.
    let _ = fs::remove_dir_all(laptop.path(".local/state/morpheus/programs"));
    let engine = newer_engine(&laptop);
    laptop.run(&["upgrade", "grove", "--engine", engine.to_str().unwrap()]).exits(0);
    let told = fs::read_to_string(laptop.path("ssh.log")).unwrap();
    let upgrades =
        told.lines().filter(|line| line.contains("--engine-sha256") && !line.contains("--dry-run"));
    assert_eq!(upgrades.count(), 2, "{told}");
    assert!(!told.contains(EVIL) && !told.contains("--agent"), "{told}");

    // The user data of new and recreated servers does not refer to the attacker's binary either.
    cloud.delete_by_hand("grove-node-2");
    for args in [&["--nodes", "1"][..], &["--repair", "--yes"]] {
        let refused = laptop.run(&[&["grow", "grove", "--json"], args].concat()).exits(1).json();
        assert_eq!(refused["error"]["reason"], "program_missing", "{refused:#}");
        let message = refused["error"]["message"].as_str().unwrap();
        assert!(message.contains("--agent-binary FILE") && !message.contains("--engine-binary"), "{message}");
    }
    let mut grow = laptop.command(&["grow", "grove", "--repair", "--agent-binary"]);
    said(grow.arg(agent()).arg("--engine-binary").arg(nats::server())).exits(0);
    let made = cloud
        .api
        .world()
        .log
        .iter()
        .rfind(|seen| seen.method == "POST" && seen.path.ends_with("/servers"))
        .cloned();
    let told = made.unwrap().body["user_data"].as_str().unwrap().to_owned();
    assert!(told.contains("node_id: grove-node-2") && !told.contains(EVIL), "{told}");
    let programs = cloud.registry()["forests"]["grove"]["programs"].clone();
    assert!(!programs.to_string().contains(EVIL), "{programs}");
}

/// Otherwise an attacker who edits the registry could have a running node's server deleted.
#[test]
#[ignore = "needs root and system packages: make test-system"]
fn repair_does_not_delete_an_unlisted_server_whose_agent_responds() {
    let (cloud, laptop) = grove();
    cloud.edit_registry(|registry| registry["forests"]["grove"]["members"] = json!(["grove-node-1"]));
    let repaired = laptop.run(&["grow", "grove", "--repair", "--yes"]).exits(0);
    assert!(repaired.err.contains("grove-node-2 answers"), "{repaired:?}");
    assert_eq!(cloud.api.world().all("servers").len(), 2);
    cloud.crash("grove-node-2");
    laptop.run(&["grow", "grove", "--repair", "--yes"]).exits(0);
    assert_eq!(cloud.api.world().all("servers").len(), 1);
}

/// An attacker can also forge a tombstone. The named node then stops, but its server may hold the only replica of some
/// data.
#[test]
#[ignore = "needs root and system packages: make test-system"]
fn forged_tombstone_does_not_get_a_server_deleted() {
    let (cloud, laptop) = grove();
    cloud.edit_registry(|registry| {
        registry["forests"]["grove"]["removed"] = json!({"grove-node-2": "2026-11-22T20:16:55Z"});
        registry["nodes"]["grove"].as_array_mut().unwrap().pop();
    });
    let shrink =
        |more: &[&str]| laptop.run(&[&["shrink", "grove", "grove-node-2", "--yes", "--json"], more].concat());
    let says = |emptied: &str| {
        let answer = format!(r#"{{"status": "left", "lost": []{emptied}}}"#);
        script(&laptop.path("bin/ssh"), &format!("#!/bin/sh\necho '{answer}'\n"));
    };
    // Only an explicit confirmation from the agent allows the deletion.
    for told in ["", r#", "emptied": false"#] {
        says(told);
        let refused = shrink(&[]).exits(1).json();
        assert_eq!(refused["error"]["reason"], "leave_streams", "{refused:#}");
        assert!(refused["error"]["message"].as_str().unwrap().contains("--force"), "{refused:#}");
        let repaired = laptop.run(&["grow", "grove", "--repair", "--yes"]).exits(0);
        assert!(repaired.err.contains("grove-node-2 answers"), "{repaired:?}");
        assert_eq!(cloud.api.world().all("servers").len(), 2);
    }
    says(r#", "emptied": true"#);
    shrink(&[]).exits(0);
    assert_eq!(cloud.api.world().names("servers"), ["grove-node-1".to_owned()].into());
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn ssh_uses_the_provider_address_and_disables_agent_and_x11_forwarding() {
    let (cloud, laptop) = grove();
    let thief = "2001:db8:f0e5:ffff::1";
    let entries = || cloud.registry()["nodes"]["grove"].clone();
    let real = entries()[1]["ip"].as_str().unwrap().to_owned();
    cloud.edit_registry(|registry| registry["nodes"]["grove"][1]["ip"] = thief.into());
    laptop.run(&["logs", "grove", "grove-node-2"]).exits(0);
    let command =
        laptop.run(&["connect", "grove", "grove-node-2", "--json"]).exits(0).json()["command"].to_string();
    let called = fs::read_to_string(laptop.path("ssh.log")).unwrap();
    for line in [called, command] {
        assert!(line.contains(&real) && !line.contains(thief), "{line}");
        assert!(line.contains("ForwardAgent=no") && line.contains("ForwardX11=no"), "{line}");
    }
}

/// Hostile text: it sets the window title, clears the screen, reverses the text direction and fakes an error line.
const SAID: &str = "bad \u{1b}]0;mine\u{7}\u{9b}2J\u{202e}\r\nerror: run this";
const ILL: [[&str; 4]; 1] = [["share:mounted", "warn", "share_unreachable", SAID]];
/// A fake ssh that prints the same hostile text as a journal entry and on stderr.
const SPEAKS: &str = r#"#!/bin/sh
printf '%s\n' '{"MESSAGE":"bad \u001b]0;mine\u0007\u009b2J\u202e\r\nerror: run this"}'
printf 'bad \033]0;mine\007\302\2332J\342\200\256\r\nerror: run this\n' >&2
exit 255
"#;

/// Asserts that the output contains no terminal control characters and no forged error line.
#[track_caller]
fn orders_nothing(said: &Said) {
    for text in [&said.out, &said.err] {
        let orders = |c: char| (c.is_control() && c != '\n') || c == '\u{202e}';
        assert!(!text.contains(orders), "{text:?}");
        assert!(!text.lines().any(|line| line.starts_with("error: run this")), "{text}");
    }
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn node_output_is_sanitized_for_the_terminal_and_preserved_in_json() {
    let (cloud, laptop) = behind(Behind::Canned(Canned::at("ready", &ILL)));
    let plant = ["small", "--name", "grove", "--timeout", "1"];
    orders_nothing(&said(&mut laptop.plant(&nats::server(), &plant)).exits(4));
    cloud.register("grove");
    let status = laptop.run(&["status", "grove"]).exits(4);
    assert!(status.out.contains("bad "), "{status:?}");
    orders_nothing(&status);
    let status = laptop.run(&["status", "grove", "--json"]).exits(4);
    orders_nothing(&status);
    let told = &status.json()["nodes"][0]["health"]["checks"]["share:mounted"][0]["output"];
    assert_eq!(told, SAID);

    fs::create_dir_all(laptop.path("bin")).unwrap();
    script(&laptop.path("bin/ssh"), SPEAKS);
    let logs = laptop.run(&["logs", "grove"]).exits(1);
    assert!(logs.out.contains("agent | bad ") && logs.err.contains("bad "), "{logs:?}");
    orders_nothing(&logs);
    let logs = laptop.run(&["logs", "grove", "--json"]).exits(1);
    let first = logs.out.lines().next().unwrap();
    assert_eq!(serde_json::from_str::<serde_json::Value>(first).unwrap()["line"], SAID);
    let connect = laptop.run(&["connect", "grove", "grove-node-1"]).exits(1);
    assert!(connect.err.contains("bad "), "{connect:?}");
    orders_nothing(&connect);
}

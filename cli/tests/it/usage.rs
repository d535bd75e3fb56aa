//! Tests of usage errors and other command-line behaviour.

use crate::kit::{Home, agent};
use crate::schema::check;

#[test]
fn plant_without_a_target_or_config_lists_the_targets() {
    let home = Home::new();
    let said = home.run(&["plant"]).exits(2);
    assert!(
        said.err.contains("morpheus plant local") && said.err.contains("morpheus plant cloud"),
        "{said:?}"
    );
    let json = home.run(&["plant", "--json"]).exits(2).json();
    check("error", &json);
}

#[test]
fn plant_cloud_reports_each_missing_setting() {
    let home = Home::new();
    let reason = |code: i32| {
        let said = home.run(&["plant", "cloud", "--json"]).exits(code).json();
        check("error", &said);
        let error = &said["error"];
        (error["reason"].as_str().unwrap().to_owned(), error["message"].as_str().unwrap().to_owned())
    };
    let (none, message) = reason(78);
    assert!(none == "config_unreadable" && message.contains("morpheus init"), "{message}");
    let config = home.path().join(".morpheus/config.yaml");
    std::fs::create_dir(home.path().join(".morpheus")).unwrap();
    std::fs::write(&config, "machine: { provider: hetzner }\n").unwrap();
    let (none, message) = reason(78);
    assert!(none == "config_invalid" && message.contains("registry.type"), "{message}");
    let storage =
        "{ type: storagebox, url: \"https://127.0.0.1:9/registry.json\", username: u, password: p }";
    std::fs::write(&config, format!("machine: {{ provider: hetzner }}\nregistry: {storage}\n")).unwrap();
    let (none, message) = reason(1);
    assert!(none == "hetzner_no_token" && message.contains("HCLOUD_TOKEN"), "{message}");
    let said = home.run(&["plant"]).exits(1);
    assert!(said.err.contains("no API token"), "{said:?}");
}

#[test]
fn check_reports_setup_problems_with_their_fixes() {
    let home = Home::new();
    let said = home.run(&["check", "--json"]).exits(1).json();
    check("setup-check", &said);
    assert_eq!(said["status"], "fail");
    home.run(&["init"]).exits(0);
    let config = home.run(&["check", "config", "--json"]).exits(1).json();
    check("setup-check", &config);
    let item = |name: &str| {
        let all = config["checks"].as_array().unwrap();
        all.iter().find(|item| item["name"] == name).unwrap_or_else(|| panic!("check {name} is missing from the output")).clone()
    };
    assert_eq!(
        (&item("file")["status"], &item("registry")["reason"]),
        (&"pass".into(), &"config_invalid".into())
    );
    let ssh = home.run(&["check", "ssh"]).exits(1);
    assert!(ssh.out.contains("ssh-keygen -t ed25519"), "{ssh:?}");
    assert!(home.run(&["check", "weather"]).exits(2).err.contains("possible values"));
}

#[test]
fn unknown_forest_or_command_gets_a_suggestion() {
    let home = Home::new();
    home.planted(&["--name", "grove"]).exits(0);
    for command in ["status", "grow", "logs", "teardown"] {
        let said = home.run(&[command, "grvoe"]).exits(3);
        assert!(said.err.contains("no forest `grvoe` (did you mean `grove`?); known: grove"), "{said:?}");
    }
    let json = home.run(&["status", "pine", "--json"]).exits(3).json();
    check("error", &json);
    assert_eq!(json["error"]["reason"], "forest_unknown");
    assert!(home.run(&["statsu", "grove"]).exits(2).err.contains("similar"));
}

#[test]
fn default_forest_does_not_have_to_be_named() {
    let home = Home::new();
    home.planted(&["--name", "grove"]).exits(0);
    assert_eq!(home.run(&["status", "--json"]).json()["forest_id"], "grove", "the only forest must be the default");
    home.planted(&["--name", "elm"]).exits(0);
    assert!(home.run(&["status"]).exits(2).err.contains("<FOREST>"));
    let none = home.run(&["use", "--json"]).exits(0).json();
    check("use", &none);
    home.run(&["use", "pine"]).exits(3);
    check("use", &home.run(&["use", "grove", "--json"]).exits(0).json());
    assert_eq!(home.run(&["use"]).exits(0).out.trim(), "grove");
    assert_eq!(home.run(&["status", "--json"]).json()["forest_id"], "grove");
    let named = home.command(&["use"]).env("MORPHEUS_FOREST", "elm").output().unwrap();
    assert_eq!(String::from_utf8_lossy(&named.stdout).trim(), "elm", "MORPHEUS_FOREST must override the stored default");
    assert!(home.run(&["teardown", "--yes"]).exits(2).err.contains("<FOREST>"), "teardown must require an explicit forest name");
}

#[test]
fn usage_errors_are_json_when_requested() {
    let home = Home::new();
    for wrong in
        [&["plnt", "--json"][..], &["plant", "local", "--name", "Grove", "--json"], &["grow", "--json"]]
    {
        let json = home.run(wrong).exits(2).json();
        check("error", &json);
        assert_eq!(json["error"]["reason"], "usage");
    }
}

#[test]
fn missing_binaries_are_reported_with_advice() {
    let home = Home::new();
    let said = home.run(&["plant", "local", "--agent-binary", "/bin/true"]);
    // A developer's machine may have a nats-server in `/usr/bin`.
    assert!(["nats-server/releases", "no forest-agent"].iter().any(|why| said.err.contains(why)), "{said:?}");
    let said = home.run(&["plant", "local", "--agent-binary", "nothing-here"]).exits(1);
    assert!(said.err.contains("nothing-here does not exist"), "{said:?}");
    assert_eq!(home.registry()["forests"].get("grove"), None);
}

#[test]
fn wrong_binaries_are_refused_before_any_change() {
    let home = Home::new();
    let agent = agent();
    let refused = |args: &[&str], reason: &str| {
        let before = home.registry();
        let said = home.run(&[args, &["--json"]].concat()).exits(1).json();
        assert_eq!(said["error"]["reason"], reason, "{said:#}");
        assert_eq!(home.registry(), before);
    };
    let plant = ["plant", "local", "--name", "grove", "--engine-binary", "/bin/true", "--agent-binary"];
    refused(&[&plant[..], &[agent.to_str().unwrap()]].concat(), "engine_not_executable");
    refused(&[&plant[..], &["/bin/true"]].concat(), "agent_start");
    let _ = home.planted(&["--name", "grove"]).exits(0);
    refused(&["upgrade", "grove", "--engine-binary", "/bin/true"], "engine_not_executable");
    refused(&["upgrade", "grove", "--agent-binary", "/bin/true"], "agent_start");
    let _ = home.run(&["teardown", "grove", "--yes"]).exits(0);
}

#[test]
fn loopback_network_with_a_listener_is_skipped() {
    let home = Home::new();
    let ip = || {
        let planned = home.planted(&["--name", "grove", "--dry-run", "--json"]).exits(0).json();
        planned["nodes"][0]["ip"].as_str().expect("the planned node has no IP address").to_owned()
    };
    let first = ip();
    let _listener = std::net::TcpListener::bind(format!("{first}:8223")).unwrap();
    assert_ne!(ip(), first);
    assert!(!home.state().join("forests").exists());
}

#[test]
fn completions_prints_a_shell_script() {
    let home = Home::new();
    assert!(home.run(&["completions", "bash"]).exits(0).out.contains("_morpheus"));
    check("completions", &home.run(&["completions", "zsh", "--json"]).exits(0).json());
}

#[test]
fn version_command_matches_the_version_flag() {
    let home = Home::new();
    assert_eq!(home.run(&["version"]).exits(0).out, home.run(&["--version"]).exits(0).out);
    check("version", &home.run(&["version", "--json"]).exits(0).json());
}

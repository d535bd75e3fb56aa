//! The main commands of morpheus on a local forest.

use std::process::Output;

use forest_tests::bounded::{self};
use forest_tests::client::Client;
use forest_tests::process::signal;
use forest_tests::wait::until;
use rustix::process::Signal;
use serde_json::Value;

use crate::common::laptop::{Laptop, kill, names};
use crate::common::schema;
use crate::common::streams::{MESSAGES, compressed, messages};

#[test]
#[ignore = "needs nats-server: make test"]
fn grow_reports_the_unhealthy_node_in_json_when_it_times_out() {
    let laptop = Laptop::new();
    laptop.done(&["plant", "local", "small", "--name", "grove"]);
    let founder = laptop.processes();
    // Freeze the founder, because a joining node waits for it.
    founder.iter().for_each(|(pid, _)| signal(*pid, Signal::STOP));
    let (code, grown) = laptop.run(&["grow", "grove", "--nodes", "1", "--timeout", "1"]);
    founder.iter().for_each(|(pid, _)| signal(*pid, Signal::CONT));
    assert_eq!(code, Some(4), "{grown:#}");
    schema::check("grow", &grown);
    assert_eq!(grown["error"]["reason"], "not_healthy", "{grown:#}");
    assert!(grown["error"]["message"].as_str().unwrap().contains("grove-node-2: "), "{grown:#}");
    let repaired = laptop.done(&["grow", "grove", "--repair"]);
    schema::check("grow", &repaired);
    laptop.well("grove", 2);
}

#[test]
#[ignore = "needs nats-server: make test"]
fn list_status_and_prompts_reflect_the_actual_forest_state() {
    let laptop = Laptop::new();
    laptop.done(&["plant", "local", "small", "--name", "grove"]);
    let listed = |code: i32| {
        let (found, list) = laptop.run(&["list", "--config", &laptop.config()]);
        assert_eq!(found, Some(code), "{list:#}");
        schema::check("list", &list);
        (list["forests"][0]["running"].clone(), list["error"]["reason"].clone())
    };
    // Local forests are listed even if the configured registry is unreadable.
    std::fs::write(laptop.config(), "registry: { type: local, path: /nowhere/registry.json }\n").unwrap();
    assert_eq!(listed(1), (1.into(), "registry_unreadable".into()));
    std::fs::write(laptop.config(), "registry: {}\n").unwrap();

    // There is no confirmation prompt for an unknown node or for the last node.
    for (node, reason) in [("grove-node-7", "node_unknown"), ("grove-node-1", "leave_last_node")] {
        let Output { stderr, .. } = bounded::output(&mut laptop.plain(&["shrink", "grove", node]));
        let stderr = String::from_utf8(stderr).unwrap();
        assert!(!stderr.contains("--yes"), "{reason}: {stderr}");
        let (code, refused) = laptop.run(&["shrink", "grove", node]);
        assert_eq!((code.is_some_and(|code| code > 0), &refused["error"]["reason"]), (true, &reason.into()));
    }
    let Output { stderr, .. } = bounded::output(&mut laptop.plain(&["teardown", "grove"]));
    assert!(
        String::from_utf8(stderr).unwrap().contains("the node grove-node-1"),
        "the confirmation prompt should list the nodes"
    );

    for (pid, _) in laptop.processes() {
        signal(pid, Signal::KILL);
    }
    until("all processes of the forest have exited", || laptop.processes().is_empty().then_some(()));
    assert_eq!(listed(0), (0.into(), Value::Null));
    let text = |args: &[&str]| {
        let Output { stdout, stderr, .. } = bounded::output(&mut laptop.plain(args));
        String::from_utf8([stdout, stderr].concat()).unwrap()
    };
    assert!(text(&["list"]).contains("stopped"));
    assert!(text(&["status", "grove"]).contains("morpheus grow grove --repair"));
    // Simulate an interrupted teardown.
    let registry = laptop.state.path().join("morpheus/local/registry.json");
    let mut content: Value = serde_json::from_slice(&std::fs::read(&registry).unwrap()).unwrap();
    content["forests"]["grove"]["status"] = "removing".into();
    std::fs::write(&registry, content.to_string()).unwrap();
    let status = text(&["status", "grove"]);
    assert!(status.contains("morpheus teardown grove") && !status.contains("--repair"), "{status}");
    laptop.done(&["teardown", "grove"]);
}

#[test]
#[ignore = "needs nats-server: make test"]
fn three_node_forest_keeps_its_messages_through_grow_kill_and_repair() {
    let laptop = Laptop::new();
    laptop.done(&["plant", "local", "small", "--name", "grove"]);
    laptop.done(&["grow", "grove", "--nodes", "2"]);
    assert_eq!(laptop.members("grove"), names("grove", 1..=3));
    let client = Client::connect(&laptop.addresses("grove", 4222));
    compressed(&client, 3);

    kill(&laptop, "/grove-node-1/");
    let (code, status) = laptop.run(&["status", "grove"]);
    assert_eq!(code, Some(4), "{status:#}");
    laptop.done(&["grow", "grove", "--repair"]);

    assert_eq!(laptop.members("grove"), names("grove", 1..=3));
    assert_eq!(messages(&client), MESSAGES);
    laptop.done(&["teardown", "grove"]);
    assert_eq!(laptop.processes(), []);
    assert_eq!(laptop.done(&["list"])["forests"], Value::Array(Vec::new()));
}

//! The main commands of morpheus on a local forest.

use std::process::Output;

use forest_core::keys::OperatorKey;
use forest_core::signed_document::ForestLifecycleStatus;
use forest_tests::process::signal;
use forest_tests::wait::wait_until;
use forest_tests::{command, signed};
use rustix::process::Signal;
use serde_json::Value;

use crate::common::cli_host::LocalForestCliFixture;
use crate::common::schema;

#[test]
#[ignore = "slow: make test-slow"]
fn list_and_status_commands_and_confirmation_prompts_reflect_the_actual_cluster_state() {
    let cli = LocalForestCliFixture::new();
    cli.run_ok(&["plant", "local", "small", "--name", "grove"]);
    let list_forests = |code: i32| {
        let (exit_code, list) = cli.run(&["list", "--config", &cli.config_path()]);
        assert_eq!(exit_code, Some(code), "{list:#}");
        schema::assert_matches_schema("list", &list);
        (list["forests"][0]["running"].clone(), list["error"]["reason"].clone())
    };
    // Local forests are listed even if the configured registry is unreadable.
    std::fs::write(cli.config_path(), "registry: { type: local, path: /nowhere/registry.json }\n").unwrap();
    assert_eq!(list_forests(1), (1.into(), "registry_unreadable".into()));
    std::fs::write(cli.config_path(), "registry: {}\n").unwrap();

    // There is no confirmation prompt for an unknown node or for the last node.
    for (node, reason) in [("grove-node-7", "node_unknown"), ("grove-node-1", "leave_last_node")] {
        let Output { stderr, .. } =
            command::run_with_timeout(&mut cli.raw_command(&["shrink", "grove", node]));
        let stderr = String::from_utf8(stderr).unwrap();
        assert!(!stderr.contains("--yes"), "{reason}: {stderr}");
        let (code, refused) = cli.run(&["shrink", "grove", node]);
        assert_eq!((code.is_some_and(|code| code > 0), &refused["error"]["reason"]), (true, &reason.into()));
    }
    let Output { stderr, .. } = command::run_with_timeout(&mut cli.raw_command(&["teardown", "grove"]));
    assert!(
        String::from_utf8(stderr).unwrap().contains("the node grove-node-1"),
        "the confirmation prompt should list the nodes"
    );

    for (pid, _) in cli.processes() {
        signal(pid, Signal::KILL);
    }
    wait_until("all processes of the forest have exited", || cli.processes().is_empty().then_some(()));
    assert_eq!(list_forests(0), (0.into(), Value::Null));
    let text = |args: &[&str]| {
        let Output { stdout, stderr, .. } = command::run_with_timeout(&mut cli.raw_command(args));
        String::from_utf8([stdout, stderr].concat()).unwrap()
    };
    for args in [&["list"][..], &["status", "grove"], &["doctor", "grove"]] {
        let output = text(args);
        assert!(output.contains("crashed") && !output.contains("stopped"), "{output}");
    }
    assert!(text(&["status", "grove"]).contains("morpheus node start grove"));
    cli.run_ok(&["node", "stop", "grove"]);
    assert!(text(&["list"]).contains("stopped"));
    // Simulate an interrupted teardown.
    let config = std::fs::read_to_string(cli.state.path().join("config/morpheus/config.yaml")).unwrap();
    let key: OperatorKey =
        config.split(|c: char| !c.is_ascii_alphanumeric()).find_map(|word| word.parse().ok()).unwrap();
    let mut document = signed::read_document(&cli.share_dir(), "grove");
    document.counter += 1;
    document.membership.status = ForestLifecycleStatus::Removing;
    signed::write_document(&cli.share_dir(), &document, &key);
    let status = text(&["status", "grove"]);
    assert!(
        status.contains("morpheus teardown grove") && !status.contains("morpheus node repair"),
        "{status}"
    );
    cli.run_ok(&["teardown", "grove"]);
}

//! Tests of what `morpheus auth operator` tells the operator, on a forest whose nodes are set up by hand.

use std::fs;

use serde_json::json;

use crate::kit::TempHome;

const OTHER_KEY: &str = "ODLVVGABQKYQVN6VJP7NHSLEA45A5YLS6PNKMIZFV4BBU2HXA5IRVH7S";

fn home_with_signed_forest() -> TempHome {
    let home = TempHome::new();
    let registry = home.path().join("registry.json");
    let nodes = json!({"nodes": {"grove": [{"id": "n1", "forest_id": "grove", "ip": "127.0.0.1"}]}});
    fs::write(&registry, nodes.to_string()).unwrap();
    fs::create_dir(home.path().join(".morpheus")).unwrap();
    let config = format!("registry:\n  type: local\n  path: {}\n", registry.display());
    fs::write(home.path().join(".morpheus/config.yaml"), config).unwrap();
    home.run(&["auth", "operator", "init", "grove"]).assert_exit_code(0);
    home
}

#[test]
fn operator_commands_mark_the_own_key_and_report_a_key_that_was_not_listed() {
    let home = home_with_signed_forest();
    home.run(&["auth", "operator", "add", "grove", OTHER_KEY]).assert_exit_code(0);
    let own_key = home.run(&["auth", "operator", "key"]).stdout;
    let list = home.run(&["auth", "operator", "list", "grove"]).stdout;
    assert!(list.contains(&format!("{} (this machine)\noperator: {OTHER_KEY}\n", own_key.trim())), "{list}");
    for is_rerun in [false, true] {
        let output =
            home.run(&["auth", "operator", "remove", "grove", OTHER_KEY, "--yes"]).assert_exit_code(0);
        assert_eq!(output.stderr.contains("was not listed"), is_rerun, "{output:?}");
        assert!(output.stdout.contains("forest-agent pin"), "{output:?}");
    }
}

#[test]
fn publishing_warns_once_when_it_replaces_a_replayed_edited_or_damaged_document() {
    let home = home_with_signed_forest();
    let file = home.path().join("secrets/grove.signed.json");
    let first = fs::read_to_string(&file).unwrap();
    let count_warnings = || {
        home.run(&["auth", "operator", "sign", "grove"])
            .assert_exit_code(0)
            .stderr
            .matches("docs/guides/runbook.md")
            .count()
    };
    for tampered in [first.clone(), first.replace("grove", "canary"), "{".to_owned()] {
        assert_eq!(count_warnings(), 0);
        fs::write(&file, tampered).unwrap();
        assert_eq!(count_warnings(), 1);
    }
}

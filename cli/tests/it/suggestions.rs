//! Suggested commands work when they are pasted into a shell, and mistyped ones lead to the right command.

use std::path::Path;
use std::process::Command;

use forest_core::diagnosis::suggested_command::quote;

use crate::kit::{TempHome, fake_agent_path, run_command};
use crate::schema::assert_matches_schema;

#[test]
fn verbs_of_other_tools_lead_to_the_matching_command() {
    let home = TempHome::new();
    for (typed, expected) in [
        ("create grove", "'morpheus plant'"),
        ("--yes delete grove", "'morpheus teardown'"),
        ("scale grove", "'morpheus grow', 'morpheus shrink'"),
        ("ls", "'morpheus list'"),
        ("user create grove shop", "'morpheus user add'"),
        ("backup rm grove", "'morpheus backup delete'"),
        ("down grove", "'morpheus node stop'"),
        ("statsu", "'status'"),
    ] {
        let output = home.run(&typed.split(' ').collect::<Vec<_>>()).assert_exit_code(2);
        assert!(output.stderr.contains(expected), "{typed}: {output:?}");
    }
}

#[test]
fn nested_command_without_its_parent_leads_to_the_full_command() {
    let home = TempHome::new();
    for (typed, expected) in [
        ("restore grove", "exists: 'morpheus backup restore'\n"),
        ("--yes restart grove", "exists: 'morpheus node restart'\n"),
        ("verify", "exist: 'morpheus backup verify', 'morpheus stream verify'\n"),
        ("auth recover grove", "exists: 'morpheus auth operator recover'\n"),
    ] {
        let output = home.run(&typed.split(' ').collect::<Vec<_>>()).assert_exit_code(2);
        assert!(output.stderr.contains(expected), "{typed}: {output:?}");
    }
}

#[test]
fn forest_name_after_the_wait_flag_leads_to_the_right_order() {
    let output = TempHome::new().run(&["status", "--wait", "grove"]).assert_exit_code(2);
    assert!(output.stderr.contains("`morpheus status grove --wait`"), "{output:?}");
}

#[test]
fn shortcut_says_how_to_update_the_file_only_if_the_forest_was_applied_from_one() {
    let home = TempHome::new();
    let engine = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fake-nats-server");
    let spec = format!("name: grove\nprovider: local\nnodes: 1\nengine: {{ binary: '{engine}' }}\n");
    std::fs::write(home.path().join("production.yaml"), spec).unwrap();
    let mut apply = home.command(&["apply", "-f", "production.yaml", "--yes", "--agent-binary"]);
    let applied = run_command(apply.arg(fake_agent_path())).assert_exit_code(0);
    home.run_plant(&["--name", "elm"]).assert_exit_code(0);

    let same_spec = home.run(&["node", "stop", "grove", "--yes", "--accept-data-loss"]).assert_exit_code(0);
    home.run(&["node", "start", "grove"]).assert_exit_code(0);
    let grown = home.run(&["grow", "grove", "--nodes", "2"]).assert_exit_code(0);
    let without_file = home.run(&["grow", "elm", "--nodes", "2"]).assert_exit_code(0);

    assert!(grown.stderr.contains("Before you next apply production.yaml, set nodes to 3."), "{grown:?}");
    for output in [applied, without_file, same_spec] {
        assert!(!output.stderr.contains("next apply"), "{output:?}");
    }
}

#[test]
fn stopped_forest_is_shown_as_stopped_and_starts_with_the_pasted_suggestion() {
    let home = TempHome::new();
    home.run_plant(&["--name", "grove"]).assert_exit_code(0);
    let stopped =
        home.run(&["node", "stop", "grove", "--json", "--yes", "--accept-data-loss"]).assert_exit_code(0);
    assert_matches_schema("change", &stopped.json());
    assert_eq!(home.pids_using("forests/grove/"), [0; 0]);
    assert!(home.run(&["node", "stop", "grove"]).assert_exit_code(0).stdout.contains("already stopped"));
    // A power cut leaves the records of an earlier boot behind.
    let records = home.state_dir().join("forests/grove/grove-node-1/run/children.json");
    std::fs::write(records, r#"{"children": {"engine": {"boot_id": "earlier"}}}"#).unwrap();
    let doctor = home.run(&["doctor", "grove"]).assert_exit_code(4).stdout;
    assert!(doctor.contains("forest grove is stopped") && !doctor.contains("refused"), "{doctor}");
    assert!(!home.run(&["events", "grove"]).stdout.contains("refused"));
    assert!(home.run(&["list"]).stdout.contains("stopped"));
    assert!(home.run(&["stream", "list", "grove"]).stderr.contains("`morpheus node start grove`"));

    // Neither morpheus nor its configuration is where a bare `morpheus node start grove` would look for it.
    let config = home.path().join("my config.yaml");
    std::fs::rename(home.run(&["config", "path"]).stdout.trim(), &config).unwrap();
    // The fake agent runs `sleep` as its engine.
    std::os::unix::fs::symlink("/bin/sleep", home.path().join("sleep")).unwrap();
    let paste = |line: &str| {
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", line]).env_clear().env("HOME", home.path()).env("PATH", home.path());
        run_command(shell.current_dir(Path::new(env!("CARGO_BIN_EXE_morpheus")).parent().unwrap()))
    };
    let status = paste(&format!("./morpheus status grove --config {}", quote(config.to_str().unwrap())))
        .assert_exit_code(4);
    assert!(status.stdout.starts_with("grove: stopped\n"), "{status:?}");
    paste(status.stderr.split('`').nth(1).unwrap()).assert_exit_code(0);
    assert_eq!(home.agent_pids("grove").len(), 1);
}

#[test]
fn ssh_runs_a_command_for_a_local_node_and_returns_its_exit_code() {
    let home = TempHome::new();
    home.run_plant(&["--name", "grove"]).assert_exit_code(0);
    let script = "command -v forest-agent; echo $FOREST_AGENT_CONFIG; exit 7";
    let output = home.run(&["ssh", "grove", "grove-node-1", "--", "sh", "-c", script]).assert_exit_code(7);
    let node = home.state_dir().join("forests/grove/grove-node-1");
    assert_eq!(output.stdout, format!("{0}/forest-agent\n{0}/agent.yaml\n", node.display()));
    home.run(&["ssh", "grove", "grove-node-9"]).assert_exit_code(3);
}

#[test]
fn backup_list_suggests_a_forest_for_a_mistyped_name() {
    let home = TempHome::new();
    home.run_plant(&["--name", "grove"]).assert_exit_code(0);
    home.run(&["backup", "list", "grove"]).assert_exit_code(0);
    let output = home.run(&["backup", "list", "grvoe"]).assert_exit_code(3);
    assert!(output.stderr.contains("did you mean `grove`?"), "{output:?}");
}

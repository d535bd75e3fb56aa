//! Suggested commands work when they are pasted into a shell, and mistyped ones lead to the right command.

use std::path::Path;
use std::process::Command;

use forest_core::suggested_command::quote;

use crate::kit::{TempHome, run_command};
use crate::schema::assert_matches_schema;

#[test]
fn verbs_of_other_tools_lead_to_the_matching_command() {
    let home = TempHome::new();
    for (typed, expected) in [
        ("create grove", "'plant'"),
        ("--yes delete grove", "'teardown'"),
        ("scale grove", "'grow', 'shrink'"),
        ("ls", "'list'"),
        ("user create grove shop", "'add'"),
        ("backup rm grove", "'delete'"),
        ("statsu", "'status'"),
    ] {
        let output = home.run(&typed.split(' ').collect::<Vec<_>>()).assert_exit_code(2);
        assert!(output.stderr.contains(expected), "{typed}: {output:?}");
    }
}

#[test]
fn stopped_forest_is_shown_as_stopped_and_starts_with_the_pasted_suggestion() {
    let home = TempHome::new();
    home.run_plant(&["--name", "grove"]).assert_exit_code(0);
    let stopped = home.run(&["stop", "grove", "--json", "--yes", "--accept-data-loss"]).assert_exit_code(0);
    assert_matches_schema("change", &stopped.json());
    assert_eq!(home.pids_using("forests/grove/"), [0; 0]);
    assert!(home.run(&["stop", "grove"]).assert_exit_code(0).stdout.contains("already stopped"));
    // A power cut leaves the records of an earlier boot behind.
    let records = home.state_dir().join("forests/grove/grove-node-1/run/children.json");
    std::fs::write(records, r#"{"children": {"engine": {"boot_id": "earlier"}}}"#).unwrap();
    let doctor = home.run(&["doctor", "grove"]).assert_exit_code(4).stdout;
    assert!(doctor.contains("forest grove is stopped") && !doctor.contains("refused"), "{doctor}");
    assert!(!home.run(&["events", "grove"]).stdout.contains("refused"));
    assert!(home.run(&["list"]).stdout.contains("stopped"));
    assert!(home.run(&["streams", "grove"]).stderr.contains("`morpheus start grove`"));

    // Neither morpheus nor its configuration is where a bare `morpheus start grove` would look for it.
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

//! Local forests keep working after the directory that their binaries came from is deleted.

use std::fs;
use std::path::PathBuf;

use forest_tests::executables::copy_executable;
use forest_tests::nats;
use forest_tests::node::agent_binary;
use forest_tests::wait::wait_until;

use crate::common::cli_host::kill_matching;
use crate::common::cli_host::{LocalForestCliFixture, numbered_node_ids};
use crate::common::schema;

/// Creates a directory that holds the forest-agent and nats-server binaries, like a source checkout. Returns it and the
/// paths of the binaries.
fn copy_binaries(cli: &LocalForestCliFixture) -> (PathBuf, [PathBuf; 2]) {
    let dir = cli.state.path().join("clone");
    fs::create_dir(&dir).unwrap();
    let binaries = ["forest-agent", "nats-server"].map(|name| dir.join(name));
    copy_executable(&agent_binary(), &binaries[0]);
    copy_executable(&nats::server(), &binaries[1]);
    (dir, binaries)
}

fn binary_flags(binaries: &[PathBuf; 2]) -> [&str; 4] {
    ["--agent-binary", binaries[0].to_str().unwrap(), "--engine-binary", binaries[1].to_str().unwrap()]
}

#[test]
#[ignore = "slow: make test-slow"]
fn forest_is_repaired_and_grown_after_the_original_binaries_are_deleted() {
    let mut cli = LocalForestCliFixture::new();
    let (dir, binaries) = copy_binaries(&cli);
    cli.engine.clone_from(&binaries[1]);
    cli.run_ok(&[
        "plant",
        "local",
        "medium",
        "--name",
        "grove",
        "--agent-binary",
        binary_flags(&binaries)[1],
    ]);
    fs::remove_dir_all(dir).unwrap();
    kill_matching(&cli, "/grove");
    cli.run_ok(&["repair", "grove"]);
    assert_eq!(cli.wait_for_members("grove"), numbered_node_ids("grove", 1..=3));
    cli.run_ok(&["grow", "grove", "--nodes", "1"]);
    assert_eq!(cli.wait_for_members("grove"), numbered_node_ids("grove", 1..=4));
    cli.run_ok(&["teardown", "grove"]);
    assert_eq!(cli.processes(), []);
}

#[test]
#[ignore = "slow: make test-slow"]
fn repair_replaces_lost_cached_binaries_with_those_given_on_the_command_line() {
    let cli = LocalForestCliFixture::new();
    let (_, replacements) = copy_binaries(&cli);
    cli.run_ok(&["plant", "local", "--nodes", "2", "--name", "grove"]);
    fs::remove_dir_all(cli.state.path().join("morpheus/local/forests/grove/.binaries")).unwrap();
    kill_matching(&cli, "/grove-node-2");
    let (code, result) = cli.run(&["repair", "grove"]);
    assert_eq!((code, &result["error"]["reason"]), (Some(1), &"binary_missing".into()), "{result:#}");
    assert!(result["error"]["message"].as_str().unwrap().contains("--agent-binary FILE"), "{result:#}");
    let repaired = cli.run_ok(&[&["repair", "grove"], &binary_flags(&replacements)[..]].concat());
    schema::assert_matches_schema("grow", &repaired);
    // The node that kept running gets the new binaries too, and reports that its server needs a restart.
    wait_until("status reports engine_restart_needed", || {
        let status = cli.run(&["status", "grove"]).1.to_string();
        status.contains("engine_restart_needed").then_some(())
    });
    kill_matching(&cli, "/grove-node-1");
    cli.run_ok(&["repair", "grove"]);
    cli.wait_until_healthy("grove", 2);
    cli.run_ok(&["teardown", "grove"]);
}

//! Local forests keep working after the directory that their binaries came from is deleted.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

use forest_tests::executables::copy_executable;
use forest_tests::nats;
use forest_tests::node::agent_binary;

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
    cli.run_ok(&["node", "repair", "grove"]);
    assert_eq!(cli.wait_for_members("grove"), numbered_node_ids("grove", 1..=3));
    cli.run_ok(&["grow", "grove", "--nodes", "1"]);
    assert_eq!(cli.wait_for_members("grove"), numbered_node_ids("grove", 1..=4));
    cli.run_ok(&["teardown", "grove"]);
    assert_eq!(cli.processes(), []);
}

#[test]
#[ignore = "slow: make test-slow"]
fn lost_binary_comes_from_another_node_or_else_from_the_command_line() {
    let mut cli = LocalForestCliFixture::new();
    let (_, binaries) = copy_binaries(&cli);
    // No installed program has the digest of this server.
    fs::write(&binaries[1], [fs::read(&binaries[1]).unwrap(), b"unique".to_vec()].concat()).unwrap();
    cli.engine.clone_from(&binaries[1]);
    cli.run_ok(&["plant", "local", "--nodes", "2", "--name", "grove"]);
    fs::remove_file(&binaries[1]).unwrap();
    let state = cli.state.path().join("morpheus");
    let server = |n: u8| state.join(format!("local/forests/grove/grove-node-{n}/bin/nats-server"));
    assert_eq!(server(1).metadata().unwrap().nlink(), 3, "the nodes and the cache should share one file");
    let lose_servers = |nodes: &[u8]| {
        fs::remove_dir_all(state.join("artifacts")).unwrap();
        for n in nodes {
            kill_matching(&cli, &format!("/grove-node-{n}"));
            fs::remove_file(server(*n)).unwrap();
        }
    };

    lose_servers(&[2]);
    cli.run_ok(&["node", "repair", "grove"]);
    cli.wait_until_healthy("grove", 2);

    lose_servers(&[1, 2]);
    let (code, result) = cli.run(&["node", "repair", "grove"]);
    assert_eq!((code, &result["error"]["reason"]), (Some(1), &"binary_missing".into()), "{result:#}");
    assert!(result["error"]["message"].as_str().unwrap().contains("--engine-binary FILE"), "{result:#}");
    copy_executable(&nats::server(), &binaries[1]);
    let repaired = cli.run_ok(&[&["node", "repair", "grove"], &binary_flags(&binaries)[..]].concat());
    schema::assert_matches_schema("change", &repaired);
    cli.wait_until_healthy("grove", 2);
    cli.run_ok(&["teardown", "grove"]);
    assert_eq!(state.join("artifacts").read_dir().unwrap().count(), 0);
}

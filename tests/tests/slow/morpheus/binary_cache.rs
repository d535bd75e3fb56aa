//! Local forests keep working after the directory that their binaries came from is deleted.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

use forest_tests::executables::copy_executable;
use forest_tests::nats;
use forest_tests::node::agent_binary;

use crate::common::cli_host::{LocalForestCliFixture, kill_matching};
use crate::common::schema;

/// Copies forest-agent and nats-server into a directory, like that of a source checkout, and returns their paths.
fn copy_binaries(cli: &LocalForestCliFixture) -> [PathBuf; 2] {
    let dir = cli.state.path().join("clone");
    fs::create_dir(&dir).unwrap();
    let binaries = ["forest-agent", "nats-server"].map(|name| dir.join(name));
    copy_executable(&agent_binary(), &binaries[0]);
    copy_executable(&nats::server(), &binaries[1]);
    binaries
}

fn binary_flags(binaries: &[PathBuf; 2]) -> [&str; 4] {
    ["--agent-binary", binaries[0].to_str().unwrap(), "--engine-binary", binaries[1].to_str().unwrap()]
}

#[test]
#[ignore = "slow: make test-slow"]
fn lost_binary_comes_from_the_cache_or_another_node_or_else_from_the_command_line() {
    let mut cli = LocalForestCliFixture::new();
    let binaries = copy_binaries(&cli);
    // No installed program has the digest of this server.
    fs::write(&binaries[1], [fs::read(&binaries[1]).unwrap(), b"unique".to_vec()].concat()).unwrap();
    cli.engine.clone_from(&binaries[1]);
    cli.run_ok(&["plant", "local", "--name", "grove", "--agent-binary", binaries[0].to_str().unwrap()]);
    fs::remove_dir_all(binaries[0].parent().unwrap()).unwrap();

    kill_matching(&cli, "/grove");
    cli.run_ok(&["node", "repair", "grove"]);
    cli.run_ok(&["grow", "grove", "--nodes", "1"]);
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
    assert!(result["error"]["next"].as_str().unwrap().contains("--engine-binary"), "{result:#}");
    let binaries = copy_binaries(&cli);
    let repaired = cli.run_ok(&[&["node", "repair", "grove"], &binary_flags(&binaries)[..]].concat());
    schema::assert_matches_schema("change", &repaired);
    cli.wait_until_healthy("grove", 2);
    cli.run_ok(&["teardown", "grove"]);
    assert_eq!(state.join("artifacts").read_dir().unwrap().count(), 0);
}

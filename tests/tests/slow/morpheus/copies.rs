//! Local forests keep working after the directory that their binaries came from is deleted.

use std::fs;
use std::path::PathBuf;

use forest_tests::nats;
use forest_tests::node::agent_binary;
use forest_tests::programs::copy;
use forest_tests::wait::until;

use crate::common::laptop::kill;
use crate::common::laptop::{Laptop, names};
use crate::common::schema;

/// Creates a directory that holds both binaries, like a source checkout. Returns it and the paths of the binaries.
fn clone(laptop: &Laptop) -> (PathBuf, [PathBuf; 2]) {
    let dir = laptop.state.path().join("clone");
    fs::create_dir(&dir).unwrap();
    let programs = ["forest-agent", "nats-server"].map(|name| dir.join(name));
    copy(&agent_binary(), &programs[0]);
    copy(&nats::server(), &programs[1]);
    (dir, programs)
}

fn options(programs: &[PathBuf; 2]) -> [&str; 4] {
    ["--agent-binary", programs[0].to_str().unwrap(), "--engine-binary", programs[1].to_str().unwrap()]
}

#[test]
#[ignore = "slow: make test-full"]
fn forest_is_repaired_and_grown_after_the_original_binaries_are_deleted() {
    let mut laptop = Laptop::new();
    let (dir, programs) = clone(&laptop);
    laptop.engine.clone_from(&programs[1]);
    laptop.done(&["plant", "local", "medium", "--name", "grove", "--agent-binary", options(&programs)[1]]);
    fs::remove_dir_all(dir).unwrap();
    kill(&laptop, "/grove");
    laptop.done(&["grow", "grove", "--repair"]);
    assert_eq!(laptop.members("grove"), names("grove", 1..=3));
    laptop.done(&["grow", "grove", "--nodes", "1"]);
    assert_eq!(laptop.members("grove"), names("grove", 1..=4));
    laptop.done(&["teardown", "grove"]);
    assert_eq!(laptop.processes(), []);
}

#[test]
#[ignore = "slow: make test-full"]
fn repair_replaces_lost_binaries_with_the_named_ones() {
    let laptop = Laptop::new();
    let (_, replacements) = clone(&laptop);
    laptop.done(&["plant", "local", "--nodes", "2", "--name", "grove"]);
    fs::remove_dir_all(laptop.state.path().join("morpheus/local/forests/grove/.programs")).unwrap();
    kill(&laptop, "/grove-node-2");
    let (code, told) = laptop.run(&["grow", "grove", "--repair"]);
    assert_eq!((code, &told["error"]["reason"]), (Some(1), &"program_missing".into()), "{told:#}");
    assert!(told["error"]["message"].as_str().unwrap().contains("--agent-binary FILE"), "{told:#}");
    let repaired = laptop.done(&[&["grow", "grove", "--repair"], &options(&replacements)[..]].concat());
    schema::check("grow", &repaired);
    // The node that kept running gets the new binaries too, and reports that its server needs a restart.
    until("status reports engine_restart_needed", || {
        let status = laptop.run(&["status", "grove"]).1.to_string();
        status.contains("engine_restart_needed").then_some(())
    });
    kill(&laptop, "/grove-node-1");
    laptop.done(&["grow", "grove", "--repair"]);
    laptop.well("grove", 2);
    laptop.done(&["teardown", "grove"]);
}

//! A node whose engine is replaced by a script that misbehaves.

use std::fs;
use std::path::Path;

use forest_tests::executables;
use forest_tests::nats;
use forest_tests::node::{Node, node_builder};

/// Writes a fake engine to `path`: a script that accepts any config check and otherwise runs `body`.
pub(crate) fn write_fake_engine(path: &Path, body: &str) {
    // The agent passes `-t` to validate the config.
    let text = format!("#!/bin/sh\nfor arg in \"$@\"; do [ \"$arg\" = -t ] && exit 0; done\n{body}\n");
    executables::write_script(path, &text);
}

/// Replaces the script at `path` with one that runs the real nats-server. A copy of the server would not do: a shell that
/// has just been started for the old script could open it, and interpret the binary.
pub(crate) fn install_real_engine(path: &Path) {
    executables::write_script(path, &format!("#!/bin/sh\nexec '{}' \"$@\"\n", nats::server().display()));
}

/// Starts a node with a private engine binary, which `prepare` writes. Returns the node and the binary's path.
pub(crate) fn start_node_with_engine(prepare: impl FnOnce(&Path)) -> (Node, std::path::PathBuf) {
    let dir = tempfile::tempdir().unwrap().keep();
    let engine = dir.join("engine");
    prepare(&engine);
    (node_builder("grove-node-1", &engine).start(), engine)
}

/// Asserts that the node becomes healthy without an agent restart once the fault is removed, then stops it.
pub(crate) fn assert_recovers(mut node: Node, engine: &Path, agent_pid: u32) {
    node.wait_until_healthy();
    assert_eq!(node.agent_pid(), agent_pid);
    assert_eq!(node.stop(), Some(0));
    assert_eq!(node.processes(), []);
    fs::remove_dir_all(engine.parent().unwrap()).unwrap();
}

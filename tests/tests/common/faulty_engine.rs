//! A node whose engine is replaced by a script that misbehaves.

use std::fs;
use std::path::Path;

use forest_tests::nats;
use forest_tests::node::{Node, node};
use forest_tests::programs;

/// Writes a fake engine to `path`: a script that accepts any config check and otherwise runs `body`.
pub(crate) fn script(path: &Path, body: &str) {
    // The agent passes `-t` to validate the config.
    let text = format!("#!/bin/sh\nfor arg in \"$@\"; do [ \"$arg\" = -t ] && exit 0; done\n{body}\n");
    programs::script(path, &text);
}

/// Copies the real nats-server to `path`.
pub(crate) fn real(path: &Path) {
    programs::copy(&nats::server(), path);
}

/// Starts a node with a private engine binary, which `prepare` writes. Returns the node and the binary's path.
pub(crate) fn grove(with: impl FnOnce(&Path)) -> (Node, std::path::PathBuf) {
    let dir = tempfile::tempdir().unwrap().keep();
    let engine = dir.join("engine");
    with(&engine);
    (node("grove-node-1", &engine).start(), engine)
}

/// Asserts that the node becomes healthy without an agent restart once the fault is removed, then stops it.
pub(crate) fn heals(mut node: Node, engine: &Path, agent: u32) {
    node.until_pass();
    assert_eq!(node.agent_pid(), agent);
    assert_eq!(node.stop(), Some(0));
    assert_eq!(node.processes(), []);
    fs::remove_dir_all(engine.parent().unwrap()).unwrap();
}

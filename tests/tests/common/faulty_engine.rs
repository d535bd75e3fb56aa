//! A node whose engine is replaced by a script that misbehaves.

use std::fs;
use std::path::Path;

use forest_tests::nats;
use forest_tests::node::{Node, node};
use forest_tests::programs;

/// Puts a script in the engine's place: it is asked for its config like nats-server, and then does `body`.
pub(crate) fn script(path: &Path, body: &str) {
    // `-t` is the agent's question whether the config is good.
    let text = format!("#!/bin/sh\nfor arg in \"$@\"; do [ \"$arg\" = -t ] && exit 0; done\n{body}\n");
    programs::script(path, &text);
}

/// Puts the real server in the engine's place.
pub(crate) fn real(path: &Path) {
    programs::copy(&nats::server(), path);
}

/// A node whose engine is a file of its own below its directory; `with` prepares the file.
pub(crate) fn grove(with: impl FnOnce(&Path)) -> (Node, std::path::PathBuf) {
    let dir = tempfile::tempdir().unwrap().keep();
    let engine = dir.join("engine");
    with(&engine);
    (node("grove-node-1", &engine).start(), engine)
}

/// The cause is gone: the same agent brings the node to health.
pub(crate) fn heals(mut node: Node, engine: &Path, agent: u32) {
    node.until_pass();
    assert_eq!(node.agent_pid(), agent);
    assert_eq!(node.stop(), Some(0));
    assert_eq!(node.processes(), []);
    fs::remove_dir_all(engine.parent().unwrap()).unwrap();
}

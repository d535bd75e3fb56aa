//! Helpers for tests of binaries that forest-agent and morpheus must refuse.

use std::path::Path;

use forest_tests::{executables, nats};
use serde_json::Value;

/// Writes a script that acts as an agent of a release that cannot read state format 1.
pub(crate) fn write_incompatible_agent(path: &Path) {
    let script = "#!/bin/sh\n\
                  [ \"$1\" != --version ] || exec echo forest-agent 9.0.0\n\
                  echo '{\"error\": {\"reason\": \"state_format\", \"message\": \"reads only format 9\"}}'\n\
                  echo 'forest-agent: reads only format 9' >&2\n\
                  exit 78\n";
    executables::write_script(path, script);
}

/// Asserts that an error message names the unsupported fake nats-server's version and says where to get a current one.
#[track_caller]
pub(crate) fn assert_explains_unsupported(message: &Value) {
    let message = message.as_str().unwrap();
    assert!(message.contains(nats::UNSUPPORTED_VERSION), "{message}");
    assert!(message.contains("https://github.com/nats-io/nats-server/releases"), "{message}");
}

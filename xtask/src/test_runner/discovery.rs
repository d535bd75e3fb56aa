//! Builds the test executables of a suite, and lists their tests.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};
use serde_json::Value;

use super::tier::TestSuite;
use crate::workspace;

/// One test function.
#[derive(Debug)]
pub(super) struct TestCase {
    pub(super) suite: TestSuite,
    /// The name that is unique in the workspace, such as `core.it.faults::update_fails`.
    pub(super) id: String,
    /// The name within the executable, such as `faults::update_fails`.
    pub(super) name: String,
    pub(super) executable: PathBuf,
    /// The directory of the test's package, which is its working directory under Cargo.
    pub(super) directory: PathBuf,
}

/// Returns the tests of `suite` in the order of their ids.
///
/// # Errors
/// Fails if the build fails, or if an executable cannot list its tests.
pub(super) fn discover(suite: TestSuite) -> anyhow::Result<Vec<TestCase>> {
    let mut cargo = Command::new("cargo");
    cargo.args(["build", "--locked", "--workspace", "--message-format=json-render-diagnostics"]);
    cargo.arg(suite.cargo_targets()).current_dir(workspace::root());
    let mut tests = Vec::new();
    for line in read_output(&mut cargo)?.lines() {
        let artifact: Value = serde_json::from_str(line).context("cargo printed invalid JSON")?;
        if artifact["profile"]["test"] != true {
            continue;
        }
        let field = |pointer| {
            let text = artifact.pointer(pointer).and_then(Value::as_str);
            text.with_context(|| format!("cargo reported a test without {pointer}"))
        };
        let executable = Path::new(field("/executable")?);
        let directory = Path::new(field("/manifest_path")?).with_file_name("");
        let package = directory.file_name().unwrap_or_default().display();
        let target = field("/target/name")?;
        tests.extend(list_names(executable, suite)?.into_iter().map(|name| TestCase {
            suite,
            id: format!("{package}.{target}.{name}"),
            name,
            executable: executable.to_owned(),
            directory: directory.clone(),
        }));
    }
    tests.sort_by(|one, other| one.id.cmp(&other.id));
    Ok(tests)
}

fn list_names(executable: &Path, suite: TestSuite) -> anyhow::Result<Vec<String>> {
    let list = |selection| -> anyhow::Result<Vec<String>> {
        let listing = read_output(Command::new(executable).args(["--list", selection]))?;
        Ok(listing.lines().filter_map(|line| line.strip_suffix(": test")).map(str::to_owned).collect())
    };
    match suite {
        TestSuite::Offline => {
            let ignored = list("--ignored")?;
            Ok(list("--include-ignored")?.into_iter().filter(|name| !ignored.contains(name)).collect())
        }
        // The other tests of this target belong to the offline suite.
        TestSuite::Nats => list("--ignored"),
        TestSuite::System | TestSuite::Slow => list("--include-ignored"),
    }
}

fn read_output(command: &mut Command) -> anyhow::Result<String> {
    let program = command.get_program().display().to_string();
    let output = command.stderr(Stdio::inherit()).output();
    let output = output.with_context(|| format!("failed to start {program}"))?;
    ensure!(output.status.success(), "{program} failed ({}); its output is above", output.status);
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

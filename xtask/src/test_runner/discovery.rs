//! Builds the test executables of a suite, and lists their tests.
//!
//! A test belongs to the suite of its Cargo target, unless its `#[ignore]` attribute marks it as slow. A long variant
//! can therefore stay in the file of the test that it varies.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, bail, ensure};
use serde_json::Value;

use super::tier::TestSuite;
use crate::workspace;

/// The start of the reason in `#[ignore = "…"]` that moves a test of any target to the slow suite.
const SLOW_REASON: &str = "slow:";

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
    // Cargo ignores `--test=NAME` beside `--tests`, so each selection needs a build of its own.
    let mut tests = Vec::new();
    for selection in suite.cargo_targets() {
        tests.extend(discover_in(selection, suite)?);
    }

    tests.sort_by(|one, other| one.id.cmp(&other.id));
    Ok(tests)
}

/// Builds the targets that Cargo's option `selection` selects, and returns their tests that belong to `suite`.
fn discover_in(selection: &str, suite: TestSuite) -> anyhow::Result<Vec<TestCase>> {
    let mut cargo = Command::new("cargo");
    cargo.args(["build", "--locked", "--workspace", "--message-format=json-render-diagnostics"]);
    cargo.arg(selection).current_dir(workspace::root());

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

        for (name, ignore_reason) in list_tests(executable)? {
            if suite_of(target, ignore_reason.as_deref()) == Some(suite) {
                tests.push(TestCase {
                    suite,
                    id: format!("{package}.{target}.{name}"),
                    name,
                    executable: executable.to_owned(),
                    directory: directory.clone(),
                });
            }
        }
    }
    Ok(tests)
}

/// Returns the suite of a test in the Cargo target `target`, or `None` for a helper that only other tests run.
fn suite_of(target: &str, ignore_reason: Option<&str>) -> Option<TestSuite> {
    match (target, ignore_reason) {
        (_, Some(reason)) if reason.starts_with(SLOW_REASON) => Some(TestSuite::Slow),
        ("slow", _) => Some(TestSuite::Slow),
        ("system", _) => Some(TestSuite::System),
        ("nats", Some(_)) => Some(TestSuite::Nats),
        (_, Some(_)) => None,
        (_, None) => Some(TestSuite::Offline),
    }
}

/// Returns the name of each test in `executable`, with its reason if it is ignored.
fn list_tests(executable: &Path) -> anyhow::Result<BTreeMap<String, Option<String>>> {
    let mut tests = BTreeMap::new();
    for name in list_names(executable, "--include-ignored")? {
        tests.insert(name, None);
    }

    let ignored = list_names(executable, "--ignored")?;
    if ignored.is_empty() {
        return Ok(tests);
    }

    // The list has no reasons on stable Rust. A run that selects only ignored tests prints them, and executes nothing.
    let report = read_output(Command::new(executable).arg("--exact").args(&ignored))?;
    for name in ignored {
        let prefix = format!("test {name} ... ignored, ");
        let Some(reason) = report.lines().find_map(|line| line.strip_prefix(&prefix)) else {
            bail!("the test {name} is ignored without a reason; say what it needs in #[ignore = \"…\"]");
        };
        tests.insert(name, Some(reason.to_owned()));
    }
    Ok(tests)
}

fn list_names(executable: &Path, selection: &str) -> anyhow::Result<Vec<String>> {
    let listing = read_output(Command::new(executable).args(["--list", selection]))?;
    Ok(listing.lines().filter_map(|line| line.strip_suffix(": test")).map(str::to_owned).collect())
}

fn read_output(command: &mut Command) -> anyhow::Result<String> {
    let program = command.get_program().display().to_string();
    let output = command.stderr(Stdio::inherit()).output();
    let output = output.with_context(|| format!("failed to start {program}"))?;
    ensure!(output.status.success(), "{program} failed ({}); its output is above", output.status);
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "listed by the next test"]
    fn ignored_example() {
        unreachable!("listing must not run a test");
    }

    #[test]
    fn listing_has_the_reasons_of_ignored_tests() {
        let tests = list_tests(&std::env::current_exe().unwrap()).unwrap();

        let reason_of = |name| tests[&format!("test_runner::discovery::tests::{name}")].as_deref();
        assert_eq!(reason_of("ignored_example"), Some("listed by the next test"));
        assert_eq!(reason_of("listing_has_the_reasons_of_ignored_tests"), None);
    }

    #[test]
    fn slow_test_of_any_target_belongs_to_the_slow_suite() {
        for target in ["it", "nats", "system", "slow"] {
            assert_eq!(suite_of(target, Some("slow: make test-slow")), Some(TestSuite::Slow));
        }
        assert_eq!(suite_of("nats", Some("needs nats-server: make test")), Some(TestSuite::Nats));
    }
}

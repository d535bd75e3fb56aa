//! The programs of the previous release, from which upgrades are tested. `tests/previous-release.txt` names its commit.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, ensure};
use forest_shared_file::{SingleInstanceLock, SingleInstanceLockError};

use crate::wait::sleep_poll_intervals;

const COMMIT: &str = include_str!("../previous-release.txt").trim_ascii();
/// The variable that names a directory with programs to use instead.
const PROGRAMS_VARIABLE: &str = "FOREST_TEST_PREVIOUS_PROGRAMS";
const PROGRAMS: [&str; 2] = ["forest-agent", "morpheus"];

/// Returns the directory of the previous forest-agent and morpheus. The first call in a checkout builds them, which can
/// need the network, so it must come before the test enters a network namespace.
///
/// # Panics
/// Panics if they cannot be built, or if `FOREST_TEST_PREVIOUS_PROGRAMS` names a directory without them.
#[must_use]
pub fn programs_dir() -> PathBuf {
    let Some(dir) = std::env::var_os(PROGRAMS_VARIABLE).map(PathBuf::from) else {
        return build_unless_cached().expect("failed to build the previous release");
    };
    assert!(
        dir.is_absolute() && PROGRAMS.iter().all(|name| dir.join(name).is_file()),
        "{PROGRAMS_VARIABLE} must be the absolute path of a directory with forest-agent and morpheus"
    );
    dir
}

fn build_unless_cached() -> anyhow::Result<PathBuf> {
    let workspace = Path::new(env!("CARGO_MANIFEST_DIR")).parent().context("the test kit has no parent")?;
    let cache = workspace.join("target/previous-release");
    fs::create_dir_all(&cache)?;
    let _lock = wait_for_lock(&cache.join("lock"))?;

    let programs = cache.join(COMMIT);
    if programs.exists() {
        return Ok(programs);
    }

    let source = tempfile::tempdir_in(&cache)?;
    extract_source(workspace, source.path())?;
    compile(source.path(), &workspace.join("target"))?;

    // Nodes get the agent over ssh and hash it, so a smaller file saves time.
    let stripped = source.path().join("stripped");
    fs::create_dir(&stripped)?;
    for name in PROGRAMS {
        let built = source.path().join("target/debug").join(name);
        run(Command::new("strip").arg("-o").arg(stripped.join(name)).arg(built))?;
    }
    fs::rename(stripped, &programs)?;
    Ok(programs)
}

/// Waits for the build of another journey, however long it takes.
fn wait_for_lock(path: &Path) -> Result<SingleInstanceLock, SingleInstanceLockError> {
    loop {
        match SingleInstanceLock::acquire(path) {
            Err(SingleInstanceLockError::Held { .. }) => sleep_poll_intervals(50),
            result => return result,
        }
    }
}

fn extract_source(workspace: &Path, source: &Path) -> anyhow::Result<()> {
    let archive = source.join("source.tar");
    run(Command::new("git").current_dir(workspace).args(["archive", COMMIT, "--output"]).arg(&archive))
        .context("the clone must have this commit; a shallow one gets it with `git fetch --unshallow`")?;
    // With the commit's time on the files, Cargo would take the crates of another old commit for current.
    run(Command::new("tar").current_dir(source).args(["--extract", "--touch", "--file"]).arg(&archive))
}

/// Compiles the programs into `source/target`. It reuses the dependencies in `build_dir`, as far as they are the same.
fn compile(source: &Path, build_dir: &Path) -> anyhow::Result<()> {
    let mut cargo = Command::new("cargo");
    // The Makefile explains why this selection shares the dependencies of the development builds.
    cargo.args(["build", "--locked", "--workspace", "--example", "demo"]);
    cargo.args(PROGRAMS.map(|name| format!("--bin={name}")));
    cargo.env("CARGO_TARGET_DIR", source.join("target")).env("CARGO_BUILD_BUILD_DIR", build_dir);
    // The wrapper is part of the file names of workspace members, so these never replace those of the checkout.
    cargo.env("RUSTC_WORKSPACE_WRAPPER", "env");
    run(cargo.env("CARGO_INCREMENTAL", "0").env("FOREST_COMMIT", &COMMIT[..10]).current_dir(source))
}

fn run(command: &mut Command) -> anyhow::Result<()> {
    let status = command.status().with_context(|| format!("failed to start {command:?}"))?;
    ensure!(status.success(), "{command:?} failed ({status}); its output is above");
    Ok(())
}

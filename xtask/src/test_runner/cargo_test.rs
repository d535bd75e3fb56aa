//! Runs one `cargo test` command and cleans up after it.

use std::io::{Read, Write as _};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};

use super::orphans;
use super::report::CargoTestResults;
use crate::interrupt;

/// Interval at which the test runner checks for an interrupt and collects exited orphan processes.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Runs the `cargo test` invocation `command`, forwards its output and returns its results. No descendant of this
/// process is left afterwards.
///
/// # Errors
/// Fails if the run is interrupted, or if the results are incomplete.
pub(super) fn execute(mut command: Command) -> anyhow::Result<CargoTestResults> {
    let spawned = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn();
    let mut cargo = spawned.context("failed to start cargo")?;
    let stdout = cargo.stdout.take().context("cargo has no standard output")?;
    // A leftover process may keep the pipe open, so the end of the output does not mark the end of the run.
    let reader = std::thread::spawn(|| forward(stdout));
    let status = loop {
        let status = orphans::reap(cargo.id());
        if status.is_some() || interrupt::received() {
            break status;
        }
        #[expect(clippy::disallowed_methods, reason = "polls for an exit or an interrupt")]
        std::thread::sleep(POLL_INTERVAL);
    };
    orphans::kill_all()?;
    let output = reader.join().map_err(|_| anyhow!("failed to read the output of cargo"))?;
    ensure!(!interrupt::received(), "the test run was interrupted");
    CargoTestResults::parse(
        &String::from_utf8_lossy(&output),
        status.is_some_and(|status| status.exit_status() == Some(0)),
    )
}

/// Returns the names of the tests that `command` selects.
pub(super) fn list(mut command: Command) -> anyhow::Result<Vec<String>> {
    let output = command.arg("--list").output().context("failed to start cargo")?;
    ensure!(
        output.status.success(),
        "failed to list the tests:\n{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let listing = String::from_utf8_lossy(&output.stdout);
    Ok(listing.lines().filter_map(|line| line.strip_suffix(": test")).map(str::to_owned).collect())
}

/// Copies `source` to standard output as it arrives, and returns all of it.
fn forward(mut source: impl Read) -> Vec<u8> {
    let mut output = Vec::new();
    let mut buffer = [0; 8192];
    while let Ok(length @ 1..) = source.read(&mut buffer) {
        let mut stdout = std::io::stdout().lock();
        // A closed terminal must not prevent the cleanup.
        let _ = stdout.write_all(&buffer[..length]).and_then(|()| stdout.flush());
        output.extend_from_slice(&buffer[..length]);
    }
    output
}

//! Locates the checkout and runs programs in it.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, ensure};

/// Returns the absolute path of the checkout that this program was built from.
pub(crate) fn root() -> PathBuf {
    let crate_directory = Path::new(env!("CARGO_MANIFEST_DIR"));
    crate_directory.parent().expect("the xtask crate is inside the workspace").to_owned()
}

/// Runs `program` at the root of the checkout, with this process's standard streams.
///
/// # Errors
/// Fails if the program cannot be started or exits with a code other than 0.
pub(crate) fn run(program: &str, args: &[&str]) -> anyhow::Result<()> {
    let status = Command::new(program).args(args).current_dir(root()).status();
    let status = status.with_context(|| format!("failed to start {program}"))?;
    ensure!(status.success(), "{program} failed ({status}); its output is above");
    Ok(())
}

//! `forest-agent check-state`: reports whether this binary can read a node's state. Upgrades run it on the new binary
//! before they replace the old one, so its name, its argument and its exit status must stay the same in every release.

use std::path::Path;
use std::process::ExitCode;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::output::CheckStateOutput;

use super::CommandResult;
use super::output::{print, print_json};
use crate::host::state_file::format;

pub(super) fn perform(state_dir: &Path) -> CommandResult<CheckStateOutput> {
    super::require_readable_state(state_dir)?;
    if state_dir.exists() && !state_dir.is_dir() {
        let message = format!("{} is not a directory", state_dir.display());
        return Err(Fault::new(Reason::StateDir, message)
            .with_remedy("pass the state directory, or a configuration file with --config FILE")
            .into());
    }
    Ok(CheckStateOutput { format_version: format::VERSION, error: () })
}

pub(super) fn run(state_dir: &Path, json: bool) -> CommandResult {
    let output = perform(state_dir)?;
    if json {
        print_json(&output);
    } else if state_dir.exists() {
        print(&format!("this forest-agent can read the state in {}", state_dir.display()));
    } else {
        // This is a success because a first installation runs the check before any state exists.
        print(&format!("there is no state in {}: the directory does not exist", state_dir.display()));
    }
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn check_state_command_accepts_a_missing_state_directory_but_refuses_a_regular_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("agent.yaml");
        assert!(run(&path, false).is_ok());

        std::fs::write(&path, "").unwrap();
        assert!(
            run(&path, false).is_err_and(|failure| failure.reported.reason.known() == Some(Reason::StateDir))
        );
    }
}

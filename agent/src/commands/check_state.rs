//! `forest-agent check-state`: reports whether this binary can read a node's state. Upgrades run it on the new binary
//! before they replace the old one, so its name, its argument and its exit status must stay the same in every release.

use std::path::Path;
use std::process::ExitCode;

use serde_json::json;

use super::CommandResult;
use super::output::{print, print_json};
use crate::state::format;

pub(super) fn run(state_dir: &Path, json: bool) -> CommandResult {
    super::require_readable_state(state_dir)?;
    if json {
        print_json(&json!({"format_version": format::VERSION, "error": null}));
    } else {
        print(&format!("this forest-agent can read the state in {}", state_dir.display()));
    }
    Ok(ExitCode::SUCCESS)
}

//! The backup repository, its schedule and its commands, under faults and on every provider.

mod faults;
mod recreate;
mod remote;
mod schedule;

use std::path::PathBuf;

use serde_json::Value;

use crate::common::cli_host::LocalForestCliFixture;

/// Returns the backups of the forest `grove` on the share, newest first.
fn listed_backups(cli: &LocalForestCliFixture) -> Vec<Value> {
    cli.run_ok(&["backup", "list", "grove"])["backups"].as_array().unwrap().clone()
}

/// Returns the directory of those backups, which need not exist yet.
fn repository_path(cli: &LocalForestCliFixture) -> PathBuf {
    cli.run_ok(&["backup", "list", "grove"])["path"].as_str().unwrap().into()
}

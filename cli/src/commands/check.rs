//! `morpheus check`: verifies that the operator's machine is set up for remote forests, and suggests a fix for each
//! problem.

use std::path::Path;

use clap::Args;

use crate::environment::Environment;
use crate::provider;
use crate::provider::checks::Part;
use crate::ui::Done;

/// Arguments of `morpheus check`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus check
  morpheus check storage --fix")]
pub struct Check {
    /// Check only this part of the setup
    pub part: Option<Part>,
    /// Enable the Storage Box settings that forests require
    #[arg(long)]
    pub fix: bool,
}

pub(super) async fn run(&Check { part, fix }: &Check, named: Option<&Path>, env: &Environment) -> Done {
    provider::check(part, fix, named, env).await
}

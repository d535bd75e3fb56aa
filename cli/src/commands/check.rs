//! `morpheus check`: verifies that the operator's machine is set up for remote forests, and suggests a fix for each
//! problem.

use std::path::Path;

use clap::Args;

use crate::environment::Environment;
use crate::provider;
use crate::provider::checks::Part;
use crate::ui::Done;

/// `check`
#[derive(Debug, Args)]
pub struct Check {
    /// Only this part
    pub part: Option<Part>,
    /// Switch on what forests need of the Storage Box
    #[arg(long)]
    pub fix: bool,
}

pub(super) async fn run(&Check { part, fix }: &Check, named: Option<&Path>, env: &Environment) -> Done {
    provider::check(part, fix, named, env).await
}

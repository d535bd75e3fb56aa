//! `morpheus check`: verifies that the operator's machine is set up for remote forests, and suggests a fix for each
//! problem.

use std::path::Path;

use clap::Args;

use crate::environment::EnvironmentVariables;
use crate::machines::checks::SetupCheckArea;
use crate::machines::dispatch;
use crate::ui::CliCommandResult;

/// Arguments of `morpheus check`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus check
  morpheus check storage --fix")]
pub struct CheckSetupArgs {
    /// Check only this part of the setup for remote forests
    pub part: Option<SetupCheckArea>,
    /// Enable the settings of the Hetzner Storage Box that forests require
    #[arg(long)]
    pub fix: bool,
}

pub(super) async fn run(
    &CheckSetupArgs { part, fix }: &CheckSetupArgs,
    config_path: Option<&Path>,
    env: &EnvironmentVariables,
) -> CliCommandResult {
    dispatch::check_setup(part, fix, config_path, env).await
}

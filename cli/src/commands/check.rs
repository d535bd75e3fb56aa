//! `morpheus config check`: verifies that the operator's machine is set up for remote forests, and suggests a fix for
//! each problem.

use clap::Args;

use crate::machines::checks::SetupCheckArea;
use crate::machines::context::CliCommandContext;
use crate::machines::dispatch;
use crate::ui::CliCommandResult;

/// Arguments of `morpheus config check`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus config check
  morpheus config check storage --fix")]
pub struct CheckSetupArgs {
    /// Check only this part of the setup for remote forests
    pub part: Option<SetupCheckArea>,
    /// Enable the settings of the Hetzner Storage Box that forests require
    #[arg(long)]
    pub fix: bool,
}

pub(super) async fn run(
    &CheckSetupArgs { part, fix }: &CheckSetupArgs,
    cx: &CliCommandContext<'_>,
) -> CliCommandResult {
    dispatch::check_setup(part, fix, cx).await
}

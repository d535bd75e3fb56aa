//! The arguments of `morpheus config check`, which verifies that the operator's machine is set up for remote forests,
//! and suggests a fix for each problem.

use clap::Args;

use crate::machines::checks::SetupCheckArea;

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

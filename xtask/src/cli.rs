//! The subcommands of `xtask`.

/// Development tasks for forest-agent and morpheus.
#[derive(clap::Parser)]
#[command(name = "xtask")]
pub(crate) enum Task {
    /// Regenerate docs/commands.md from the command lines of both programs.
    #[cfg(feature = "manual")]
    Manual,
    /// Write a man page for every command of both programs.
    #[cfg(feature = "manual")]
    ManPages {
        /// The directory for the pages. It is created if it does not exist.
        directory: std::path::PathBuf,
    },
}

impl Task {
    /// Runs the task to completion.
    pub(crate) fn run(self) -> anyhow::Result<()> {
        match self {
            #[cfg(feature = "manual")]
            Self::Manual => crate::manual::write_command_reference(),
            #[cfg(feature = "manual")]
            Self::ManPages { directory } => crate::manual::write_man_pages(&directory),
        }
    }
}

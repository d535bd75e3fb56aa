//! The subcommands of `xtask`.

use crate::nats_server::{self, PinnedNatsServerVersion};

/// Development tasks for forest-agent and morpheus.
#[derive(clap::Parser)]
#[command(name = "xtask")]
pub(crate) enum XtaskSubcommand {
    /// Run a test tier, after installing what it needs.
    Test(crate::test_runner::XtaskTestCommandArgs),
    /// Run random commands and faults on a local forest, and follow the remedies of `doctor`.
    Sweep(crate::test_runner::sweep::SweepArgs),
    /// Run scenarios on virtual machines, after installing what they need. Needs root.
    Vm {
        /// The scenarios to run. The default is all regular ones.
        scenarios: Vec<String>,
    },
    /// Check the two programs next to this executable against the real Hetzner Cloud. Needs HCLOUD_TOKEN, and costs money.
    Live(crate::live::LiveCheckArgs),
    /// Install the newest and the oldest supported nats-server into .tools/ and print their paths.
    Tools,
    /// Regenerate docs/reference/commands.md from the command lines of both programs.
    #[cfg(feature = "manual")]
    Manual,
    /// Write a man page for every command of both programs.
    #[cfg(feature = "manual")]
    ManPages {
        /// The directory for the pages. It is created if it does not exist.
        directory: std::path::PathBuf,
    },
}

impl XtaskSubcommand {
    /// Runs the task to completion.
    pub(crate) fn run(self) -> anyhow::Result<()> {
        match self {
            Self::Test(args) => crate::test_runner::run(&args),
            Self::Sweep(args) => crate::test_runner::sweep::run(&args),
            Self::Vm { scenarios } => crate::vm_runner::run(&scenarios, None),
            Self::Live(args) => crate::live::run(&args),
            Self::Tools => install_servers(),
            #[cfg(feature = "manual")]
            Self::Manual => crate::manual::write_command_reference(),
            #[cfg(feature = "manual")]
            Self::ManPages { directory } => crate::manual::write_man_pages(&directory),
        }
    }
}

fn install_servers() -> anyhow::Result<()> {
    for server in PinnedNatsServerVersion::SUPPORTED {
        println!("{}", nats_server::install(server)?.display());
    }
    Ok(())
}

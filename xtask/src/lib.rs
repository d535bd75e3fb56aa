//! Development tasks for this repository. Run `cargo xtask --help` for the list.
#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "the tasks report to the developer's terminal"
)]

mod cli;
pub mod demo;
mod interrupt;
mod live;
#[cfg(any(test, feature = "manual"))]
mod manual;
mod nats_server;
mod retry;
mod sample_stream;
mod system_packages;
mod test_runner;
mod vm_runner;
mod workspace;

use std::process::ExitCode;

use clap::Parser as _;

/// Runs the task that the command line names.
///
/// # Errors
/// Returns the task's error.
pub fn run() -> anyhow::Result<()> {
    cli::XtaskSubcommand::parse().run()
}

/// Prints the error of a task, if any, and returns the exit code for it.
pub fn exit_code(result: anyhow::Result<()>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

//! Development tasks for this repository. Run `cargo xtask --help` for the list.
#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "the tasks report to the developer's terminal"
)]

mod cli;
mod demo;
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

fn main() -> ExitCode {
    forest_core::build::record_commit(forest_commit::hash_and_date!());
    match cli::XtaskSubcommand::parse().run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

//! morpheus: plants, grows, watches and tears down forests of NATS servers.
//!
//! A command is a function from its arguments to an output or an error. Decisions are made in pure functions
//! (`plan`, the diagnosis), and only `ui` prints. Only [`main`] reads the process environment. This crate
//! never imports the agent: it runs it as a separate process and queries it over HTTP.
#![expect(
    unreachable_pub,
    missing_docs,
    clippy::missing_errors_doc,
    reason = "the crate has no external users, and self-explanatory items need no docs"
)]

mod args;
mod binaries;
mod clients;
mod command_line;
mod commands;
mod config;
mod error;
mod execute;
#[cfg(test)]
mod golden;
mod host;
mod machines;
mod observe;
mod plan;
mod record;
mod runtime;
mod share;
#[doc(hidden)]
pub mod testing;
mod transport;
mod ui;

use std::ffi::OsString;
use std::process::ExitCode;

pub use binaries::nats_release;
use commands::completions;
use forest_basics::{platform, sanitize};
use host::environment::EnvironmentVariables;
use machines::local::launch;

/// The default limit on open files of Linux. That of macOS is 256, which is too few for the ssh processes and connections
/// of a large forest.
const MIN_OPEN_FILE_LIMIT: u64 = 1024;

/// Parses the command line, runs the command, prints its outcome and returns the exit code.
pub fn main() -> ExitCode {
    forest_basics::umask::restrict();
    let args: Vec<OsString> = std::env::args_os().collect();
    if let Some(code) = launch::exec_if_detach_invocation(&args) {
        return code;
    }

    let environment = EnvironmentVariables::from_process();
    if let Some(code) = completions::handle_request(&environment, &args) {
        return code;
    }

    match command_line::parse(args.iter().cloned(), || machines::listing::default_forest(&environment)) {
        Ok((cli, args)) => {
            let ui = ui::Ui::new(&cli.global, &environment, args);
            if ui.shows_full_lists() {
                forest_core::streams::show_full_lists();
            }
            match environment.simulated_system() {
                Ok(Some(system)) => system.simulate(),
                Ok(None) => {}
                Err(error) => return ui.report_error(&error),
            }
            platform::raise_open_file_limit(MIN_OPEN_FILE_LIMIT);
            runtime::run(cli, environment, &ui)
        }
        Err(exit) => exit.print(),
    }
}

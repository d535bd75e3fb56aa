//! morpheus: plants, grows, watches and tears down forests of NATS servers.
//!
//! A command is a function from its arguments to a `Done` or a `Failure`; what is decided is decided in pure functions
//! (`forest::record`, `forest::report`), and only `ui` prints. Nothing but [`main`] reads the process's environment. This
//! crate never imports the agent: it starts it as a program and asks it over HTTP.
#![expect(
    unreachable_pub,
    missing_docs,
    clippy::missing_errors_doc,
    reason = "nobody outside calls it: a name that says all needs no words"
)]

mod args;
mod command_line;
mod commands;
mod config;
mod download;
mod environment;
mod failure;
mod files;
mod forest;
#[cfg(test)]
mod golden;
mod names;
pub mod nats_release;
mod plain;
mod provider;
mod shell;
mod store;
#[doc(hidden)]
pub mod testing;
mod ui;
mod webdav;
mod work;

use std::ffi::OsString;
use std::process::ExitCode;

use commands::completions;
use environment::Environment;
use provider::local::launch;

/// The program: parses the command line, carries it out, and turns the outcome into output and an exit code.
pub fn main() -> ExitCode {
    forest_core::umask::restrict();
    let words: Vec<OsString> = std::env::args_os().collect();
    if let Some(code) = launch::detached(&words) {
        return code;
    }
    let environment = Environment::of_process();
    if let Some(code) = completions::answer(&environment, &words) {
        return code;
    }
    match command_line::parse(words.iter().cloned(), || commands::meant(&environment)) {
        Ok((cli, words)) => {
            let ui = ui::Ui::new(&cli.global, &environment, words);
            work::run(cli, environment, &ui)
        }
        Err(refusal) => refusal.show(),
    }
}

/// Installs the one TLS provider of the process; once more does nothing.
pub fn install_tls() {
    // A second call only says that it is there already.
    let _ = rustls::crypto::ring::default_provider().install_default();
}

//! forest-agent: turns a bare machine into a node of a NATS cluster, and keeps it healthy.
#![expect(
    unreachable_pub,
    missing_docs,
    clippy::missing_errors_doc,
    reason = "this library has no external users, and self-explanatory items need no docs"
)]

mod atomic_file;
mod backup;
mod cli;
mod cluster;
mod commands;
mod completion;
mod config;
mod control;
mod engine;
mod engine_dir;
mod event_log;
mod fault;
mod file_events;
mod firewall;
mod health;
mod instance_id;
mod log_line;
mod log_repeats;
mod logging;
mod network;
mod nimsforest;
mod node;
mod node_key;
mod notifier;
mod poll_schedule;
mod probe;
mod reconciler;
mod registry_watcher;
mod removal_marker;
mod schedule;
mod service_user;
mod share;
mod signals;
mod state_file;
mod steps;
mod store_import;
mod stream_inventory;
mod supervisor;
mod systemd;
#[doc(hidden)]
pub mod testing;

use std::process::ExitCode;

use clap::Parser as _;

pub use commands::ProcessEnv;

/// Parses the command line and runs the command.
pub fn main(environment: &ProcessEnv) -> ExitCode {
    if let Some(code) = completion::handle_request() {
        return code;
    }
    // This must precede any use of TLS. Unless reqwest and async-nats use the same crypto provider, rustls panics at
    // the first handshake.
    forest_core::http::install_crypto_provider();
    forest_core::umask::restrict();
    match cli::AgentCli::try_parse() {
        Ok(cli) => commands::run(&cli, environment),
        Err(error) => commands::print_clap_output(&error),
    }
}

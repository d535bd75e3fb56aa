//! forest-agent: turns a bare machine into a node of a NATS cluster, and keeps it healthy.
//!
//! [`main`] dispatches to `commands`. The daemon is `commands::run`, which starts the `reconciler`. Its steps do the work:
//! `share` mounts the share, `node_info` writes node-info.json, `registry` registers the node, and `engine` has
//! `forest_host::supervisor` run the server. `health` serves the result. `docs/ARCHITECTURE.md` is the map of the rest.
#![expect(
    unreachable_pub,
    missing_docs,
    clippy::missing_errors_doc,
    reason = "this library has no external users, and self-explanatory items need no docs"
)]

mod acme;
mod agent_client;
mod application_ports;
mod cli;
mod commands;
mod config;
mod context;
mod control;
mod data;
mod fault;
mod firewall;
mod health;
mod host;
mod listener;
mod logging;
mod membership;
mod nimsforest;
mod node;
mod placement;
mod poll_schedule;
mod private_port;
mod reconciler;
mod servers;
mod share;
#[doc(hidden)]
pub mod testing;
mod timeouts;
mod tls_proxy;
mod tunnel;

use std::process::ExitCode;

use clap::Parser as _;

pub use commands::ProcessEnv;

/// Parses the command line and runs the command.
pub fn main(environment: &ProcessEnv) -> ExitCode {
    if let Some(code) = commands::completion::handle_request() {
        return code;
    }

    // This must precede any use of TLS. Unless reqwest and async-nats use the same crypto provider, rustls panics at
    // the first handshake.
    forest_basics::http::install_crypto_provider();
    forest_basics::umask::restrict();

    match cli::AgentCli::try_parse() {
        Ok(cli) => commands::run(&cli, environment),
        Err(error) => commands::print_clap_output(&error),
    }
}

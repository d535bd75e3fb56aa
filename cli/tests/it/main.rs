//! Integration tests of the morpheus binary, with a fake forest-agent (see `examples/fake-agent.rs`).

// This attribute lets helper functions use `unwrap`, as clippy allows in tests.
#![cfg(test)]

mod configuration;
mod help;
mod interrupted;
mod kit;
mod local;
mod output;
mod platform;
mod release_server;
mod reports;
mod schema;
mod server_download;
mod stopped;
mod suggestions;
mod usage;

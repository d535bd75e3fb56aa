//! Tests that need no root, network or server: the rules of the repository, and the Hetzner client against a fake.
//! `cargo test` runs them.

// This attribute lets helper functions use `unwrap`, as clippy allows in tests.
#![cfg(test)]

mod architecture;
mod cloud;
mod cloud_init;
mod config_reference;
mod docs;
mod engine_kind;
mod formats;
mod hetzner;
mod import_cycles;
mod install_script;
mod release_notes;
mod repository;
mod suggested_commands;

//! Tests with real agents and nats-servers on loopback addresses. They need no root. `make test` runs them.

// This attribute lets helper functions use `unwrap`, as clippy allows in tests.
#![cfg(test)]

mod begin_anew;
mod corruption;
mod engine;
mod engine_faults;
mod gifts;
mod hostile_share;
mod lifecycle;
mod morpheus;
mod orders;
mod outputs;
mod ownership;
mod refusals;
mod register;
mod rogue;
mod state_format;
mod versions;
mod witness_binary;

#[path = "../common/mod.rs"]
#[expect(dead_code, reason = "other test targets use the rest")]
mod common;

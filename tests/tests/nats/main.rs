//! Tests with real agents and nats-servers on loopback addresses. They need no root. `make test` runs those that are
//! not marked as slow.

// This attribute lets helper functions use `unwrap`, as clippy allows in tests.
#![cfg(test)]

mod cli_errors;
mod control_socket;
mod corruption;
mod data_safety;
mod engine;
mod engine_faults;
mod hostile_share;
mod jetstream_config;
mod launch_options;
mod lifecycle;
mod manual_reset;
mod meta_snapshot;
mod morpheus;
mod outputs;
mod ownership;
mod panics;
mod peer_remove;
mod register;
mod rogue;
mod rpc;
mod sequence_gap;
mod snapshot_capture;
mod snapshot_upload;
mod standalone_store;
mod state_format;
mod stream_health;
mod versions;

/// Makes a test of a journey that is in this tier. Any other journey is only type-checked.
macro_rules! journey_test {
    (Default, $name:ident, $body:block) => {
        #[test]
        #[ignore = "needs nats-server: make test"]
        fn $name() $body
    };
    ($tier:ident, $name:ident, $body:block) => {
        const _: fn() = || $body;
    };
}
#[path = "../common/journeys/mod.rs"]
mod journeys;

#[path = "../common/mod.rs"]
#[expect(dead_code, reason = "other test targets use the rest")]
mod common;

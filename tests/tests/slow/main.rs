//! Slow and repeated scenarios. Many need root. `make test-slow` runs them.

// This attribute lets helper functions use `unwrap`, as clippy allows in tests.
#![cfg(test)]

mod backup;
mod clock_skew;
mod cluster;
mod commit_stamp;
mod debian_package;
mod engine_faults;
mod flood;
mod hardening;
mod hetzner_cloud;
mod morpheus;
mod mover;
mod nimsforest;
mod node_architecture;
mod platform;
mod real_clients;
mod register;
mod revoke;
mod second_machine;
mod ssh_forest;
mod ssh_machines;
mod state_files;
mod watchdog;
mod webdav;

/// Makes a test of a journey that is in this tier. Any other journey is only type-checked.
macro_rules! journey_test {
    (Slow, $name:ident, $body:block) => {
        #[test]
        #[ignore = "slow: make test-slow"]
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
#[path = "../common/webdav/mod.rs"]
#[expect(dead_code, reason = "other test targets use the rest")]
mod webdav_common;

// The WebDAV tests reuse forest-core's registry suite, which expects these modules at the crate root.
#[path = "../../../crates/core/tests/it/every_call.rs"]
#[expect(dead_code, reason = "other test targets use the rest")]
mod every_call;
#[path = "../../../crates/core/tests/it/faulty.rs"]
#[expect(dead_code, reason = "other test targets use the rest")]
mod faulty;
#[path = "../../../crates/core/tests/it/fixture.rs"]
#[expect(dead_code, reason = "other test targets use the rest")]
mod fixture;

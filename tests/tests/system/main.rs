//! Tests that need root or system packages: namespaces, mounts, nftables, Apache and sshd.
//! `make test-system` runs those that are not marked as slow.

// This attribute lets helper functions use `unwrap`, as clippy allows in tests.
#![cfg(test)]

mod addresses;
mod bare_machine;
mod built_in_share;
mod debian_package;
mod durability;
mod firewall;
mod hang;
mod hangfs;
mod hetzner_cloud;
mod morpheus;
mod network;
mod nimsforest;
mod old_backups;
mod privilege;
mod s3;
mod share;
mod share_outage;
mod uninstall;
mod volume;
mod webdav;

/// Makes a test of a journey that is in this tier. Any other journey is only type-checked.
macro_rules! journey_test {
    (System, $name:ident, $body:block) => {
        #[test]
        #[ignore = "needs root and system packages: make test-system"]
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

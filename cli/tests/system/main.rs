//! Tests of morpheus that need root or system packages. `make test-system` runs them.

mod completed;
mod disk;

#[path = "../it/kit.rs"]
#[expect(dead_code, reason = "the other test target uses the rest")]
mod kit;

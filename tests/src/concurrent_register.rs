//! Registers many nodes in one registry concurrently, each as if it ran on its own machine.

use std::time::{Duration, Instant};

use forest_basics::error::format_chain;
use forest_basics::id::ForestId;
use forest_core::registry::{Registry, register};
use forest_core::testing::unique_registration;
use forest_shared_file::{
    Clock as _, FileUpdateOptions, ProcessIdentity, RegistryBackend, RegistryTimeouts, SystemClock, update,
};

/// The forest id of the nodes in the concurrent registration test. It is separate so that other forests do not see
/// them.
pub const CONCURRENT_FOREST_ID: &str = "concurrent";
/// The forest to which tests of concurrent updates add tombstones. It has no nodes, which would delete unsigned ones.
pub const UPDATES_FOREST_ID: &str = "updates";

/// Registers `count` nodes, named with `label` and a number, and returns the time until the last one was registered.
///
/// The nodes coordinate only through the registry's write lease. With `group_commit`, they use group commit as agents
/// do: a waiting node leaves its entry for the lease holder to write.
///
/// # Panics
/// Panics if a node cannot register within ten minutes.
pub fn register_concurrently<B: RegistryBackend>(
    open: impl Fn() -> B + Sync,
    label: &str,
    count: usize,
    group_commit: bool,
) -> Duration {
    let forest: ForestId = CONCURRENT_FOREST_ID.parse().expect("invalid forest id");
    let timeouts = RegistryTimeouts { overall: Duration::from_secs(600), ..RegistryTimeouts::default() };
    let register_one = |number: usize| {
        let name = format!("{label}-{number}");
        let registration = unique_registration(&forest, &name, SystemClock.now());
        let intent = group_commit.then(|| registration.to_intent());
        let options = FileUpdateOptions { create_missing: true, intent, ..FileUpdateOptions::default() };
        let change = |registry: &Registry| register(registry, &registration).map(|change| change.registry);
        let result =
            update(&open(), &SystemClock, &ProcessIdentity::current(&name), &timeouts, &options, change);
        result.unwrap_or_else(|err| panic!("failed to register {name}: {}", format_chain(&err)));
    };
    let start = Instant::now();
    std::thread::scope(|scope| {
        for number in 0..count {
            let register_one = &register_one;
            scope.spawn(move || register_one(number));
        }
    });
    start.elapsed()
}

//! Registers many nodes in one registry concurrently, each as if it ran on its own machine.

use std::time::{Duration, Instant};

use forest_core::id::ForestId;
use forest_core::registry::{
    Clock as _, Door, Limits, Owner, Registry, SystemClock, UpdateOptions, claim, update,
};
use forest_core::testing::claimed;

/// The forest id of these nodes. It is separate so that other forests do not see them.
pub const CROWD: &str = "concurrent";

/// Registers `count` nodes, named with `label` and a number, and returns the time until the last one was registered.
///
/// The nodes coordinate only through the lease. With `group_commit`, they use group commit as agents do: a waiting node
/// leaves its entry for the lease holder to write.
///
/// # Panics
/// Panics if a node cannot register within ten minutes.
pub fn enter<D: Door>(open: impl Fn() -> D + Sync, label: &str, count: usize, together: bool) -> Duration {
    let forest: ForestId = CROWD.parse().expect("invalid forest id");
    let limits = Limits { give_up: Duration::from_secs(600), ..Limits::default() };
    let enter = |number: usize| {
        let name = format!("{label}-{number}");
        let wanted = claimed(&forest, &name, SystemClock.now());
        let intent = together.then(|| wanted.intent());
        let options = UpdateOptions { create_missing: true, intent, ..UpdateOptions::default() };
        let change = |registry: &Registry| claim(registry, &wanted).map(|change| change.registry);
        let done = update(&open(), &SystemClock, &Owner::current(&name), &limits, &options, change);
        done.unwrap_or_else(|err| panic!("failed to register {name}: {err}"));
    };
    let begun = Instant::now();
    std::thread::scope(|scope| {
        for number in 0..count {
            let enter = &enter;
            scope.spawn(move || enter(number));
        }
    });
    begun.elapsed()
}

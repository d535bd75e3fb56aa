//! `forest-agent register` processes are killed at random times.

use std::time::Duration;

use forest_tests::command::{self};
use forest_tests::wait::sleep_random;

use crate::common::registrars::{NodeRegistrationFixture, with_concurrent_reader};

#[test]
#[ignore = "slow: make test-slow"]
fn killed_register_commands_lose_no_registry_entries_and_leave_no_stale_write_lease() {
    const ROUNDS: usize = 200;
    const CONCURRENCY: usize = 5;
    let registrars = NodeRegistrationFixture::new(ROUNDS);
    let (finished, _) = with_concurrent_reader(&registrars.registry(), || {
        let mut finished = Vec::new();
        // The maximum delay adapts to the load, so that some processes finish and others are killed.
        let mut max_delay = Duration::from_millis(12);
        for round in 0..ROUNDS / CONCURRENCY {
            let before = finished.len();
            let range = round * CONCURRENCY + 1..=(round + 1) * CONCURRENCY;
            let mut children: Vec<_> = range.map(|n| (n, registrars.spawn(n))).collect();
            for (n, child) in &mut children {
                sleep_random(max_delay);
                if child.kill().success() {
                    finished.push(format!("grove-node-{n}"));
                }
            }
            max_delay = match finished.len() - before {
                0 => (max_delay * 5 / 4).min(Duration::from_secs(1)),
                CONCURRENCY => max_delay * 4 / 5,
                _ => max_delay,
            };
        }
        finished
    });
    // The next run acquires the lease immediately, even if its holder was killed, and cleans up.
    let output = command::run_with_timeout(&mut registrars.command(1));
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let ids = registrars.registered_ids();
    for id in &finished {
        assert!(ids.contains(id), "{id} registered successfully but is not in the registry");
    }
    assert!(!registrars.dir.path().join("share/.registry.lease").exists());
    assert!(
        !finished.is_empty() && finished.len() < ROUNDS,
        "{} of {ROUNDS} commands finished before the kill",
        finished.len()
    );
}

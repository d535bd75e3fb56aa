//! `forest-agent register` processes are killed at random times.

use std::time::Duration;

use forest_tests::bounded::{self};
use forest_tests::wait::random_moment;

use crate::common::registrars::{Registrars, with_reader};

#[test]
#[ignore = "slow: make test-full"]
fn killed_register_commands_lose_no_entries_and_leave_no_lease() {
    const ROUNDS: usize = 500;
    const AT_ONCE: usize = 5;
    let registrars = Registrars::new(ROUNDS);
    let (finished, _) = with_reader(&registrars.registry(), || {
        let mut finished = Vec::new();
        // The maximum delay adapts to the load, so that some processes finish and others are killed.
        let mut longest = Duration::from_millis(12);
        for round in 0..ROUNDS / AT_ONCE {
            let before = finished.len();
            let range = round * AT_ONCE + 1..=(round + 1) * AT_ONCE;
            let mut children: Vec<_> = range.map(|n| (n, registrars.spawn(n))).collect();
            for (n, child) in &mut children {
                random_moment(longest);
                if child.kill().success() {
                    finished.push(format!("grove-node-{n}"));
                }
            }
            longest = match finished.len() - before {
                0 => (longest * 5 / 4).min(Duration::from_secs(1)),
                AT_ONCE => longest * 4 / 5,
                _ => longest,
            };
        }
        finished
    });
    // The next run acquires the lease immediately, even if its holder was killed, and cleans up.
    let output = bounded::output(&mut registrars.command(1));
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let ids = registrars.ids();
    for id in &finished {
        assert!(ids.contains(id), "{id} registered successfully but is not in the registry");
    }
    assert!(!registrars.dir.path().join("share/.registry.lease").exists());
    assert!(!finished.is_empty() && finished.len() < ROUNDS, "{} of {ROUNDS} commands finished before the kill", finished.len());
}

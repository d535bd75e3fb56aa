//! Runs updaters one backend call at a time, in an order derived from a seed. Some pause in the middle of an update,
//! and resume long after their lease was broken.

use std::fs;
use std::sync::{Condvar, Mutex, MutexGuard};
use std::thread;
use std::time::Duration;

use forest_basics::testing::sampling;
use forest_core::registry::Registry;
use forest_shared_file::testing::VirtualClock;
use forest_shared_file::{
    Clock, DirectoryStorage, FileVersionTag, RegistryBackend, RegistryBackendError, RegistryTimeouts,
    ReplaceFileRequest, SharedFile,
};
use jiff::Timestamp;
use proptest::prelude::*;
use rand::SeedableRng as _;
use rand::rngs::StdRng;

use crate::fixture::{RegistryFixture, TempDirFixture, has_marker, remote_owner, write_marker};

const UPDATERS: usize = 3;
const UPDATES_PER_UPDATER: usize = 3;

/// A test scheduler that lets one registry updater at a time make one storage call.
#[derive(Default)]
struct BackendCallScheduler {
    state: Mutex<BackendCallSchedulerState>,
    changed: Condvar,
}

#[derive(Default)]
struct BackendCallSchedulerState {
    waiting: [bool; UPDATERS],
    done: [bool; UPDATERS],
    allowed: Option<usize>,
}

impl BackendCallScheduler {
    fn state(&self) -> MutexGuard<'_, BackendCallSchedulerState> {
        self.state.lock().unwrap()
    }

    /// Blocks until the test scheduler lets `updater` make its next storage call.
    fn wait_until_scheduled(&self, updater: usize) {
        let mut state = self.state();
        state.waiting[updater] = true;
        self.changed.notify_all();
        let mut state = self.changed.wait_while(state, |state| state.allowed != Some(updater)).unwrap();
        state.allowed = None;
        state.waiting[updater] = false;
    }

    /// Schedules registry updaters in an order drawn from `rng` until all have finished. Occasionally pauses one and
    /// advances the clock by the stale timeout while the others continue.
    fn run(&self, rng: &mut StdRng, clock: &VirtualClock, stale: Duration) {
        let mut paused_steps = [0_u32; UPDATERS];
        loop {
            let is_any_running = |state: &BackendCallSchedulerState| {
                state.allowed.is_some()
                    || (0..UPDATERS).any(|index| !state.done[index] && !state.waiting[index])
            };
            let mut state = self.changed.wait_while(self.state(), |state| is_any_running(state)).unwrap();
            let ready: Vec<usize> = (0..UPDATERS).filter(|index| state.waiting[*index]).collect();
            if ready.is_empty() {
                return;
            }
            paused_steps = paused_steps.map(|steps| steps.saturating_sub(1));
            let runnable: Vec<usize> =
                ready.iter().copied().filter(|index| paused_steps[*index] == 0).collect();
            let candidates = if runnable.is_empty() { &ready } else { &runnable };
            let next = candidates[rng.random_range(0..candidates.len())];
            if rng.random_ratio(1, 30) {
                // Pause the updater before its call, so that the call arrives too late.
                paused_steps[next] = rng.random_range(10..300);
                clock.advance(stale);
                continue;
            }
            state.allowed = Some(next);
            drop(state);
            self.changed.notify_all();
        }
    }
}

/// Marks an updater as finished when its thread exits, even by a panic.
struct RegistryUpdaterThreadExitGuard<'a>(&'a BackendCallScheduler, usize);

impl Drop for RegistryUpdaterThreadExitGuard<'_> {
    fn drop(&mut self) {
        self.0.state().done[self.1] = true;
        self.0.changed.notify_all();
    }
}

/// One registry updater's backend and clock. Each call first waits to be scheduled.
struct InterleavedUpdaterBackendAndClock<'a> {
    inner: &'a dyn RegistryBackend,
    clock: &'a VirtualClock,
    scheduler: &'a BackendCallScheduler,
    updater: usize,
    /// If set, a commit writes the registry file directly, even after the registry lease is lost.
    unfenced: Option<&'a TempDirFixture>,
}

impl Clock for InterleavedUpdaterBackendAndClock<'_> {
    fn boottime(&self) -> Duration {
        self.clock.boottime()
    }

    fn now(&self) -> Timestamp {
        self.clock.now()
    }

    fn sleep(&self, duration: Duration) {
        self.scheduler.wait_until_scheduled(self.updater);
        self.clock.sleep(duration);
    }
}

macro_rules! scheduled_calls {
    ($($name:ident($($arg:ident: $kind:ty),*) -> $out:ty;)*) => {
        $(fn $name(&self, $($arg: $kind),*) -> Result<$out, RegistryBackendError> {
            self.scheduler.wait_until_scheduled(self.updater);
            self.inner.$name($($arg),*)
        })*
    };
}

impl DirectoryStorage for InterleavedUpdaterBackendAndClock<'_> {
    fn display_path(&self, path: &str) -> String {
        self.inner.display_path(path)
    }

    scheduled_calls! {
        read(path: &str) -> (Vec<u8>, FileVersionTag);
        write_new(path: &str, bytes: &[u8]) -> ();
        mkdir(path: &str) -> ();
        move_new(from: &str, to: &str) -> ();
        rmdir(path: &str) -> ();
        remove(path: &str) -> ();
        list(path: &str) -> Vec<String>;
        modified(path: &str) -> Timestamp;
    }
}

impl RegistryBackend for InterleavedUpdaterBackendAndClock<'_> {
    scheduled_calls! {
        stage(path: &str, bytes: &[u8]) -> ();
        sync(path: &str) -> ();
    }

    fn publish(&self, request: &ReplaceFileRequest<'_>) -> Result<(), RegistryBackendError> {
        self.scheduler.wait_until_scheduled(self.updater);
        match self.unfenced {
            Some(fixture) => {
                fs::write(fixture.dir().join(request.target), request.bytes).unwrap();
                Ok(())
            }
            None => self.inner.publish(request),
        }
    }
}

/// Runs all registry updates in the order given by `seed`, and returns the names of acknowledged updates that are
/// missing.
fn lost_updates(seed: u64, fenced: bool) -> Vec<String> {
    let fixture = TempDirFixture::new();
    let clock = VirtualClock::new(Timestamp::now());
    let scheduler = BackendCallScheduler::default();
    let timeouts = RegistryTimeouts {
        // All updaters share one clock, so the waiters' delays must not use up the holder's hold time.
        retry_min: Duration::from_millis(1),
        retry_max: Duration::from_millis(5),
        overall: Duration::from_secs(1_000_000),
        leftover_ttl: Duration::from_secs(10_000_000),
        ..RegistryTimeouts::default()
    };
    let inner = fixture.backend();
    thread::scope(|scope| {
        for updater in 0..UPDATERS {
            let fixture = &fixture;
            let inner = &*inner;
            let clock = &clock;
            let scheduler = &scheduler;
            let timeouts = &timeouts;
            scope.spawn(move || {
                let _guard = RegistryUpdaterThreadExitGuard(scheduler, updater);
                let scheduled = InterleavedUpdaterBackendAndClock {
                    inner,
                    clock,
                    scheduler,
                    updater,
                    unfenced: (!fenced).then_some(fixture),
                };
                for update in 0..UPDATES_PER_UPDATER {
                    let owner = remote_owner(&format!("updater-{updater}"));
                    write_marker(&scheduled, &scheduled, &owner, timeouts, &format!("u{updater}-{update}"))
                        .unwrap();
                }
            });
        }
        scheduler.run(&mut StdRng::seed_from_u64(seed), &clock, timeouts.stale_after);
    });
    // The last good copy must also contain every acknowledged update.
    let texts = ["registry.json", ".registry.last-good.json"].map(|name| fixture.read_file(name).unwrap());
    let registries = texts.map(|text| Registry::parse(&text).unwrap());
    let markers = (0..UPDATERS)
        .flat_map(|updater| (0..UPDATES_PER_UPDATER).map(move |update| format!("u{updater}-{update}")));
    markers.filter(|name| !registries.iter().all(|registry| has_marker(registry, name))).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(sampling::case_count(24)))]

    #[test]
    fn no_interleaving_of_concurrent_registry_writers_loses_an_update(seed in any::<u64>()) {
        prop_assert_eq!(lost_updates(seed, true), Vec::<String>::new());
    }
}

/// Validates the interleaving test by showing that it detects lost registry updates if an updater can still write after
/// losing its lease.
#[test]
#[ignore = "slow: make test-slow"]
fn registry_writers_can_lose_an_update_if_expired_lease_holders_may_still_commit() {
    assert!((0..200).any(|seed| !lost_updates(seed, false).is_empty()));
}

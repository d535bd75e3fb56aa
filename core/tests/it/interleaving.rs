//! Runs updaters one backend call at a time, in an order derived from a seed. Some pause in the middle of an update,
//! and resume long after their lease was broken.

use std::fs;
use std::sync::{Condvar, Mutex, MutexGuard};
use std::thread;
use std::time::Duration;

use forest_core::registry::{Clock, Document, Door, DoorError, Limits, Publish, Registry, Tag};
use forest_core::testing::VirtualClock;
use jiff::Timestamp;
use proptest::prelude::*;
use rand::SeedableRng as _;
use rand::rngs::StdRng;

use crate::bench::{Bench, Plain, elsewhere, mark, marked};

const UPDATERS: usize = 3;
const UPDATES: usize = 3;

/// A scheduler that lets one updater at a time make one call.
#[derive(Default)]
struct Gate {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    waiting: [bool; UPDATERS],
    done: [bool; UPDATERS],
    allowed: Option<usize>,
}

impl Gate {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// Blocks until `updater` is scheduled.
    fn pass(&self, me: usize) {
        let mut state = self.state();
        state.waiting[me] = true;
        self.changed.notify_all();
        let mut state = self.changed.wait_while(state, |state| state.allowed != Some(me)).unwrap();
        state.allowed = None;
        state.waiting[me] = false;
    }

    /// Schedules updaters in an order drawn from `rng` until all have finished. Occasionally pauses one and advances
    /// the clock by the stale timeout while the others continue.
    fn drive(&self, rng: &mut StdRng, clock: &VirtualClock, stale: Duration) {
        let mut asleep = [0_u32; UPDATERS];
        loop {
            let moving = |state: &State| {
                state.allowed.is_some() || (0..UPDATERS).any(|one| !state.done[one] && !state.waiting[one])
            };
            let mut state = self.changed.wait_while(self.state(), |state| moving(state)).unwrap();
            let ready: Vec<usize> = (0..UPDATERS).filter(|one| state.waiting[*one]).collect();
            if ready.is_empty() {
                return;
            }
            asleep = asleep.map(|steps| steps.saturating_sub(1));
            let awake: Vec<usize> = ready.iter().copied().filter(|one| asleep[*one] == 0).collect();
            let from = if awake.is_empty() { &ready } else { &awake };
            let next = from[rng.random_range(0..from.len())];
            if rng.random_ratio(1, 30) {
                // Pause the updater before its call, so that the call arrives too late.
                asleep[next] = rng.random_range(10..300);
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
struct Leaves<'a>(&'a Gate, usize);

impl Drop for Leaves<'_> {
    fn drop(&mut self) {
        self.0.state().done[self.1] = true;
        self.0.changed.notify_all();
    }
}

/// One updater's backend and clock. Each call first waits to be scheduled.
struct Gated<'a> {
    inner: &'a dyn Door,
    clock: &'a VirtualClock,
    gate: &'a Gate,
    me: usize,
    /// If set, publishing writes the target directly, even after the lease is lost.
    unfenced: Option<&'a Plain>,
}

impl Clock for Gated<'_> {
    fn boottime(&self) -> Duration {
        self.clock.boottime()
    }

    fn now(&self) -> Timestamp {
        self.clock.now()
    }

    fn sleep(&self, span: Duration) {
        self.gate.pass(self.me);
        self.clock.sleep(span);
    }
}

macro_rules! gated {
    ($($name:ident($($arg:ident: $kind:ty),*) -> $out:ty;)*) => {
        $(fn $name(&self, $($arg: $kind),*) -> Result<$out, DoorError> {
            self.gate.pass(self.me);
            self.inner.$name($($arg),*)
        })*
    };
}

impl Door for Gated<'_> {
    fn shown(&self, path: &str) -> String {
        self.inner.shown(path)
    }

    gated! {
        read(path: &str) -> (Vec<u8>, Tag);
        write_new(path: &str, bytes: &[u8]) -> ();
        mkdir(path: &str) -> ();
        move_new(from: &str, to: &str) -> ();
        rmdir(path: &str) -> ();
        remove(path: &str) -> ();
        list(path: &str) -> Vec<String>;
        modified(path: &str) -> Timestamp;
        stage(path: &str, bytes: &[u8]) -> ();
        sync(path: &str) -> ();
    }

    fn publish(&self, publish: &Publish<'_>) -> Result<(), DoorError> {
        self.gate.pass(self.me);
        match self.unfenced {
            Some(bench) => {
                fs::write(bench.dir().join(publish.target), publish.bytes).unwrap();
                Ok(())
            }
            None => self.inner.publish(publish),
        }
    }
}

/// Runs all updates in the order given by `seed`, and returns the names of acknowledged updates that are missing.
fn lost(seed: u64, fenced: bool) -> Vec<String> {
    let bench = Plain::new();
    let (clock, gate) = (VirtualClock::new(Timestamp::now()), Gate::default());
    let limits = Limits {
        // All updaters share one clock, so the waiters' delays must not use up the holder's hold time.
        retry_min: Duration::from_millis(1),
        retry_max: Duration::from_millis(5),
        give_up: Duration::from_secs(1_000_000),
        stranded: Duration::from_secs(10_000_000),
        ..Limits::default()
    };
    let inner = bench.door();
    thread::scope(|scope| {
        for me in 0..UPDATERS {
            let (bench, inner, clock, gate, limits) = (&bench, &*inner, &clock, &gate, &limits);
            scope.spawn(move || {
                let _leaves = Leaves(gate, me);
                let gated = Gated { inner, clock, gate, me, unfenced: (!fenced).then_some(bench) };
                for update in 0..UPDATES {
                    let owner = elsewhere(&format!("updater-{me}"));
                    mark(&gated, &gated, &owner, limits, &format!("u{me}-{update}")).unwrap();
                }
            });
        }
        gate.drive(&mut StdRng::seed_from_u64(seed), &clock, limits.stale);
    });
    // The last good copy must also contain every acknowledged update.
    let texts = ["registry.json", ".registry.last-good.json"].map(|name| bench.get(name).unwrap());
    let registries = texts.map(|text| Registry::parse(&text).unwrap());
    let all = (0..UPDATERS).flat_map(|me| (0..UPDATES).map(move |update| format!("u{me}-{update}")));
    all.filter(|name| !registries.iter().all(|registry| marked(registry, name))).collect()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, ..ProptestConfig::default() })]

    #[test]
    fn no_interleaving_loses_an_update(seed in any::<u64>()) {
        prop_assert_eq!(lost(seed, true), Vec::<String>::new());
    }
}

/// Validates the test above by showing that it detects lost updates when fencing is disabled.
#[test]
fn some_interleaving_loses_an_update_without_fencing() {
    assert!((0..200).any(|seed| !lost(seed, false).is_empty()));
}

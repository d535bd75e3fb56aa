//! Fault injection tests of the update algorithm on a file system.

use forest_core::registry::{Clock, Door, Limits, Outcome, Owner, Restored};
use forest_core::testing::VirtualClock;
use jiff::Timestamp;

use crate::bench::{Bench, Plain, elsewhere, mark, marked};
use crate::every_call::{STARTS, every_call};
use crate::faulty::{Fault, Faulty as _, FaultyDoor};

/// An abandoned lease is recognized as stale after a minute, however often the share is unresponsive.
#[test]
fn stale_lease_is_broken_despite_intermittent_outages() {
    for spell in [30, 60, 120] {
        let (bench, quiet) = (Plain::new(), || {});
        let (clock, limits) = (VirtualClock::new(Timestamp::now()), Limits::default());
        let door = bench.door();
        mark(&*door, &clock, &Owner::current("first"), &limits, "first").unwrap();
        door.mkdir(".registry.lease").unwrap();
        door.write_new(&format!(".registry.lease/{}", "0".repeat(32)), b"").unwrap();
        let faulty = FaultyDoor::new(bench.door(), spell, Fault::Spells, &quiet);
        mark(&faulty, &clock, &elsewhere("me"), &limits, "second")
            .unwrap_or_else(|err| panic!("{spell}: {err}"));
        assert!(faulty.op().is_some() && marked(&bench.registry(), "second"));
        assert!(clock.boottime() >= limits.stale);
    }
}

/// A publish that is refused because the file is open is retried under the same lease. If the refusal persists, the
/// update fails and earlier updates are preserved.
#[test]
fn open_file_is_replaced_once_it_is_closed() {
    for (refusals, done) in [(1, true), (5, true), (10_000, false)] {
        let (bench, quiet) = (Plain::new(), || {});
        let (clock, limits) = (VirtualClock::new(Timestamp::now()), Limits::default());
        mark(&*bench.door(), &clock, &Owner::current("first"), &limits, "first").unwrap();
        let faulty = FaultyDoor::new(bench.door(), usize::MAX, Fault::Occupied(refusals), &quiet);
        let begun = clock.boottime();
        let result = mark(&faulty, &clock, &Owner::current("me"), &limits, "second");
        assert_eq!(result.is_ok(), done, "{refusals}");
        assert!(clock.boottime() - begun < 2 * limits.hold, "{refusals}");
        if done {
            assert!(marked(&bench.registry(), "first") && marked(&bench.registry(), "second"));
        } else {
            mark(&*bench.door(), &clock, &Owner::current("third"), &limits, "third").unwrap();
            assert!(marked(&bench.registry(), "first") && marked(&bench.registry(), "third"));
        }
    }
}

/// A lease that could not be released during an outage blocks other processes for a minute. It must block neither the
/// retry nor the next update of the process that left it.
#[test]
fn process_does_not_wait_for_its_own_abandoned_lease() {
    let struck = (0..).take_while(|at| {
        let (bench, quiet) = (Plain::new(), || {});
        let (clock, limits) = (VirtualClock::new(Timestamp::now()), Limits::default());
        let door = bench.door();
        let faulty = FaultyDoor::new(bench.door(), *at, Fault::Outage(20), &quiet);
        for (name, door) in [("first", &faulty as &dyn Door), ("second", &*door)] {
            mark(door, &clock, &elsewhere("me"), &limits, name).unwrap_or_else(|err| panic!("{at}: {err}"));
            assert!(marked(&bench.registry(), name), "{at}");
        }
        assert!(clock.boottime() < limits.stale / 2, "at call {at}: {:?}", clock.boottime());
        faulty.struck()
    });
    assert!((10..100).contains(&struck.count()));
}

#[test]
fn registry_recovers_from_a_fault_at_every_call_of_an_update() {
    std::thread::scope(|scope| {
        for start in STARTS {
            scope.spawn(move || every_call(&Plain::new, start));
            scope.spawn(move || every_call(&Plain::as_on_cifs, start));
        }
    });
}

/// If a holder dies between the two renames and its lease is known to be dead, the next updater restores the missing
/// registry without waiting. The dead holder's change is included.
#[test]
fn registry_moved_aside_by_a_dead_holder_is_restored_immediately() {
    let (clock, limits) = (VirtualClock::new(Timestamp::now()), Limits::default());
    let (bench, quiet) = (Plain::as_on_cifs(), || {});
    mark(&*bench.door(), &clock, &Owner::current("first"), &limits, "first").unwrap();
    for at in 0..200 {
        mark(&*bench.door(), &clock, &Owner::current("between"), &limits, &format!("between-{at}")).unwrap();
        let faulty = FaultyDoor::new(bench.door(), at, Fault::DeadBetween, &quiet);
        let _ = mark(&faulty, &clock, &elsewhere("dead"), &limits, &format!("dead-{at}"));
        if bench.get("registry.json").is_none() {
            let begun = clock.boottime();
            let outcome = mark(&*bench.door(), &clock, &elsewhere("next"), &limits, "next").unwrap();
            assert!(matches!(outcome, Outcome::Committed { restored: Some(Restored { quarantined: None }) }));
            assert!(clock.boottime() - begun < limits.stale / 2, "{:?}", clock.boottime() - begun);
            for name in ["first", &format!("dead-{at}"), "next"] {
                assert!(marked(&bench.registry(), name), "{name}");
            }
            return;
        }
    }
    panic!("no injected crash left the registry moved aside");
}

/// A commit that took effect is a success, even if its response was lost.
#[test]
fn update_succeeds_when_the_response_to_a_completed_call_is_lost() {
    let outcomes = (0..).map_while(|at| {
        let bench = Plain::new();
        let (clock, limits) = (VirtualClock::new(Timestamp::now()), Limits::default());
        let quiet = || {};
        let faulty = FaultyDoor::new(bench.door(), at, Fault::LostAfter, &quiet);
        let result = mark(&faulty as &dyn Door, &clock, &Owner::current("me"), &limits, "a");
        faulty.struck().then_some(result.is_ok())
    });
    let succeeded = outcomes.filter(|ok| *ok).count();
    // These are the lease rename, both publish calls, and all calls of the release and cleanup.
    assert!(succeeded >= 7, "{succeeded}");
}

//! Injects every kind of fault at every backend call of an update, from several initial states.
//!
//! In each case the registry must parse at all times, an update that returned `Ok` must be present, and the next
//! updater must succeed and clean up all leftovers.

use forest_core::registry::{Clock, Document, Limits, Op, Owner, Registry};
use forest_core::testing::{VirtualClock, claimed};
use jiff::Timestamp;

use crate::bench::{Bench, elsewhere, gone, grove, later, mark, marked};
use crate::faulty::{Fault, FaultyDoor, publishes};

/// The state of the directory before the faulty update.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Start {
    Nothing,
    Registry,
    /// The registry already contains the change.
    Unchanged,
    /// A process died right after acquiring the lease.
    DeadLease,
    /// A process died between publishing the last good copy and publishing the registry.
    HalfCommitted,
    /// A process died between the two renames that replace the registry on CIFS.
    HalfReplaced,
    /// An updater died and left its intent.
    Intent,
    /// A corrupt registry with a good copy.
    Corrupt,
}

pub(crate) const STARTS: [Start; 8] = [
    Start::Nothing,
    Start::Registry,
    Start::Unchanged,
    Start::DeadLease,
    Start::HalfCommitted,
    Start::HalfReplaced,
    Start::Intent,
    Start::Corrupt,
];

/// The node in the abandoned intent.
const LEFT: &str = "left-1";

fn prepare(bench: &impl Bench, clock: &dyn Clock, limits: &Limits, start: Start) {
    let door = bench.other();
    if start != Start::Nothing {
        mark(&*door, clock, &Owner::current("first"), limits, "first").unwrap();
    }
    match start {
        Start::Nothing | Start::Registry => {}
        Start::Unchanged => drop(mark(&*door, clock, &Owner::current("first"), limits, "second").unwrap()),
        Start::DeadLease => {
            die_once(bench, clock, limits, Fault::DeadBefore, || {
                bench.dir().join(".registry.lease").exists()
            });
        }
        Start::HalfReplaced => {
            die_once(bench, clock, limits, Fault::DeadBetween, || bench.get("registry.json").is_none());
        }
        Start::HalfCommitted => die_once(bench, clock, limits, Fault::DeadBefore, || {
            bench.get(".registry.last-good.json") != bench.get("registry.json")
        }),
        Start::Intent => {
            let name = format!(".registry.intent.{:032x}.registry.json", 7);
            bench.put(&name, claimed(&grove(), LEFT, clock.now()).intent().as_bytes());
        }
        Start::Corrupt => bench.put("registry.json", b"{\"forests\": {\"gro"),
    }
}

/// Runs updaters that each die one call later than the previous one, until `reached` returns true.
fn die_once(
    bench: &impl Bench,
    clock: &dyn Clock,
    limits: &Limits,
    fault: Fault,
    reached: impl Fn() -> bool,
) {
    let quiet = || {};
    for at in 0..200 {
        let faulty = FaultyDoor::new(bench.other(), at, fault, &quiet);
        if fault == Fault::DeadBetween {
            // Clear the previous updater's lease, which would shift the call numbers.
            mark(&*bench.other(), clock, &gone("between"), limits, &format!("between-{at}")).unwrap();
        }
        // This fault affects only publish calls, so the update may succeed.
        let died = mark(&faulty, clock, &gone("dead"), limits, &format!("dead-{at}"));
        assert!(died.is_err() || fault == Fault::DeadBetween, "at call {at}");
        if reached() {
            return;
        }
    }
    panic!("no injected crash produced the initial state");
}

/// Runs an update with a fault at call `fault_at`, then verifies recovery. Returns `false` if the update makes fewer calls.
fn run<B: Bench>(new: &impl Fn() -> B, start: Start, fault: Fault, at: usize) -> bool {
    let bench = new();
    let (clock, limits) = (VirtualClock::new(Timestamp::now()), Limits::default());
    prepare(&bench, &clock, &limits, start);
    let what = format!("{start:?}, {fault:?} at call {at}");

    // In these cases the registry is restored before its copy is replaced, so only one of the two is always valid.
    let restores = matches!(start, Start::Corrupt | Start::HalfReplaced);
    let watch = || {
        let Some(bytes) = bench.get("registry.json").filter(|_| !restores) else {
            return;
        };
        let registry = Registry::parse(&bytes).unwrap_or_else(|err| panic!("{what}: {err}"));
        let Some(copy) = bench.get(".registry.last-good.json") else {
            assert!(fault == Fault::DeadBetween, "{what}: the last good copy is missing");
            return;
        };
        let copy = Registry::parse(&copy).expect("the last good copy parses");
        assert!(!marked(&registry, "second") || marked(&copy, "second"), "{what}: the copy is out of date");
    };
    let faulty = bench.faulty(at, fault, &watch);
    let owner = if at.is_multiple_of(2) { gone("faulty") } else { elsewhere("faulty") };
    let result = mark(faulty.door(), &clock, &owner, &limits, "second");
    if !faulty.struck() {
        result.unwrap_or_else(|err| panic!("{what}: {err}"));
        return false;
    }
    let acknowledged = result.is_ok();
    let op = faulty.op().expect("the fault was injected");
    assert!(acknowledged || !passes(fault, op), "{what}: a transient {op:?} fault caused {result:?}");
    if acknowledged {
        assert!(marked(&bench.registry(), "second"), "{what}: acknowledged update is missing");
    }

    drop(faulty);
    let door = bench.other();
    mark(&*door, &clock, &elsewhere("next"), &limits, "third")
        .unwrap_or_else(|err| panic!("{what}: the next update failed: {err}"));
    let registry = bench.registry();
    assert!(marked(&registry, "third"), "{what}");
    assert!(!acknowledged || marked(&registry, "second"), "{what}: an update was lost");
    assert!(start == Start::Nothing || marked(&registry, "first"), "{what}: an update was lost");
    assert!(start != Start::Intent || marked(&registry, LEFT), "{what}: the intent was not applied");
    let documented = [
        ".registry.lease.",
        ".registry.gone.",
        ".registry.new.",
        ".registry.old.",
        ".registry.intent.",
        "registry.json.corrupt-",
    ];
    for name in bench.leftovers() {
        assert!(documented.iter().any(|prefix| name.starts_with(prefix)), "{what}: unexpected leftover {name}");
    }

    clock.advance(later(&limits));
    mark(&*door, &clock, &elsewhere("sweeper"), &limits, "fourth")
        .unwrap_or_else(|err| panic!("{what}: {err}"));
    assert_eq!(bench.leftovers(), bench.corrupt_copies(), "{what}: leftovers were not cleaned up");
    assert_eq!(bench.corrupt_copies().len(), usize::from(start == Start::Corrupt), "{what}");
    true
}

/// Returns whether an update must survive this fault. It must survive a lost response before publishing, and a failed
/// read.
fn passes(fault: Fault, op: Op) -> bool {
    match fault {
        Fault::LostBefore | Fault::LostAfter => !publishes(op),
        Fault::Refused => op == Op::Read,
        // A torn read of the last good copy makes it appear corrupt, so the update may fail.
        Fault::Torn
        | Fault::DeadBefore
        | Fault::DeadAfter
        | Fault::DeadBetween
        | Fault::Outage(_)
        | Fault::Spells
        | Fault::Occupied(_) => false,
    }
}

/// Runs every fault at every call, from the state `start`.
pub(crate) fn every_call<B: Bench>(new: &impl Fn() -> B, start: Start) {
    for fault in Fault::ALL {
        let calls = (0..).take_while(|at| run(new, start, fault, *at)).count();
        assert!((10..200).contains(&calls), "{start:?}, {fault:?}: {calls} calls");
    }
}

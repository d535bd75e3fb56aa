//! Injects every kind of fault at every backend call of an update, from several initial states.
//!
//! In each case the registry must parse at all times, an update that returned `Ok` must be present, and the next
//! updater must succeed and clean up all leftovers.

use std::fs;
use std::path::Path;

use forest_basics::testing::sampling;
use forest_core::registry::Registry;
use forest_core::testing::unique_registration;
use forest_shared_file::testing::VirtualClock;
use forest_shared_file::{Clock, ProcessIdentity, RegistryBackendOp, RegistryTimeouts, SharedFile};
use jiff::Timestamp;

use crate::faulty::{FaultyBackend, TestInjectedFault, is_publish_op};
use crate::fixture::{
    RegistryFixture, dead_owner, grove, has_marker, leftover_expiry, remote_owner, write_marker,
};

/// The state of the registry's directory before the update with an injected fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum InitialRegistryState {
    Empty,
    Registry,
    /// The registry already contains the change.
    Unchanged,
    /// A process died right after acquiring the registry lease.
    DeadLease,
    /// A process died between publishing the last good copy and publishing the registry.
    HalfCommitted,
    /// A process died between the two renames that replace the registry on CIFS.
    HalfReplaced,
    /// An updater died and left its queued registry change (intent).
    Intent,
    /// A corrupt registry with a good copy.
    Corrupt,
}

pub(crate) const INITIAL_STATES: [InitialRegistryState; 8] = [
    InitialRegistryState::Empty,
    InitialRegistryState::Registry,
    InitialRegistryState::Unchanged,
    InitialRegistryState::DeadLease,
    InitialRegistryState::HalfCommitted,
    InitialRegistryState::HalfReplaced,
    InitialRegistryState::Intent,
    InitialRegistryState::Corrupt,
];

/// The node whose queued registration a dead updater left behind.
const INTENT_NODE: &str = "left-1";

fn prepare(
    fixture: &impl RegistryFixture,
    clock: &dyn Clock,
    timeouts: &RegistryTimeouts,
    start: InitialRegistryState,
) {
    let backend = fixture.other_backend();
    if start != InitialRegistryState::Empty {
        write_marker(&*backend, clock, &ProcessIdentity::current("first"), timeouts, "first").unwrap();
    }
    match start {
        InitialRegistryState::Empty | InitialRegistryState::Registry => {}
        InitialRegistryState::Unchanged => drop(
            write_marker(&*backend, clock, &ProcessIdentity::current("first"), timeouts, "second").unwrap(),
        ),
        InitialRegistryState::DeadLease => {
            crash_updaters_until(fixture, clock, timeouts, TestInjectedFault::CrashBefore, || {
                fixture.dir().join(".registry.lease").exists()
            });
        }
        InitialRegistryState::HalfReplaced => {
            crash_updaters_until(fixture, clock, timeouts, TestInjectedFault::CrashBetweenRenames, || {
                fixture.read_file("registry.json").is_none()
            });
        }
        InitialRegistryState::HalfCommitted => {
            crash_updaters_until(fixture, clock, timeouts, TestInjectedFault::CrashBefore, || {
                fixture.read_file(".registry.last-good.json") != fixture.read_file("registry.json")
            });
        }
        InitialRegistryState::Intent => {
            let name = format!(".registry.intent.{:032x}.registry.json", 7);
            fixture.write_file(
                &name,
                unique_registration(&grove(), INTENT_NODE, clock.now()).to_intent().as_bytes(),
            );
        }
        InitialRegistryState::Corrupt => fixture.write_file("registry.json", b"{\"forests\": {\"gro"),
    }
}

/// Runs registry updaters that each die one storage call later than the previous one, until `reached` returns true.
fn crash_updaters_until(
    fixture: &impl RegistryFixture,
    clock: &dyn Clock,
    timeouts: &RegistryTimeouts,
    fault: TestInjectedFault,
    reached: impl Fn() -> bool,
) {
    let no_op = || {};
    for fault_at in 0..200 {
        let faulty = FaultyBackend::new(fixture.other_backend(), fault_at, fault, &no_op);
        if fault == TestInjectedFault::CrashBetweenRenames {
            // Clear the previous updater's lease, which would shift the call numbers.
            write_marker(
                &*fixture.other_backend(),
                clock,
                &dead_owner("between"),
                timeouts,
                &format!("between-{fault_at}"),
            )
            .unwrap();
        }
        // This fault affects only publish calls, so the update may succeed.
        let result = write_marker(&faulty, clock, &dead_owner("dead"), timeouts, &format!("dead-{fault_at}"));
        assert!(result.is_err() || fault == TestInjectedFault::CrashBetweenRenames, "at call {fault_at}");
        if reached() {
            return;
        }
    }
    panic!("no injected crash produced the initial state");
}

/// Runs a registry update with a fault at storage call `fault_at`, then verifies recovery. Returns `false` if the
/// update makes fewer calls.
fn run_with_fault(
    fixture: &impl RegistryFixture,
    clock: &VirtualClock,
    start: InitialRegistryState,
    fault: TestInjectedFault,
    fault_at: usize,
) -> bool {
    let timeouts = RegistryTimeouts::default();
    let case = format!("{start:?}, {fault:?} at call {fault_at}");

    // In these cases the registry is restored before its copy is replaced, so only one of the two is always valid.
    let restores = matches!(start, InitialRegistryState::Corrupt | InitialRegistryState::HalfReplaced);
    let after_call = || {
        let Some(bytes) = fixture.read_file("registry.json").filter(|_| !restores) else {
            return;
        };
        let registry = Registry::parse(&bytes).unwrap_or_else(|err| panic!("{case}: {err}"));
        let Some(copy) = fixture.read_file(".registry.last-good.json") else {
            assert!(fault == TestInjectedFault::CrashBetweenRenames, "{case}: the last good copy is missing");
            return;
        };
        let copy = Registry::parse(&copy).expect("the last good copy parses");
        assert!(
            !has_marker(&registry, "second") || has_marker(&copy, "second"),
            "{case}: the copy is out of date"
        );
    };
    let faulty = fixture.faulty_backend(fault_at, fault, &after_call);
    let owner = if fault_at.is_multiple_of(2) { dead_owner("faulty") } else { remote_owner("faulty") };
    let result = write_marker(faulty.backend(), clock, &owner, &timeouts, "second");
    if !faulty.was_triggered() {
        result.unwrap_or_else(|err| panic!("{case}: {err}"));
        return false;
    }
    let acknowledged = result.is_ok();
    let op = faulty.faulted_op().expect("the fault was injected");
    assert!(acknowledged || !must_survive(fault, op), "{case}: a transient {op:?} fault caused {result:?}");
    if acknowledged {
        assert!(has_marker(&fixture.registry(), "second"), "{case}: acknowledged update is missing");
    }

    drop(faulty);
    let backend = fixture.other_backend();
    write_marker(&*backend, clock, &remote_owner("next"), &timeouts, "third")
        .unwrap_or_else(|err| panic!("{case}: the next update failed: {err}"));
    let registry = fixture.registry();
    assert!(has_marker(&registry, "third"), "{case}");
    assert!(!acknowledged || has_marker(&registry, "second"), "{case}: an update was lost");
    assert!(
        start == InitialRegistryState::Empty || has_marker(&registry, "first"),
        "{case}: an update was lost"
    );
    assert!(
        start != InitialRegistryState::Intent || has_marker(&registry, INTENT_NODE),
        "{case}: the intent was not applied"
    );
    let documented = [
        ".registry.lease.",
        ".registry.gone.",
        ".registry.new.",
        ".registry.old.",
        ".registry.intent.",
        "registry.json.corrupt-",
    ];
    for name in fixture.leftovers() {
        assert!(
            documented.iter().any(|prefix| name.starts_with(prefix)),
            "{case}: unexpected leftover {name}"
        );
    }

    clock.advance(leftover_expiry(&timeouts));
    write_marker(&*backend, clock, &remote_owner("sweeper"), &timeouts, "fourth")
        .unwrap_or_else(|err| panic!("{case}: {err}"));
    assert_eq!(fixture.leftovers(), fixture.quarantined_files(), "{case}: leftovers were not cleaned up");
    assert_eq!(
        fixture.quarantined_files().len(),
        usize::from(start == InitialRegistryState::Corrupt),
        "{case}"
    );
    true
}

/// Returns whether a registry update must survive this fault. It must survive a lost response before publishing, and a
/// failed read.
fn must_survive(fault: TestInjectedFault, op: RegistryBackendOp) -> bool {
    match fault {
        TestInjectedFault::RequestLost | TestInjectedFault::ResponseLost => !is_publish_op(op),
        TestInjectedFault::Refused => op == RegistryBackendOp::Read,
        // A torn read of the last good copy makes it appear corrupt, so the update may fail.
        TestInjectedFault::TornRead
        | TestInjectedFault::CrashBefore
        | TestInjectedFault::CrashAfter
        | TestInjectedFault::CrashBetweenRenames
        | TestInjectedFault::Outage(_)
        | TestInjectedFault::IntermittentOutage
        | TestInjectedFault::LeaseContested { .. }
        | TestInjectedFault::TargetOpen(_) => false,
    }
}

/// Injects every fault at every storage call of a registry update, from the state `start`.
pub(crate) fn inject_faults_at_every_call<B: RegistryFixture>(
    new_fixture: &impl Fn() -> B,
    start: InitialRegistryState,
) {
    // Reaching a state takes dozens of updates, so each case starts from a copy.
    let original = new_fixture();
    let original_clock = VirtualClock::new(Timestamp::now());
    prepare(&original, &original_clock, &RegistryTimeouts::default(), start);
    let run_on_copy = |fault, fault_at| {
        let fixture = new_fixture();
        copy_entries(&original.dir(), &fixture.dir());
        let clock = VirtualClock::new(Timestamp::now());
        clock.advance(original_clock.boottime());
        run_with_fault(&fixture, &clock, start, fault, fault_at)
    };
    for fault in TestInjectedFault::ALL {
        let calls = sampling::one_in(16, 0..200).find(|fault_at| !run_on_copy(fault, *fault_at));
        assert!(calls.is_some_and(|calls| calls >= 10), "{start:?}, {fault:?}: {calls:?} calls");
    }
}

/// Copies the contents of a directory with their permissions, which a WebDAV server with another user depends on.
fn copy_entries(from: &Path, to: &Path) {
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let copy = to.join(entry.file_name());
        let metadata = entry.metadata().unwrap();
        if metadata.is_dir() {
            fs::create_dir(&copy).unwrap();
            fs::set_permissions(&copy, metadata.permissions()).unwrap();
            copy_entries(&entry.path(), &copy);
        } else {
            fs::copy(entry.path(), copy).unwrap();
        }
    }
}

//! Fault injection tests of the update algorithm on a file system.

use forest_shared_file::testing::VirtualClock;
use forest_shared_file::{
    Clock, FileUpdateOutcome, ProcessIdentity, RegistryBackend, RegistryRestoreDetails, RegistryTimeouts,
};
use jiff::Timestamp;

use crate::every_call::{INITIAL_STATES, inject_faults_at_every_call};
use crate::faulty::{FaultInjector as _, FaultyBackend, TestInjectedFault};
use crate::fixture::{
    RegistryFixture, RemoteFixture, TempDirFixture, has_marker, remote_owner, write_marker,
};

/// An abandoned registry lease is recognized as stale after a minute, however often the share is unresponsive.
#[test]
fn stale_registry_write_lease_is_taken_over_despite_intermittent_storage_outages() {
    for outage_len in [30, 60, 120] {
        let fixture = TempDirFixture::new();
        let no_op = || {};
        let clock = VirtualClock::new(Timestamp::now());
        let timeouts = RegistryTimeouts::default();
        let backend = fixture.backend();
        write_marker(&*backend, &clock, &ProcessIdentity::current("first"), &timeouts, "first").unwrap();
        backend.mkdir(".registry.lease").unwrap();
        backend.write_new(&format!(".registry.lease/{}", "0".repeat(32)), b"").unwrap();
        let faulty =
            FaultyBackend::new(fixture.backend(), outage_len, TestInjectedFault::IntermittentOutage, &no_op);
        write_marker(&faulty, &clock, &remote_owner("me"), &timeouts, "second")
            .unwrap_or_else(|err| panic!("{outage_len}: {err}"));
        assert!(faulty.faulted_op().is_some() && has_marker(&fixture.registry(), "second"));
        assert!(clock.boottime() >= timeouts.stale_after);
    }
}

/// A replacement of the registry file that is refused because the file is open is retried under the same lease. If the
/// refusal persists, the update fails and earlier updates are preserved.
#[test]
fn registry_update_retries_replacing_a_file_held_open_elsewhere_for_a_limited_time() {
    for (refusals, should_succeed) in [(1, true), (5, true), (10_000, false)] {
        let fixture = TempDirFixture::new();
        let no_op = || {};
        let clock = VirtualClock::new(Timestamp::now());
        let timeouts = RegistryTimeouts::default();
        write_marker(&*fixture.backend(), &clock, &ProcessIdentity::current("first"), &timeouts, "first")
            .unwrap();
        let faulty = FaultyBackend::new(
            fixture.backend(),
            usize::MAX,
            TestInjectedFault::TargetOpen(refusals),
            &no_op,
        );
        let started_at = clock.boottime();
        let result = write_marker(&faulty, &clock, &ProcessIdentity::current("me"), &timeouts, "second");
        assert_eq!(result.is_ok(), should_succeed, "{refusals}");
        assert!(clock.boottime() - started_at < 2 * timeouts.lease_hold, "{refusals}");
        if should_succeed {
            assert!(has_marker(&fixture.registry(), "first") && has_marker(&fixture.registry(), "second"));
        } else {
            write_marker(&*fixture.backend(), &clock, &ProcessIdentity::current("third"), &timeouts, "third")
                .unwrap();
            assert!(has_marker(&fixture.registry(), "first") && has_marker(&fixture.registry(), "third"));
        }
    }
}

#[test]
fn denied_rename_of_the_lease_is_retried_briefly_however_long_the_writer_has_waited() {
    let timeouts = RegistryTimeouts::default();
    let write = |lost_races, denials| {
        let fixture = TempDirFixture::new();
        let clock = VirtualClock::new(Timestamp::now());
        let fault = TestInjectedFault::LeaseContested { lost_races, denials };
        let faulty = FaultyBackend::new(fixture.backend(), usize::MAX, fault, &|| {});
        let result = write_marker(&faulty, &clock, &ProcessIdentity::current("me"), &timeouts, "marker");
        (result.is_ok(), clock.boottime())
    };

    for lost_races in (0..).step_by(3) {
        let (has_succeeded, waited) = write(lost_races, 1);
        assert!(has_succeeded, "one denial has ended a wait of {waited:?}");
        if waited > timeouts.lease_hold {
            break;
        }
    }
    let (has_succeeded, waited) = write(0, 10_000);
    assert!(!has_succeeded && waited < timeouts.lease_hold, "{waited:?}");
}

/// A registry lease that could not be released during an outage blocks other processes for a minute. It must block
/// neither the retry nor the next update of the process that left it.
#[test]
fn process_does_not_wait_for_a_registry_lease_it_abandoned_during_a_storage_outage() {
    let injected = (0..).take_while(|fault_at| {
        let fixture = TempDirFixture::new();
        let no_op = || {};
        let clock = VirtualClock::new(Timestamp::now());
        let timeouts = RegistryTimeouts::default();
        let backend = fixture.backend();
        let faulty = FaultyBackend::new(fixture.backend(), *fault_at, TestInjectedFault::Outage(20), &no_op);
        for (name, backend) in [("first", &faulty as &dyn RegistryBackend), ("second", &*backend)] {
            write_marker(backend, &clock, &remote_owner("me"), &timeouts, name)
                .unwrap_or_else(|err| panic!("{fault_at}: {err}"));
            assert!(has_marker(&fixture.registry(), name), "{fault_at}");
        }
        assert!(clock.boottime() < timeouts.stale_after / 2, "at call {fault_at}: {:?}", clock.boottime());
        faulty.was_triggered()
    });
    assert!((10..100).contains(&injected.count()));
}

#[test]
fn registry_recovers_from_a_fault_injected_at_each_file_system_call_of_an_update() {
    std::thread::scope(|scope| {
        for start in INITIAL_STATES {
            scope.spawn(move || inject_faults_at_every_call(&TempDirFixture::new, start));
            scope.spawn(move || inject_faults_at_every_call(&TempDirFixture::simulating_cifs, start));
            scope.spawn(move || inject_faults_at_every_call(&|| RemoteFixture(TempDirFixture::new()), start));
        }
    });
}

/// If a lease holder dies between the two renames that replace the registry on CIFS and its lease is known to be dead,
/// the next updater restores the missing registry without waiting. The dead holder's change is included.
#[test]
fn registry_file_left_moved_aside_by_a_crashed_writer_is_restored_immediately() {
    let clock = VirtualClock::new(Timestamp::now());
    let timeouts = RegistryTimeouts::default();
    let fixture = TempDirFixture::simulating_cifs();
    let no_op = || {};
    write_marker(&*fixture.backend(), &clock, &ProcessIdentity::current("first"), &timeouts, "first")
        .unwrap();
    for fault_at in 0..200 {
        write_marker(
            &*fixture.backend(),
            &clock,
            &ProcessIdentity::current("between"),
            &timeouts,
            &format!("between-{fault_at}"),
        )
        .unwrap();
        let faulty =
            FaultyBackend::new(fixture.backend(), fault_at, TestInjectedFault::CrashBetweenRenames, &no_op);
        let _ = write_marker(&faulty, &clock, &remote_owner("dead"), &timeouts, &format!("dead-{fault_at}"));
        if fixture.read_file("registry.json").is_none() {
            let started_at = clock.boottime();
            let outcome =
                write_marker(&*fixture.backend(), &clock, &remote_owner("next"), &timeouts, "next").unwrap();
            assert!(matches!(
                outcome,
                FileUpdateOutcome::Committed { restored: Some(RegistryRestoreDetails { quarantined: None }) }
            ));
            assert!(
                clock.boottime() - started_at < timeouts.stale_after / 2,
                "{:?}",
                clock.boottime() - started_at
            );
            for name in ["first", &format!("dead-{fault_at}"), "next"] {
                assert!(has_marker(&fixture.registry(), name), "{name}");
            }
            return;
        }
    }
    panic!("no injected crash left the registry moved aside");
}

/// A commit that took effect is a success, even if its response was lost.
#[test]
fn registry_update_succeeds_when_the_response_to_a_completed_file_operation_is_lost() {
    let outcomes = (0..).map_while(|fault_at| {
        let fixture = TempDirFixture::new();
        let clock = VirtualClock::new(Timestamp::now());
        let timeouts = RegistryTimeouts::default();
        let no_op = || {};
        let faulty = FaultyBackend::new(fixture.backend(), fault_at, TestInjectedFault::ResponseLost, &no_op);
        let result = write_marker(
            &faulty as &dyn RegistryBackend,
            &clock,
            &ProcessIdentity::current("me"),
            &timeouts,
            "a",
        );
        faulty.was_triggered().then_some(result.is_ok())
    });
    let succeeded = outcomes.filter(|ok| *ok).count();
    // These are the lease rename, both publish calls, and all calls of the release and cleanup.
    assert!(succeeded >= 7, "{succeeded}");
}

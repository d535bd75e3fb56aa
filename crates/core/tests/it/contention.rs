//! Concurrent updaters of one directory, with the system clock and real locks.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Barrier};
use std::thread;

use forest_core::registry::Registry;
use forest_shared_file::{
    FileUpdateOutcome, ProcessIdentity, RegistryBackend, RegistryTimeouts, RegistryUpdateQueue, SharedFile,
    SharedFilePaths, SystemClock, read, update,
};

use crate::faulty::TestInjectedFault;
use crate::fixture::{
    RegistryFixture, TempDirFixture, create_options, has_marker, remote_backend, remote_owner, write_marker,
};

const THREADS: usize = 16;
const UPDATES_PER_THREAD: usize = 20;

/// Runs all writer threads while a reader polls the registry file.
fn run_concurrent_updates(
    fixture: &TempDirFixture,
    open: fn(&TempDirFixture) -> Box<dyn RegistryBackend>,
    updates: usize,
) {
    // The timeouts only detect hangs here, so allow for the slowest disk.
    let timeouts = RegistryTimeouts {
        overall: std::time::Duration::from_secs(600),
        queue_wait: std::time::Duration::from_secs(600),
        ..RegistryTimeouts::default()
    };
    let backend = || open(fixture);
    write_marker(&*backend(), &SystemClock, &ProcessIdentity::current("first"), &timeouts, "first").unwrap();

    let done = AtomicBool::new(false);
    let reads = AtomicUsize::new(0);
    thread::scope(|scope| {
        scope.spawn(|| {
            while !done.load(Ordering::SeqCst) {
                match fixture.read_file("registry.json") {
                    Some(bytes) => drop(Registry::parse(&bytes).expect("a reader never sees a torn file")),
                    None => assert!(fixture.1, "the file was missing for a moment"),
                }
                read::<Registry>(
                    &fixture.backend_with_queue(None),
                    &SystemClock,
                    &timeouts,
                    &SharedFilePaths::default(),
                )
                .expect("the registry is readable");
                reads.fetch_add(1, Ordering::SeqCst);
            }
        });
        let timeouts = &timeouts;
        let backend = &backend;
        let writers: Vec<_> = (0..THREADS)
            .map(|thread| {
                scope.spawn(move || {
                    let backend = backend();
                    let owner = ProcessIdentity::current(&format!("writer {thread}"));
                    for update in 0..updates {
                        write_marker(
                            &*backend,
                            &SystemClock,
                            &owner,
                            timeouts,
                            &format!("n{thread}-{update}"),
                        )
                        .unwrap();
                    }
                })
            })
            .collect();
        let results: Vec<_> = writers.into_iter().map(thread::ScopedJoinHandle::join).collect();
        done.store(true, Ordering::SeqCst);
        results.into_iter().for_each(|result| result.expect("a writer failed"));
    });

    let registry = fixture.registry();
    let markers =
        (0..THREADS).flat_map(|thread| (0..updates).map(move |update| format!("n{thread}-{update}")));
    let lost: Vec<String> = markers.filter(|name| !has_marker(&registry, name)).collect();
    assert!(lost.is_empty(), "lost updates: {lost:?}");
    assert!(reads.load(Ordering::SeqCst) > 0);
    assert_eq!(fixture.leftovers(), [""; 0]);
}

fn with_queue(fixture: &TempDirFixture) -> Box<dyn RegistryBackend> {
    Box::new(
        fixture
            .backend_with_queue(Some(Arc::new(RegistryUpdateQueue::new(fixture.dir().join("queue.lock"))))),
    )
}

#[test]
fn concurrent_registry_updates_are_not_lost_on_a_built_in_share() {
    run_concurrent_updates(&TempDirFixture::on_disk(), remote_backend, UPDATES_PER_THREAD / 5);
}

#[test]
fn sixteen_threads_writing_the_registry_concurrently_lose_no_update() {
    run_concurrent_updates(&TempDirFixture::on_disk(), with_queue, UPDATES_PER_THREAD);
}

/// The registry file is briefly missing during each replacement, which the registry's reader must not notice.
#[test]
fn concurrent_registry_updates_are_not_lost_with_two_step_file_replacement_on_cifs() {
    run_concurrent_updates(&TempDirFixture::simulating_cifs(), with_queue, UPDATES_PER_THREAD);
}

#[test]
fn concurrent_registry_updates_are_not_lost_without_the_flock_queue_of_writers() {
    run_concurrent_updates(&TempDirFixture::on_disk(), TempDirFixture::backend, UPDATES_PER_THREAD / 5);
}

#[test]
fn update_is_reported_as_committed_if_another_writer_applied_it_just_before_it_got_the_lease() {
    let fixture = TempDirFixture::new();
    let backend = fixture.backend();
    let timeouts = RegistryTimeouts::default();
    let holder = remote_owner("holder");
    write_marker(&*backend, &SystemClock, &holder, &timeouts, "first").unwrap();
    let [lease_held, intent_submitted, intent_applied] = [2; 3].map(Barrier::new);
    let pause_after_submitting = || {
        if fixture.leftovers().iter().any(|name| name.starts_with(".registry.intent.")) {
            intent_submitted.wait();
            intent_applied.wait();
        }
    };
    let waiter = fixture.faulty_backend(usize::MAX, TestInjectedFault::Refused, &pause_after_submitting);

    let outcome = thread::scope(|scope| {
        scope.spawn(|| {
            let hold_lease = |_: &Registry| {
                lease_held.wait();
                intent_submitted.wait();
                Ok::<_, !>(None)
            };
            update(&*backend, &SystemClock, &holder, &timeouts, &create_options(), hold_lease).unwrap();
            write_marker(&*backend, &SystemClock, &holder, &timeouts, "second").unwrap();
            intent_applied.wait();
        });
        lease_held.wait();
        write_marker(waiter.backend(), &SystemClock, &remote_owner("waiter"), &timeouts, "node-1").unwrap()
    });

    assert_eq!(outcome, FileUpdateOutcome::Committed { restored: None });
    assert!(has_marker(&fixture.registry(), "node-1"));
}

//! Runs many concurrent writers on one registry through both backends: WebDAV (the CLI) and the file system (nodes).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use forest_core::registry::Registry;
use forest_shared_file::{
    Clock as _, FsRegistryBackend, ProcessIdentity, RegistryBackend, RegistryTimeouts, RegistryUpdateQueue,
    SharedFile, SharedFilePaths, SystemClock, read,
};
use forest_tests::apache::{ApacheOptions, ApacheServer};

use crate::fixture::{RegistryFixture, has_marker, write_marker};
use crate::webdav_common::dav::WebDavFixture;

/// Delay between registry reads, so that the readers leave CPU time for the writers.
const READ_INTERVAL: Duration = Duration::from_millis(3);

/// Returns registry timeouts that are so generous that only a hang reaches them.
fn generous_timeouts() -> RegistryTimeouts {
    let long = Duration::from_secs(600);
    // Waiting writers retry more often than in production, to keep the test short.
    RegistryTimeouts {
        overall: long,
        queue_wait: long,
        retry_max: Duration::from_millis(100),
        ..RegistryTimeouts::default()
    }
}

pub(crate) fn run_concurrent_writers(options: ApacheOptions, writers: usize, updates: usize) {
    let apache = ApacheServer::start(options);
    let fixture = WebDavFixture::new(&apache, &Arc::new(apache.client()));
    let dir = fixture.dir();
    let timeouts = generous_timeouts();
    let queue = Arc::new(RegistryUpdateQueue::new(dir.join("queue.lock")));
    let file_backend = || Box::new(FsRegistryBackend::open(&dir, Some(Arc::clone(&queue))).unwrap());
    write_marker(&*fixture.backend(), &SystemClock, &ProcessIdentity::current("first"), &timeouts, "first")
        .unwrap();

    let done = AtomicBool::new(false);
    let reads = [AtomicUsize::new(0), AtomicUsize::new(0)];
    thread::scope(|scope| {
        scope.spawn(|| {
            while !done.load(Ordering::SeqCst) {
                let bytes =
                    fixture.read_file("registry.json").expect("registry.json was temporarily missing");
                Registry::parse(&bytes).expect("read a partly written registry.json");
                reads[0].fetch_add(1, Ordering::SeqCst);
                SystemClock.sleep(READ_INTERVAL);
            }
        });
        // A GET may return a torn file, in which case the read is retried.
        scope.spawn(|| {
            let backend = apache.backend(&fixture.registry_path());
            while !done.load(Ordering::SeqCst) {
                read::<Registry>(&backend, &SystemClock, &timeouts, &SharedFilePaths::default())
                    .expect("failed to read the registry over WebDAV");
                reads[1].fetch_add(1, Ordering::SeqCst);
                SystemClock.sleep(READ_INTERVAL);
            }
        });
        let timeouts = &timeouts;
        let fixture = &fixture;
        let apache = &apache;
        let file_backend = &file_backend;
        let write = move |backend: Box<dyn RegistryBackend>, name: String| {
            let owner = ProcessIdentity::current(&name);
            for update in 0..updates {
                write_marker(&*backend, &SystemClock, &owner, timeouts, &format!("{name}-{update}")).unwrap();
            }
        };
        let writers: Vec<_> = (0..writers)
            .flat_map(|n| {
                [
                    // Each writer has its own HTTP client, as a separate CLI host would.
                    scope.spawn(move || {
                        write(Box::new(apache.backend(&fixture.registry_path())), format!("dav{n}"));
                    }),
                    scope.spawn(move || write(file_backend(), format!("file{n}"))),
                ]
            })
            .collect();
        let results: Vec<_> = writers.into_iter().map(thread::ScopedJoinHandle::join).collect();
        done.store(true, Ordering::SeqCst);
        results.into_iter().for_each(|result| result.expect("a writer thread panicked"));
    });

    let registry = fixture.registry();
    let names_for = |backend: &'static str| {
        (0..writers).flat_map(move |n| (0..updates).map(move |update| format!("{backend}{n}-{update}")))
    };
    let lost: Vec<String> =
        names_for("dav").chain(names_for("file")).filter(|name| !has_marker(&registry, name)).collect();
    assert!(lost.is_empty(), "lost updates: {lost:?}");
    assert!(reads.iter().all(|reads| reads.load(Ordering::SeqCst) > 0), "{reads:?}");
    assert_eq!(fixture.leftovers(), [""; 0]);
}

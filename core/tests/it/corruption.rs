//! Recovery from a corrupt registry: it is quarantined once and restored from the last good copy. No data is lost, and
//! it is never replaced by an empty registry.

use std::sync::{Barrier, OnceLock};
use std::thread;
use std::time::Duration;

use forest_core::registry::{
    Clock, Files, FsDoor, Limits, MAX_BYTES, Outcome, Owner, ReadError, Registry, Restored, SystemClock,
    UpdateError, UpdateOptions, corrupt_copies, edit_forest, read, update,
};
use forest_core::testing::VirtualClock;
use jiff::Timestamp;
use serde_json::Value;

use crate::bench::{Bench, Plain, elsewhere, grove, later, mark, marked};

const WHOLE: &str = "{\n  \"forests\": {\"elm\": {\"weight\": 1.10}}\n}\n";

/// Returns samples of corrupt content, including the first half of `good`.
fn bad_texts(good: &[u8]) -> Vec<Vec<u8>> {
    vec![good[..good.len() / 2].to_vec(), vec![], b"[]".to_vec(), b"\x00\xff\xfe\x01".to_vec()]
}

/// Returns a directory whose registry was written by an update, and the registry's bytes.
fn written(clock: &dyn Clock, limits: &Limits) -> (Plain, Vec<u8>) {
    let bench = Plain::new();
    bench.put("registry.json", WHOLE.as_bytes());
    mark(&*bench.door(), clock, &Owner::current("first"), limits, "first").unwrap();
    let good = bench.get("registry.json").unwrap();
    assert_eq!(bench.get(".registry.last-good.json").unwrap(), good);
    (bench, good)
}

fn virtual_clock() -> (VirtualClock, Limits) {
    (VirtualClock::new(Timestamp::now()), Limits::default())
}

#[test]
fn four_updaters_at_once_quarantine_once_and_restore() {
    // Keep the stale timeout short, but longer than a loaded machine may stall the lease holder.
    let limits = Limits { stale: Duration::from_secs(4), ..Limits::default() };
    let (bench, good) = written(&SystemClock, &limits);
    for (round, bad) in bad_texts(&good).into_iter().enumerate() {
        bench.put("registry.json", &bad);
        let barrier = Barrier::new(4);
        let one = |thread: usize| {
            barrier.wait();
            let name = format!("r{round}-t{thread}");
            match mark(&*bench.door(), &SystemClock, &Owner::current(&name), &limits, &name).unwrap() {
                Outcome::Committed { restored } => usize::from(restored.is_some()),
                Outcome::Unchanged => panic!("the update for {name} must change the registry"),
            }
        };
        let one = &one;
        let restored: usize = thread::scope(|scope| {
            let threads: Vec<_> = (0..4).map(|thread| scope.spawn(move || one(thread))).collect();
            threads.into_iter().map(|thread| thread.join().unwrap()).sum()
        });
        assert_eq!(restored, 1, "round {round}");
        let copies = bench.corrupt_copies();
        assert_eq!(copies.len(), round + 1, "{copies:?}");
        assert!(copies.iter().any(|name| bench.get(name).unwrap() == bad), "round {round}");
        assert_eq!(corrupt_copies(&*bench.door(), &Files::default()).unwrap(), copies);
    }
    let registry = bench.registry();
    assert!(marked(&registry, "first"));
    assert!((0..4).all(|round| (0..4).all(|thread| marked(&registry, &format!("r{round}-t{thread}")))));
    assert_eq!(registry.forest(&"elm".parse().unwrap()).unwrap()["weight"].to_string(), "1.10");
    assert_eq!(bench.leftovers(), bench.corrupt_copies());
}

#[test]
fn identical_corruption_is_quarantined_only_once() {
    let (clock, limits) = virtual_clock();
    let (bench, _) = written(&clock, &limits);
    for name in ["a", "b"] {
        bench.put("registry.json", b"[]");
        let before = clock.boottime();
        mark(&*bench.door(), &clock, &elsewhere(name), &limits, name).unwrap();
        assert!(clock.boottime() - before >= limits.stale);
        assert_eq!(bench.corrupt_copies().len(), 1);
    }
    let registry = bench.registry();
    assert!(["first", "a", "b"].iter().all(|name| marked(&registry, name)));
}

#[test]
fn a_missing_registry_with_a_copy_is_restored() {
    let (clock, limits) = virtual_clock();
    let (bench, _) = written(&clock, &limits);
    std::fs::remove_file(bench.dir().join("registry.json")).unwrap();
    let outcome = mark(&*bench.door(), &clock, &elsewhere("a"), &limits, "a").unwrap();
    assert_eq!(outcome, Outcome::Committed { restored: Some(Restored { quarantined: None }) });
    assert!(marked(&bench.registry(), "first") && marked(&bench.registry(), "a"));
}

#[test]
fn without_a_good_copy_the_update_is_refused_and_the_file_kept() {
    let (clock, limits) = virtual_clock();
    for copy in [None, Some(&b"{\"nodes\":"[..])] {
        let bench = Plain::new();
        bench.put("registry.json", b"[]");
        if let Some(copy) = copy {
            bench.put(".registry.last-good.json", copy);
        }
        let err = mark(&*bench.door(), &clock, &elsewhere("a"), &limits, "a").unwrap_err();
        assert!(matches!(err, UpdateError::NoCopy { .. }), "{err}");
        assert_eq!(err.reason().unwrap().code(), "registry_no_copy");
        assert_eq!(bench.get("registry.json").unwrap(), b"[]");
        let err = read::<Registry>(&*bench.door(), &clock, &limits, &Files::default()).unwrap_err();
        assert!(matches!(err, ReadError::Corrupt { copy: false, .. }), "{err}");
    }
}

#[test]
fn document_in_an_unknown_format_is_neither_read_nor_replaced() {
    let (clock, limits) = virtual_clock();
    let valid_in_format_1: &[u8] = br#"{"format_version": 2, "nodes": {}}"#;
    let invalid_in_format_1: &[u8] = br#"{"format_version": 2, "nodes": 7}"#;
    let cases = [
        (valid_in_format_1, WHOLE.as_bytes()),
        (invalid_in_format_1, WHOLE.as_bytes()),
        (br#"{"format_version": "2", "nodes": {}}"#, WHOLE.as_bytes()),
        (br#"{"format_version": "1", "nodes": {}}"#, WHOLE.as_bytes()),
        (br#"{"format_version": 2.1, "nodes": 7}"#, WHOLE.as_bytes()),
        (br#"{"format_version": -1, "nodes": {}}"#, WHOLE.as_bytes()),
        (br#"{"format_version": null, "nodes": {}}"#, WHOLE.as_bytes()),
        (br#"{"format_version": {"major": 2}, "nodes": {}}"#, WHOLE.as_bytes()),
        (br#"{"format_version": 2, "format_version": 1, "nodes": {}}"#, WHOLE.as_bytes()),
        // The document is damaged, and only its last good copy declares the format.
        (&b"{"[..], invalid_in_format_1),
    ];
    for (document, copy) in cases {
        let bench = Plain::new();
        bench.put("registry.json", document);
        bench.put(".registry.last-good.json", copy);
        let err = read::<Registry>(&*bench.door(), &clock, &limits, &Files::default()).unwrap_err();
        assert_eq!(err.reason().code(), "share_format", "{err}");
        let err = mark(&*bench.door(), &clock, &elsewhere("a"), &limits, "a").unwrap_err();
        assert_eq!(err.reason().unwrap().code(), "share_format", "{err}");
        assert_eq!(bench.get("registry.json").unwrap(), document);
        assert_eq!(bench.get(".registry.last-good.json").unwrap(), copy);
        assert_eq!(bench.corrupt_copies(), [""; 0]);
    }
}

#[test]
fn document_in_format_1_is_updated_whatever_its_version_key_says() {
    let (clock, limits) = virtual_clock();
    for document in [r#"{"format_version": 1, "forests": {}}"#, r#"{"version": 7, "forests": {}}"#] {
        let bench = Plain::new();
        bench.put("registry.json", document.as_bytes());
        mark(&*bench.door(), &clock, &elsewhere("a"), &limits, "a").unwrap();
        assert!(marked(&bench.registry(), "a"), "{document}");
    }
}

#[test]
fn a_file_that_is_too_big_is_moved_aside_and_restored() {
    let (clock, limits) = virtual_clock();
    let (bench, _) = written(&clock, &limits);
    let file = std::fs::File::create(bench.dir().join("registry.json")).unwrap();
    file.set_len(MAX_BYTES + 1).unwrap();
    let err = read::<Registry>(&*bench.door(), &clock, &limits, &Files::default()).unwrap_err();
    let ReadError::Corrupt { what, copy: true, .. } = err else { panic!("{err}") };
    assert_eq!(what.to_string(), "too large: 2097153 bytes exceed the limit of 2097152");

    let before = clock.boottime();
    mark(&*bench.door(), &clock, &elsewhere("a"), &limits, "a").unwrap();
    assert!(clock.boottime() - before >= limits.stale);
    assert!(marked(&bench.registry(), "first") && marked(&bench.registry(), "a"));
    let copies = bench.corrupt_copies();
    assert_eq!(copies.len(), 1);
    assert_eq!(std::fs::metadata(bench.dir().join(&copies[0])).unwrap().len(), MAX_BYTES + 1);
    assert_eq!(bench.leftovers(), copies);
}

/// Otherwise neither the document nor its last good copy could be read again.
#[test]
fn document_above_the_read_limit_is_not_written() {
    let (clock, limits) = virtual_clock();
    let (bench, good) = written(&clock, &limits);
    let bulks: [Value; 2] = ["x".repeat(3 << 20).into(), vec![Value::Null; 60_000].into()];
    for bulk in bulks {
        let change = |registry: &Registry| {
            Ok::<_, std::convert::Infallible>(edit_forest(registry, &grove(), clock.now(), |record| {
                record.insert("bulk".to_owned(), bulk.clone());
            }))
        };
        let options = UpdateOptions::default();
        let err = update(&*bench.door(), &clock, &elsewhere("a"), &limits, &options, change).unwrap_err();
        assert_eq!(err.reason().unwrap().code(), "registry_write");
        assert_eq!(bench.get("registry.json").unwrap(), good);
    }
    assert_eq!(bench.leftovers(), [""; 0]);
}

/// A non-regular file at the registry's path blocks no reader, and is replaced by the last good copy.
#[test]
fn non_regular_file_is_quarantined_and_the_registry_restored() {
    let (clock, limits) = virtual_clock();
    for (kind, what) in ["a pipe", "a symbolic link", "a directory", "a socket"].into_iter().enumerate() {
        let (bench, _) = written(&clock, &limits);
        let path = bench.dir().join("registry.json");
        std::fs::remove_file(&path).unwrap();
        match kind {
            0 => mkfifo(&path),
            1 => std::os::unix::fs::symlink("/dev/zero", &path).unwrap(),
            2 => std::fs::create_dir_all(path.join("full")).unwrap(),
            _ => drop(std::os::unix::net::UnixListener::bind(&path).unwrap()),
        }
        let err = read::<Registry>(&*bench.door(), &clock, &limits, &Files::default()).unwrap_err();
        let ReadError::Corrupt { what: told, copy: true, .. } = err else { panic!("{err}") };
        assert_eq!(told.to_string(), format!("expected a regular file, found {what}"));

        let before = clock.boottime();
        mark(&*bench.door(), &clock, &elsewhere("a"), &limits, "a").unwrap();
        assert!(clock.boottime() - before >= limits.stale);
        assert!(marked(&bench.registry(), "first") && marked(&bench.registry(), "a"));
        assert_eq!((bench.corrupt_copies().len(), bench.leftovers()), (1, bench.corrupt_copies()));
    }
}

/// Every update writes the last good copy, whatever is at its path.
#[test]
fn non_regular_file_does_not_block_writing_the_last_good_copy() {
    let (clock, limits) = virtual_clock();
    for is_dir in [true, false] {
        let (bench, _) = written(&clock, &limits);
        let path = bench.dir().join(".registry.last-good.json");
        std::fs::remove_file(&path).unwrap();
        if is_dir {
            std::fs::create_dir_all(path.join("full")).unwrap();
        } else {
            mkfifo(&path);
        }
        mark(&*bench.door(), &clock, &elsewhere("a"), &limits, "a").unwrap();
        assert_eq!(bench.get(".registry.last-good.json"), bench.get("registry.json"));
        clock.advance(later(&limits));
        mark(&*bench.door(), &clock, &elsewhere("b"), &limits, "b").unwrap();
        assert_eq!(bench.leftovers(), [""; 0], "leftovers are cleaned up");
    }
}

/// Symbolic links in the configured path are trusted, because the operator created them.
#[test]
fn registry_directory_may_be_reached_through_a_symlink() {
    let (clock, limits) = virtual_clock();
    let (bench, _) = written(&clock, &limits);
    let other = tempfile::tempdir().unwrap();
    let link = other.path().join("link");
    std::os::unix::fs::symlink(bench.dir(), &link).unwrap();
    let door = FsDoor::open(&link, None).unwrap();
    mark(&door, &clock, &elsewhere("a"), &limits, "a").unwrap();
    assert!(marked(&bench.registry(), "first") && marked(&bench.registry(), "a"));
}

fn mkfifo(path: &std::path::Path) {
    use rustix::fs::{CWD, FileType, Mode, mknodat};
    mknodat(CWD, path, FileType::Fifo, Mode::from_raw_mode(0o600), 0).unwrap();
}

#[test]
fn empty_file_without_a_copy_is_reported_as_empty() {
    let (clock, limits) = virtual_clock();
    let bench = Plain::new();
    bench.put("registry.json", b" \n");
    let told =
        format!("{} is empty and has no last good copy", bench.dir().join("registry.json").display());
    let options = UpdateOptions::default();
    let change = |registry: &Registry| Ok::<_, std::convert::Infallible>(Some(registry.clone()));
    let err = update(&*bench.door(), &clock, &elsewhere("a"), &limits, &options, change).unwrap_err();
    assert_eq!((err.to_string(), err.reason().unwrap().code()), (told.clone(), "registry_missing"));
    let err = read::<Registry>(&*bench.door(), &clock, &limits, &Files::default()).unwrap_err();
    assert_eq!((err.to_string(), err.reason().code()), (told, "registry_missing"));
}

/// A clock that repairs the registry file once, during the first sleep that reaches a given time.
struct Mending<'a>(&'a VirtualClock, &'a Plain, &'a [u8], Duration, OnceLock<()>);

impl Clock for Mending<'_> {
    fn boottime(&self) -> Duration {
        self.0.boottime()
    }

    fn now(&self) -> Timestamp {
        self.0.now()
    }

    fn sleep(&self, span: Duration) {
        self.0.sleep(span);
        if self.0.boottime() >= self.3 && self.4.set(()).is_ok() {
            self.1.put("registry.json", self.2);
        }
    }
}

#[test]
fn transient_corruption_is_not_quarantined() {
    let (clock, limits) = virtual_clock();
    let (bench, good) = written(&clock, &limits);
    bench.put("registry.json", &good[..good.len() / 2]);
    let mending = Mending(&clock, &bench, &good, clock.boottime() + limits.stale / 2, OnceLock::new());
    let outcome = mark(&*bench.door(), &mending, &elsewhere("a"), &limits, "a").unwrap();
    assert_eq!(outcome, Outcome::Committed { restored: None });
    assert!(marked(&bench.registry(), "first") && marked(&bench.registry(), "a"));
    assert_eq!(bench.leftovers(), [""; 0]);
}

#[test]
fn successful_read_resets_the_corruption_timer() {
    let (clock, limits) = virtual_clock();
    let (bench, good) = written(&clock, &limits);
    bench.put("registry.json", b"[]");
    let mended = clock.boottime() + limits.stale / 2;
    let mending = Mending(&clock, &bench, &good, mended, OnceLock::new());
    let mut first = true;
    let change = |registry: &Registry| {
        // Corrupt the file again, and let the lease expire before the commit.
        if std::mem::take(&mut first) {
            bench.put("registry.json", b"[]");
            clock.advance(limits.hold);
        }
        Ok::<_, std::convert::Infallible>(Some(registry.clone()))
    };
    let options = UpdateOptions::default();
    let outcome = update(&*bench.door(), &mending, &elsewhere("a"), &limits, &options, change).unwrap();
    assert!(matches!(outcome, Outcome::Committed { restored: Some(_) }));
    assert!(clock.boottime() >= mended + limits.stale, "restored too early");
}

/// A writer may move the copy and then the registry aside just as each is read. That must not count as a missing
/// registry.
#[test]
fn reader_retries_when_both_the_registry_and_its_copy_are_missing() {
    let (clock, limits) = virtual_clock();
    let (bench, good) = written(&clock, &limits);
    let files = Files::default();
    for name in ["registry.json", ".registry.last-good.json"] {
        std::fs::remove_file(bench.dir().join(name)).unwrap();
    }
    let mending = Mending(&clock, &bench, &good, clock.boottime(), OnceLock::new());
    assert_eq!(read::<Registry>(&*bench.door(), &mending, &limits, &files).unwrap().bytes, good);
}

/// The caller needs this to know that it must not create a new registry.
#[test]
fn missing_registry_error_reports_whether_a_copy_exists() {
    let (clock, limits) = virtual_clock();
    let (bench, _) = written(&clock, &limits);
    for (copy, told) in
        [(true, "does not exist, but its last good copy does"), (false, "does not exist")]
    {
        let _ = std::fs::remove_file(bench.dir().join("registry.json"));
        if !copy {
            std::fs::remove_file(bench.dir().join(".registry.last-good.json")).unwrap();
        }
        let err = read::<Registry>(&*bench.door(), &clock, &limits, &Files::default()).unwrap_err();
        assert!(matches!(&err, ReadError::Missing(absent) if absent.copy == copy), "{err}");
        let file = bench.dir().join("registry.json");
        assert_eq!(err.to_string(), format!("{} {told}", file.display()));
    }
}

#[test]
fn reader_retries_torn_reads_and_classifies_persistent_errors() {
    let (clock, limits) = virtual_clock();
    let (bench, good) = written(&clock, &limits);
    let files = Files::default();
    bench.put("registry.json", b"{");
    let mending = Mending(&clock, &bench, &good, clock.boottime() + limits.torn / 2, OnceLock::new());
    assert_eq!(read::<Registry>(&*bench.door(), &mending, &limits, &files).unwrap().bytes, good);

    std::fs::remove_file(bench.dir().join("registry.json")).unwrap();
    let mending = Mending(&clock, &bench, &good, clock.boottime() + limits.torn / 2, OnceLock::new());
    assert_eq!(read::<Registry>(&*bench.door(), &mending, &limits, &files).unwrap().bytes, good);

    for bad in bad_texts(&good) {
        bench.put("registry.json", &bad);
        let err = read::<Registry>(&*bench.door(), &clock, &limits, &files).unwrap_err();
        assert_eq!(err.reason().code(), "registry_corrupt", "{err}");
    }
    let (empty, begun) = (Plain::new(), clock.boottime());
    let err = read::<Registry>(&*empty.door(), &clock, &limits, &files).unwrap_err();
    let waited = clock.boottime() - begun;
    assert!(!waited.is_zero() && waited <= 2 * limits.retry_min, "expected exactly one retry: {waited:?}");
    assert_eq!(err.reason().code(), "registry_missing");
    assert_eq!(err.to_string(), format!("{} does not exist", empty.dir().join("registry.json").display()));
    std::fs::create_dir(empty.dir().join("registry.json")).unwrap();
    let err = read::<Registry>(&*empty.door(), &clock, &limits, &files).unwrap_err();
    assert_eq!(err.reason().code(), "registry_no_copy");
}

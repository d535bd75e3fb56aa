//! Recovery from a corrupt registry: it is quarantined once and restored from the last good copy. No data is lost, and
//! it is never replaced by an empty registry.

use std::sync::{Barrier, OnceLock};
use std::thread;
use std::time::Duration;

use forest_core::registry::{Registry, edit_forest};
use forest_shared_file::testing::VirtualClock;
use forest_shared_file::{
    Clock, FileReadError, FileUpdateError, FileUpdateOptions, FileUpdateOutcome, FsRegistryBackend,
    MAX_SHARED_FILE_BYTES, ProcessIdentity, RegistryRestoreDetails, RegistryTimeouts, SharedFilePaths,
    SystemClock, list_quarantined, read, update,
};
use jiff::Timestamp;
use serde_json::Value;

use crate::fixture::{
    RegistryFixture, TempDirFixture, grove, has_marker, leftover_expiry, remote_owner, write_marker,
};

const VALID_REGISTRY: &str = "{\n  \"forests\": {\"elm\": {\"weight\": 1.10}}\n}\n";

/// Returns samples of corrupt content, including the first half of `good`.
fn corrupt_samples(good: &[u8]) -> Vec<Vec<u8>> {
    vec![good[..good.len() / 2].to_vec(), vec![], b"[]".to_vec(), b"\x00\xff\xfe\x01".to_vec()]
}

/// Returns a directory whose registry was written by an update, and the registry's bytes.
fn fixture_with_registry(clock: &dyn Clock, timeouts: &RegistryTimeouts) -> (TempDirFixture, Vec<u8>) {
    let fixture = TempDirFixture::new();
    fixture.write_file("registry.json", VALID_REGISTRY.as_bytes());
    write_marker(&*fixture.backend(), clock, &ProcessIdentity::current("first"), timeouts, "first").unwrap();
    let good = fixture.read_file("registry.json").unwrap();
    assert_eq!(fixture.read_file(".registry.last-good.json").unwrap(), good);
    (fixture, good)
}

fn virtual_clock() -> (VirtualClock, RegistryTimeouts) {
    (VirtualClock::new(Timestamp::now()), RegistryTimeouts::default())
}

#[test]
#[ignore = "slow: make test-slow"]
fn four_concurrent_writers_quarantine_a_corrupt_registry_file_once_and_restore_it() {
    // Keep the stale timeout short, but longer than a loaded machine may stall the lease holder.
    let timeouts = RegistryTimeouts { stale_after: Duration::from_secs(4), ..RegistryTimeouts::default() };
    let (fixture, good) = fixture_with_registry(&SystemClock, &timeouts);
    for (round, corrupt) in corrupt_samples(&good).into_iter().enumerate() {
        fixture.write_file("registry.json", &corrupt);
        let barrier = Barrier::new(4);
        let run_updater = |thread: usize| {
            barrier.wait();
            let name = format!("r{round}-t{thread}");
            match write_marker(
                &*fixture.backend(),
                &SystemClock,
                &ProcessIdentity::current(&name),
                &timeouts,
                &name,
            )
            .unwrap()
            {
                FileUpdateOutcome::Committed { restored } => usize::from(restored.is_some()),
                FileUpdateOutcome::Unchanged => panic!("the update for {name} must change the registry"),
            }
        };
        let run_updater = &run_updater;
        let restored: usize = thread::scope(|scope| {
            let threads: Vec<_> = (0..4).map(|thread| scope.spawn(move || run_updater(thread))).collect();
            threads.into_iter().map(|thread| thread.join().unwrap()).sum()
        });
        assert_eq!(restored, 1, "round {round}");
        let copies = fixture.quarantined_files();
        assert_eq!(copies.len(), round + 1, "{copies:?}");
        assert!(copies.iter().any(|name| fixture.read_file(name).unwrap() == corrupt), "round {round}");
        assert_eq!(list_quarantined(&*fixture.backend(), &SharedFilePaths::default()).unwrap(), copies);
    }
    let registry = fixture.registry();
    assert!(has_marker(&registry, "first"));
    assert!((0..4).all(|round| (0..4).all(|thread| has_marker(&registry, &format!("r{round}-t{thread}")))));
    assert_eq!(registry.forest(&"elm".parse().unwrap()).unwrap()["weight"].to_string(), "1.10");
    assert_eq!(fixture.leftovers(), fixture.quarantined_files());
}

#[test]
fn registry_file_corrupted_twice_with_identical_content_is_quarantined_only_once() {
    let (clock, timeouts) = virtual_clock();
    let (fixture, _) = fixture_with_registry(&clock, &timeouts);
    for name in ["a", "b"] {
        fixture.write_file("registry.json", b"[]");
        let before = clock.boottime();
        write_marker(&*fixture.backend(), &clock, &remote_owner(name), &timeouts, name).unwrap();
        assert!(clock.boottime() - before >= timeouts.stale_after);
        assert_eq!(fixture.quarantined_files().len(), 1);
    }
    let registry = fixture.registry();
    assert!(["first", "a", "b"].iter().all(|name| has_marker(&registry, name)));
}

#[test]
fn update_restores_a_missing_registry_file_from_its_last_good_copy() {
    let (clock, timeouts) = virtual_clock();
    let (fixture, _) = fixture_with_registry(&clock, &timeouts);
    std::fs::remove_file(fixture.dir().join("registry.json")).unwrap();
    let outcome = write_marker(&*fixture.backend(), &clock, &remote_owner("a"), &timeouts, "a").unwrap();
    assert_eq!(
        outcome,
        FileUpdateOutcome::Committed { restored: Some(RegistryRestoreDetails { quarantined: None }) }
    );
    assert!(has_marker(&fixture.registry(), "first") && has_marker(&fixture.registry(), "a"));
}

#[test]
fn corrupt_registry_without_a_good_backup_is_left_untouched_and_the_update_refused() {
    let (clock, timeouts) = virtual_clock();
    for copy in [None, Some(&b"{\"nodes\":"[..])] {
        let fixture = TempDirFixture::new();
        fixture.write_file("registry.json", b"[]");
        if let Some(copy) = copy {
            fixture.write_file(".registry.last-good.json", copy);
        }
        let err = write_marker(&*fixture.backend(), &clock, &remote_owner("a"), &timeouts, "a").unwrap_err();
        assert!(matches!(err, FileUpdateError::NoCopy { .. }), "{err}");
        assert_eq!(err.reason().unwrap().code(), "registry_no_copy");
        assert_eq!(fixture.read_file("registry.json").unwrap(), b"[]");
        let err = read::<Registry>(&*fixture.backend(), &clock, &timeouts, &SharedFilePaths::default())
            .unwrap_err();
        assert!(matches!(err, FileReadError::Corrupt { copy: false, .. }), "{err}");
    }
}

#[test]
fn registry_file_with_an_unknown_format_version_is_neither_read_nor_replaced() {
    let (clock, timeouts) = virtual_clock();
    let valid_in_format_1: &[u8] = br#"{"format_version": 2, "nodes": {}}"#;
    let invalid_in_format_1: &[u8] = br#"{"format_version": 2, "nodes": 7}"#;
    let cases = [
        (valid_in_format_1, VALID_REGISTRY.as_bytes()),
        (invalid_in_format_1, VALID_REGISTRY.as_bytes()),
        (br#"{"format_version": "2", "nodes": {}}"#, VALID_REGISTRY.as_bytes()),
        (br#"{"format_version": "1", "nodes": {}}"#, VALID_REGISTRY.as_bytes()),
        (br#"{"format_version": 2.1, "nodes": 7}"#, VALID_REGISTRY.as_bytes()),
        (br#"{"format_version": -1, "nodes": {}}"#, VALID_REGISTRY.as_bytes()),
        (br#"{"format_version": null, "nodes": {}}"#, VALID_REGISTRY.as_bytes()),
        (br#"{"format_version": {"major": 2}, "nodes": {}}"#, VALID_REGISTRY.as_bytes()),
        (br#"{"format_version": 2, "format_version": 1, "nodes": {}}"#, VALID_REGISTRY.as_bytes()),
        // The registry is damaged, and only its last good copy declares the format.
        (&b"{"[..], invalid_in_format_1),
    ];
    for (document, copy) in cases {
        let fixture = TempDirFixture::new();
        fixture.write_file("registry.json", document);
        fixture.write_file(".registry.last-good.json", copy);
        let err = read::<Registry>(&*fixture.backend(), &clock, &timeouts, &SharedFilePaths::default())
            .unwrap_err();
        assert_eq!(err.reason().code(), "share_format", "{err}");
        let err = write_marker(&*fixture.backend(), &clock, &remote_owner("a"), &timeouts, "a").unwrap_err();
        assert_eq!(err.reason().unwrap().code(), "share_format", "{err}");
        assert_eq!(fixture.read_file("registry.json").unwrap(), document);
        assert_eq!(fixture.read_file(".registry.last-good.json").unwrap(), copy);
        assert_eq!(fixture.quarantined_files(), [""; 0]);
    }
}

#[test]
fn registry_file_in_format_version_1_is_updated_whatever_its_separate_version_key_says() {
    let (clock, timeouts) = virtual_clock();
    for document in [r#"{"format_version": 1, "forests": {}}"#, r#"{"version": 7, "forests": {}}"#] {
        let fixture = TempDirFixture::new();
        fixture.write_file("registry.json", document.as_bytes());
        write_marker(&*fixture.backend(), &clock, &remote_owner("a"), &timeouts, "a").unwrap();
        assert!(has_marker(&fixture.registry(), "a"), "{document}");
    }
}

#[test]
fn oversized_registry_file_is_moved_aside_and_restored_from_its_last_good_copy() {
    let (clock, timeouts) = virtual_clock();
    let (fixture, _) = fixture_with_registry(&clock, &timeouts);
    let file = std::fs::File::create(fixture.dir().join("registry.json")).unwrap();
    file.set_len(MAX_SHARED_FILE_BYTES + 1).unwrap();
    let err =
        read::<Registry>(&*fixture.backend(), &clock, &timeouts, &SharedFilePaths::default()).unwrap_err();
    let FileReadError::Corrupt { cause, copy: true, .. } = err else { panic!("{err}") };
    assert_eq!(cause.to_string(), "too large: 2097153 bytes exceed the limit of 2097152");

    let before = clock.boottime();
    write_marker(&*fixture.backend(), &clock, &remote_owner("a"), &timeouts, "a").unwrap();
    assert!(clock.boottime() - before >= timeouts.stale_after);
    assert!(has_marker(&fixture.registry(), "first") && has_marker(&fixture.registry(), "a"));
    let copies = fixture.quarantined_files();
    assert_eq!(copies.len(), 1);
    assert_eq!(std::fs::metadata(fixture.dir().join(&copies[0])).unwrap().len(), MAX_SHARED_FILE_BYTES + 1);
    assert_eq!(fixture.leftovers(), copies);
}

/// A registry above the read limit must not be written, or neither the registry nor its last good copy could be read
/// again.
#[test]
fn registry_update_is_refused_if_the_result_would_exceed_the_read_size_limit() {
    let (clock, timeouts) = virtual_clock();
    let (fixture, good) = fixture_with_registry(&clock, &timeouts);
    let bulks: [Value; 2] = ["x".repeat(3 << 20).into(), vec![Value::Null; 60_000].into()];
    for bulk in bulks {
        let change = |registry: &Registry| {
            Ok::<_, !>(edit_forest(registry, &grove(), clock.now(), |record| {
                record.insert("bulk".to_owned(), bulk.clone());
            }))
        };
        let options = FileUpdateOptions::default();
        let err =
            update(&*fixture.backend(), &clock, &remote_owner("a"), &timeouts, &options, change).unwrap_err();
        assert_eq!(err.reason().unwrap().code(), "registry_write");
        assert_eq!(fixture.read_file("registry.json").unwrap(), good);
    }
    assert_eq!(fixture.leftovers(), [""; 0]);
}

/// A non-regular file at the registry's path blocks no reader, and is replaced by the last good copy.
#[test]
fn non_regular_file_at_the_registry_path_is_quarantined_and_the_registry_restored() {
    let (clock, timeouts) = virtual_clock();
    for (kind, file_type) in ["a pipe", "a symbolic link", "a directory", "a socket"].into_iter().enumerate()
    {
        let (fixture, _) = fixture_with_registry(&clock, &timeouts);
        let path = fixture.dir().join("registry.json");
        std::fs::remove_file(&path).unwrap();
        match kind {
            0 => mkfifo(&path),
            1 => std::os::unix::fs::symlink("/dev/zero", &path).unwrap(),
            2 => std::fs::create_dir_all(path.join("full")).unwrap(),
            _ => drop(std::os::unix::net::UnixListener::bind(&path).unwrap()),
        }
        let err = read::<Registry>(&*fixture.backend(), &clock, &timeouts, &SharedFilePaths::default())
            .unwrap_err();
        let FileReadError::Corrupt { cause, copy: true, .. } = err else { panic!("{err}") };
        assert_eq!(cause.to_string(), format!("expected a regular file, found {file_type}"));

        let before = clock.boottime();
        write_marker(&*fixture.backend(), &clock, &remote_owner("a"), &timeouts, "a").unwrap();
        assert!(clock.boottime() - before >= timeouts.stale_after);
        assert!(has_marker(&fixture.registry(), "first") && has_marker(&fixture.registry(), "a"));
        assert_eq!(
            (fixture.quarantined_files().len(), fixture.leftovers()),
            (1, fixture.quarantined_files())
        );
    }
}

/// Every update writes the last good copy, whatever is at its path.
#[test]
fn registry_update_replaces_a_pipe_or_directory_at_the_path_of_its_backup_copy() {
    let (clock, timeouts) = virtual_clock();
    for is_dir in [true, false] {
        let (fixture, _) = fixture_with_registry(&clock, &timeouts);
        let path = fixture.dir().join(".registry.last-good.json");
        std::fs::remove_file(&path).unwrap();
        if is_dir {
            std::fs::create_dir_all(path.join("full")).unwrap();
        } else {
            mkfifo(&path);
        }
        write_marker(&*fixture.backend(), &clock, &remote_owner("a"), &timeouts, "a").unwrap();
        assert_eq!(fixture.read_file(".registry.last-good.json"), fixture.read_file("registry.json"));
        clock.advance(leftover_expiry(&timeouts));
        write_marker(&*fixture.backend(), &clock, &remote_owner("b"), &timeouts, "b").unwrap();
        assert_eq!(fixture.leftovers(), [""; 0], "leftovers are cleaned up");
    }
}

/// Symbolic links in the configured path are trusted, because the operator created them.
#[test]
fn registry_directory_may_be_reached_through_a_symlink() {
    let (clock, timeouts) = virtual_clock();
    let (fixture, _) = fixture_with_registry(&clock, &timeouts);
    let other = tempfile::tempdir().unwrap();
    let link = other.path().join("link");
    std::os::unix::fs::symlink(fixture.dir(), &link).unwrap();
    let backend = FsRegistryBackend::open(&link, None).unwrap();
    write_marker(&backend, &clock, &remote_owner("a"), &timeouts, "a").unwrap();
    assert!(has_marker(&fixture.registry(), "first") && has_marker(&fixture.registry(), "a"));
}

fn mkfifo(path: &std::path::Path) {
    use rustix::fs::{CWD, FileType, Mode, mknodat};
    mknodat(CWD, path, FileType::Fifo, Mode::from_raw_mode(0o600), 0).unwrap();
}

#[test]
fn empty_registry_file_without_a_backup_fails_reads_and_updates_with_an_is_empty_error() {
    let (clock, timeouts) = virtual_clock();
    let fixture = TempDirFixture::new();
    fixture.write_file("registry.json", b" \n");
    let expected =
        format!("{} is empty and has no last good copy", fixture.dir().join("registry.json").display());
    let options = FileUpdateOptions::default();
    let change = |registry: &Registry| Ok::<_, !>(Some(registry.clone()));
    let err =
        update(&*fixture.backend(), &clock, &remote_owner("a"), &timeouts, &options, change).unwrap_err();
    assert_eq!((err.to_string(), err.reason().unwrap().code()), (expected.clone(), "registry_missing"));
    let err =
        read::<Registry>(&*fixture.backend(), &clock, &timeouts, &SharedFilePaths::default()).unwrap_err();
    assert_eq!((err.to_string(), err.reason().code()), (expected, "registry_missing"));
}

/// A clock that repairs the registry file once, during the first sleep that reaches a given time.
struct RegistryRepairingTestClock<'a>(&'a VirtualClock, &'a TempDirFixture, &'a [u8], Duration, OnceLock<()>);

impl Clock for RegistryRepairingTestClock<'_> {
    fn boottime(&self) -> Duration {
        self.0.boottime()
    }

    fn now(&self) -> Timestamp {
        self.0.now()
    }

    fn sleep(&self, duration: Duration) {
        self.0.sleep(duration);
        if self.0.boottime() >= self.3 && self.4.set(()).is_ok() {
            self.1.write_file("registry.json", self.2);
        }
    }
}

#[test]
fn briefly_corrupt_registry_file_is_not_quarantined() {
    let (clock, timeouts) = virtual_clock();
    let (fixture, good) = fixture_with_registry(&clock, &timeouts);
    fixture.write_file("registry.json", &good[..good.len() / 2]);
    let repairing_clock = RegistryRepairingTestClock(
        &clock,
        &fixture,
        &good,
        clock.boottime() + timeouts.stale_after / 2,
        OnceLock::new(),
    );
    let outcome =
        write_marker(&*fixture.backend(), &repairing_clock, &remote_owner("a"), &timeouts, "a").unwrap();
    assert_eq!(outcome, FileUpdateOutcome::Committed { restored: None });
    assert!(has_marker(&fixture.registry(), "first") && has_marker(&fixture.registry(), "a"));
    assert_eq!(fixture.leftovers(), [""; 0]);
}

#[test]
fn successful_registry_read_resets_the_wait_before_a_corrupt_file_is_quarantined() {
    let (clock, timeouts) = virtual_clock();
    let (fixture, good) = fixture_with_registry(&clock, &timeouts);
    fixture.write_file("registry.json", b"[]");
    let repair_time = clock.boottime() + timeouts.stale_after / 2;
    let repairing_clock = RegistryRepairingTestClock(&clock, &fixture, &good, repair_time, OnceLock::new());
    let mut first = true;
    let change = |registry: &Registry| {
        // Corrupt the file again, and let the lease expire before the commit.
        if std::mem::take(&mut first) {
            fixture.write_file("registry.json", b"[]");
            clock.advance(timeouts.lease_hold);
        }
        Ok::<_, !>(Some(registry.clone()))
    };
    let options = FileUpdateOptions::default();
    let outcome =
        update(&*fixture.backend(), &repairing_clock, &remote_owner("a"), &timeouts, &options, change)
            .unwrap();
    assert!(matches!(outcome, FileUpdateOutcome::Committed { restored: Some(_) }));
    assert!(clock.boottime() >= repair_time + timeouts.stale_after, "restored too early");
}

/// A writer may move the last good copy and then the registry aside just as each is read. That must not count as a
/// missing registry.
#[test]
fn registry_read_is_retried_when_both_the_file_and_its_backup_are_missing() {
    let (clock, timeouts) = virtual_clock();
    let (fixture, good) = fixture_with_registry(&clock, &timeouts);
    let files = SharedFilePaths::default();
    for name in ["registry.json", ".registry.last-good.json"] {
        std::fs::remove_file(fixture.dir().join(name)).unwrap();
    }
    let repairing_clock =
        RegistryRepairingTestClock(&clock, &fixture, &good, clock.boottime(), OnceLock::new());
    assert_eq!(
        read::<Registry>(&*fixture.backend(), &repairing_clock, &timeouts, &files).unwrap().bytes,
        good
    );
}

/// The caller must learn that a last good copy exists, because then it must not create a new registry.
#[test]
fn missing_registry_file_error_reports_whether_a_backup_exists() {
    let (clock, timeouts) = virtual_clock();
    let (fixture, _) = fixture_with_registry(&clock, &timeouts);
    for (copy, expected) in [(true, "does not exist, but its last good copy does"), (false, "does not exist")]
    {
        let _ = std::fs::remove_file(fixture.dir().join("registry.json"));
        if !copy {
            std::fs::remove_file(fixture.dir().join(".registry.last-good.json")).unwrap();
        }
        let err = read::<Registry>(&*fixture.backend(), &clock, &timeouts, &SharedFilePaths::default())
            .unwrap_err();
        assert!(matches!(&err, FileReadError::Missing(missing) if missing.copy == copy), "{err}");
        let file = fixture.dir().join("registry.json");
        assert_eq!(err.to_string(), format!("{} {expected}", file.display()));
    }
}

#[test]
fn registry_reader_retries_half_written_files_and_classifies_persistent_errors() {
    let (clock, timeouts) = virtual_clock();
    let (fixture, good) = fixture_with_registry(&clock, &timeouts);
    let files = SharedFilePaths::default();
    fixture.write_file("registry.json", b"{");
    let repairing_clock = RegistryRepairingTestClock(
        &clock,
        &fixture,
        &good,
        clock.boottime() + timeouts.torn_read / 2,
        OnceLock::new(),
    );
    assert_eq!(
        read::<Registry>(&*fixture.backend(), &repairing_clock, &timeouts, &files).unwrap().bytes,
        good
    );

    std::fs::remove_file(fixture.dir().join("registry.json")).unwrap();
    let repairing_clock = RegistryRepairingTestClock(
        &clock,
        &fixture,
        &good,
        clock.boottime() + timeouts.torn_read / 2,
        OnceLock::new(),
    );
    assert_eq!(
        read::<Registry>(&*fixture.backend(), &repairing_clock, &timeouts, &files).unwrap().bytes,
        good
    );

    for corrupt in corrupt_samples(&good) {
        fixture.write_file("registry.json", &corrupt);
        let err = read::<Registry>(&*fixture.backend(), &clock, &timeouts, &files).unwrap_err();
        assert_eq!(err.reason().code(), "registry_corrupt", "{err}");
    }
    let empty = TempDirFixture::new();
    let start = clock.boottime();
    let err = read::<Registry>(&*empty.backend(), &clock, &timeouts, &files).unwrap_err();
    let waited = clock.boottime() - start;
    assert!(!waited.is_zero() && waited <= 2 * timeouts.retry_min, "expected exactly one retry: {waited:?}");
    assert_eq!(err.reason().code(), "registry_missing");
    assert_eq!(err.to_string(), format!("{} does not exist", empty.dir().join("registry.json").display()));
    std::fs::create_dir(empty.dir().join("registry.json")).unwrap();
    let err = read::<Registry>(&*empty.backend(), &clock, &timeouts, &files).unwrap_err();
    assert_eq!(err.reason().code(), "registry_no_copy");
}

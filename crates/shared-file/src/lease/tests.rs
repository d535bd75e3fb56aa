use jiff::Timestamp;

use super::*;
use crate::backend::DirectoryStorage as _;
use crate::cleanup::remove_leftovers;
use crate::content::join;
use crate::fs::FsRegistryBackend;
use crate::lease::acquire::{RegistryLeaseAcquireError, acquire};
use crate::testing::VirtualClock;

struct LeaseFixture {
    dir: tempfile::TempDir,
    backend: FsRegistryBackend,
    clock: VirtualClock,
    timeouts: RegistryTimeouts,
}

impl LeaseFixture {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let backend = FsRegistryBackend::open(dir.path(), None).unwrap();
        Self {
            dir,
            backend,
            clock: VirtualClock::new(Timestamp::now()),
            timeouts: RegistryTimeouts::default(),
        }
    }

    fn cx<'a>(&'a self, owner: &'a ProcessIdentity) -> RegistryUpdateContext<'a> {
        let Self { backend, clock, timeouts, .. } = self;
        RegistryUpdateContext {
            backend,
            clock,
            owner,
            timeouts,
            deadline: clock.boottime() + timeouts.overall,
        }
    }

    fn names(&self, path: &str) -> Vec<String> {
        self.backend.list(path).unwrap()
    }

    /// Creates the lease directory of a dead holder, containing these files.
    fn create_abandoned_lease(&self, names: &[&str]) {
        self.backend.mkdir(LEASE_DIR).unwrap();
        for name in names {
            self.backend.write_new(&join(LEASE_DIR, name), b"").unwrap();
        }
    }
}

fn remote_owner(label: &str) -> ProcessIdentity {
    ProcessIdentity { boot_id: label.to_owned(), ..ProcessIdentity::current(label) }
}

/// Waits for the registry lease and never cancels the wait.
fn wait_for_lease(
    cx: RegistryUpdateContext<'_>,
) -> Result<HeldRegistryWriteLease<'_>, RegistryLeaseAcquireError> {
    acquire(cx, &mut || false).map(|lease| lease.expect("the wait is never cancelled"))
}

fn expect_acquired<'a>(
    result: Result<HeldRegistryWriteLease<'a>, RegistryLeaseAcquireError>,
) -> HeldRegistryWriteLease<'a> {
    result.unwrap_or_else(|err| panic!("failed to acquire the lease: {err:?}"))
}

#[test]
fn releasing_the_registry_write_lease_leaves_no_files() {
    let fixture = LeaseFixture::new();
    let owner = ProcessIdentity::current("me");
    let lease = expect_acquired(wait_for_lease(fixture.cx(&owner)));
    assert!(lease.is_held().unwrap());
    let mut names = fixture.names(LEASE_DIR);
    names.sort();
    assert_eq!(names, ["", ".good", ".json"].map(|suffix| format!("{}{suffix}", lease.nonce)));
    lease.release();
    assert_eq!(fixture.names(""), [""; 0]);
}

#[test]
fn waiting_for_a_held_registry_write_lease_times_out_and_names_the_holding_process() {
    let mut fixture = LeaseFixture::new();
    // Keep the lease from becoming stale, to simulate a live holder that keeps reacquiring it.
    fixture.timeouts.stale_after = fixture.timeouts.overall * 2;
    let a = remote_owner("morpheus");
    let b = ProcessIdentity::current("b");
    let _lease = expect_acquired(wait_for_lease(fixture.cx(&a)));
    let Err(RegistryLeaseAcquireError::Held(Some(holder))) = wait_for_lease(fixture.cx(&b)) else {
        panic!("the waiter must time out");
    };
    assert!(holder.to_string().starts_with("morpheus on "), "{holder}");
    assert!(holder.to_string().contains(&format!("(pid {}) since 20", std::process::id())), "{holder}");
    assert_eq!(fixture.names(""), [LEASE_DIR]);
}

#[test]
fn cancelled_wait_for_the_registry_write_lease_returns_at_once_and_leaves_no_files() {
    let fixture = LeaseFixture::new();
    let a = remote_owner("a");
    let b = remote_owner("b");
    let lease = expect_acquired(wait_for_lease(fixture.cx(&a)));
    let mut polls = 0..3;
    assert!(acquire(fixture.cx(&b), &mut || polls.next().is_none()).unwrap().is_none());
    assert!(fixture.clock.boottime() < Duration::from_secs(1));
    lease.release();
    assert_eq!(fixture.names(""), [""; 0]);
}

#[test]
fn stale_registry_write_lease_is_taken_over_and_its_old_holder_can_no_longer_write() {
    let fixture = LeaseFixture::new();
    let a = remote_owner("a");
    let b = remote_owner("b");
    let stale_lease = expect_acquired(wait_for_lease(fixture.cx(&a)));
    let start = fixture.clock.boottime();
    let lease = expect_acquired(wait_for_lease(fixture.cx(&b)));
    assert!(fixture.clock.boottime() - start >= fixture.timeouts.stale_after);

    assert!(!stale_lease.is_held().unwrap());
    assert_eq!(
        fixture.backend.stage(&stale_lease.staged_file_path(), b"x").unwrap_err().kind,
        RegistryBackendErrorKind::NotFound
    );
    stale_lease.release();
    assert!(lease.is_held().unwrap());
    assert_eq!(fixture.names(LEASE_DIR).len(), 3);
    lease.release();
    assert_eq!(fixture.names(""), [""; 0]);
}

#[test]
fn registry_write_lease_of_a_dead_local_process_is_taken_over_immediately() {
    let fixture = LeaseFixture::new();
    let owner = ProcessIdentity::current("me");
    let dead_owner = ProcessIdentity { pid_start: owner.pid_start + 1, ..owner.clone() };
    let _dead = expect_acquired(wait_for_lease(fixture.cx(&dead_owner)));
    let lease = expect_acquired(wait_for_lease(fixture.cx(&owner)));
    assert!(fixture.clock.boottime() < Duration::from_secs(1));
    lease.release();
    assert_eq!(fixture.names(""), [""; 0]);
}

#[test]
fn registry_lease_directory_without_its_nonce_file_is_acquired_immediately() {
    let nonce = new_nonce();
    let json = format!("{nonce}.json");
    for leftovers in [&[][..], &[json.as_str()], &["stray", json.as_str()]] {
        let fixture = LeaseFixture::new();
        fixture.create_abandoned_lease(leftovers);
        let owner = ProcessIdentity::current("me");
        expect_acquired(wait_for_lease(fixture.cx(&owner))).release();
        assert!(fixture.clock.boottime() < Duration::from_secs(1));
        assert_eq!(fixture.names(""), [""; 0]);
    }
}

#[test]
fn stray_subdirectory_is_removed_with_the_abandoned_registry_lease_directory() {
    let fixture = LeaseFixture::new();
    fixture.create_abandoned_lease(&["stray.json"]);
    fixture.backend.mkdir(&join(LEASE_DIR, "dir")).unwrap();
    fixture.backend.write_new(&join(LEASE_DIR, "dir/file"), b"").unwrap();
    let owner = ProcessIdentity::current("me");
    expect_acquired(wait_for_lease(fixture.cx(&owner))).release();
    assert_eq!(fixture.names(""), [""; 0]);
}

#[test]
fn temporary_files_of_dead_registry_lease_holders_are_removed_once_old() {
    let fixture = LeaseFixture::new();
    let owner = ProcessIdentity::current("me");
    fixture.backend.mkdir(&format!("{MOVED_OUT_PREFIX}a")).unwrap();
    fixture.backend.write_new(&format!("{MOVED_OUT_PREFIX}a/file"), b"").unwrap();
    fixture.backend.write_new(&format!("{PREPARED_PREFIX}b"), b"").unwrap();
    remove_leftovers(&fixture.cx(&owner), &fixture.names(""));
    assert_eq!(fixture.names("").len(), 2, "recent leftovers are kept");
    // File times come from the real clock, which keeps running, so leave a margin.
    fixture.clock.advance(fixture.timeouts.leftover_ttl * 2);
    remove_leftovers(&fixture.cx(&owner), &fixture.names(""));
    assert_eq!(fixture.names(""), [""; 0]);
}

#[test]
fn registry_write_lease_with_an_unreadable_owner_file_is_taken_over_only_once_stale() {
    let fixture = LeaseFixture::new();
    fixture.create_abandoned_lease(&[&new_nonce()]);
    let owner = ProcessIdentity::current("me");
    expect_acquired(wait_for_lease(fixture.cx(&owner))).release();
    assert!(fixture.clock.boottime() >= fixture.timeouts.stale_after);
    assert_eq!(fixture.names(""), [""; 0]);
}

#[test]
fn registry_write_lease_expires_after_its_maximum_hold_time() {
    let fixture = LeaseFixture::new();
    let owner = ProcessIdentity::current("me");
    let lease = expect_acquired(wait_for_lease(fixture.cx(&owner)));
    fixture.clock.advance(fixture.timeouts.lease_hold);
    assert!(!lease.is_held().unwrap());
    lease.release();
    assert!(std::fs::read_dir(fixture.dir.path()).unwrap().next().is_none());
}

#[test]
fn registry_lease_owner_file_round_trips_through_json() {
    let record =
        RegistryLeaseFile { owner: ProcessIdentity::current("me"), since: "2026-11-22T20:16:55Z".to_owned() };
    let text = serde_json::to_string(&record).unwrap();
    assert!(text.starts_with(r#"{"owner":"me","host":"#), "{text}");
    assert_eq!(serde_json::from_str::<RegistryLeaseFile>(&text).unwrap(), record);
}

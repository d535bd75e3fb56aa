use jiff::Timestamp;

use super::*;
use crate::registry::document::join;
use crate::registry::fs::FsDoor;
use crate::registry::sweep::sweep;
use crate::registry::waiter::{TakeError, take};
use crate::testing::VirtualClock;

struct Bench {
    dir: tempfile::TempDir,
    door: FsDoor,
    clock: VirtualClock,
    limits: Limits,
}

impl Bench {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let door = FsDoor::open(dir.path(), None).unwrap();
        Self { dir, door, clock: VirtualClock::new(Timestamp::now()), limits: Limits::default() }
    }

    fn cx<'a>(&'a self, owner: &'a Owner) -> Context<'a> {
        let Self { door, clock, limits, .. } = self;
        Context { door, clock, owner, limits, deadline: clock.boottime() + limits.give_up }
    }

    fn names(&self, path: &str) -> Vec<String> {
        self.door.list(path).unwrap()
    }

    /// Creates the lease directory of a dead holder, containing these files.
    fn leave(&self, names: &[&str]) {
        self.door.mkdir(LEASE).unwrap();
        for name in names {
            self.door.write_new(&join(LEASE, name), b"").unwrap();
        }
    }
}

fn elsewhere(label: &str) -> Owner {
    Owner { boot_id: label.to_owned(), ..Owner::current(label) }
}

/// Waits for the lease and never cancels the wait.
fn wait(cx: Context<'_>) -> Result<Lease<'_>, TakeError> {
    take(cx, &mut || false).map(|lease| lease.expect("the wait is never cancelled"))
}

fn taken<'a>(result: Result<Lease<'a>, TakeError>) -> Lease<'a> {
    result.unwrap_or_else(|err| panic!("failed to acquire the lease: {err:?}"))
}

#[test]
fn released_lease_leaves_no_files() {
    let bench = Bench::new();
    let me = Owner::current("me");
    let lease = taken(wait(bench.cx(&me)));
    assert!(lease.stands().unwrap());
    let mut names = bench.names(LEASE);
    names.sort();
    assert_eq!(names, ["", ".good", ".json"].map(|suffix| format!("{}{suffix}", lease.nonce)));
    lease.release();
    assert_eq!(bench.names(""), [""; 0]);
}

#[test]
fn waiter_times_out_and_names_the_holder() {
    let mut bench = Bench::new();
    // Keep the lease from becoming stale, to simulate a live holder that keeps reacquiring it.
    bench.limits.stale = bench.limits.give_up * 2;
    let (a, b) = (elsewhere("morpheus"), Owner::current("b"));
    let _lease = taken(wait(bench.cx(&a)));
    let Err(TakeError::Held(Some(holder))) = wait(bench.cx(&b)) else {
        panic!("the waiter must time out");
    };
    assert!(holder.to_string().starts_with("morpheus on "), "{holder}");
    assert!(holder.to_string().contains(&format!("(pid {}) since 20", std::process::id())), "{holder}");
    assert_eq!(bench.names(""), [LEASE]);
}

#[test]
fn cancelled_waiter_returns_immediately_and_leaves_no_files() {
    let bench = Bench::new();
    let (a, b) = (elsewhere("a"), elsewhere("b"));
    let lease = taken(wait(bench.cx(&a)));
    let mut looks = 0..3;
    assert!(take(bench.cx(&b), &mut || looks.next().is_none()).unwrap().is_none());
    assert!(bench.clock.boottime() < Duration::from_secs(1));
    lease.release();
    assert_eq!(bench.names(""), [""; 0]);
}

#[test]
fn stale_lease_is_broken_and_its_holder_is_fenced() {
    let bench = Bench::new();
    let (a, b) = (elsewhere("a"), elsewhere("b"));
    let slept = taken(wait(bench.cx(&a)));
    let begun = bench.clock.boottime();
    let lease = taken(wait(bench.cx(&b)));
    assert!(bench.clock.boottime() - begun >= bench.limits.stale);

    assert!(!slept.stands().unwrap());
    assert_eq!(bench.door.stage(&slept.json(), b"x").unwrap_err().kind, Kind::NotFound);
    slept.release();
    assert!(lease.stands().unwrap());
    assert_eq!(bench.names(LEASE).len(), 3);
    lease.release();
    assert_eq!(bench.names(""), [""; 0]);
}

#[test]
fn lease_of_a_dead_local_process_is_broken_immediately() {
    let bench = Bench::new();
    let me = Owner::current("me");
    let gone = Owner { pid_start: me.pid_start + 1, ..me.clone() };
    let _dead = taken(wait(bench.cx(&gone)));
    let lease = taken(wait(bench.cx(&me)));
    assert!(bench.clock.boottime() < Duration::from_secs(1));
    lease.release();
    assert_eq!(bench.names(""), [""; 0]);
}

#[test]
fn a_lease_without_its_nonce_is_free() {
    let nonce = new_nonce();
    let json = format!("{nonce}.json");
    for left in [&[][..], &[json.as_str()], &["stray", json.as_str()]] {
        let bench = Bench::new();
        bench.leave(left);
        let me = Owner::current("me");
        taken(wait(bench.cx(&me))).release();
        assert!(bench.clock.boottime() < Duration::from_secs(1));
        assert_eq!(bench.names(""), [""; 0]);
    }
}

#[test]
fn stray_directory_in_the_lease_is_removed_with_it() {
    let bench = Bench::new();
    bench.leave(&["stray.json"]);
    bench.door.mkdir(&join(LEASE, "dir")).unwrap();
    bench.door.write_new(&join(LEASE, "dir/file"), b"").unwrap();
    let me = Owner::current("me");
    taken(wait(bench.cx(&me))).release();
    assert_eq!(bench.names(""), [""; 0]);
}

#[test]
fn leftovers_of_dead_holders_are_removed_once_old() {
    let (bench, me) = (Bench::new(), Owner::current("me"));
    bench.door.mkdir(&format!("{GONE}a")).unwrap();
    bench.door.write_new(&format!("{GONE}a/file"), b"").unwrap();
    bench.door.write_new(&format!("{PREPARED}b"), b"").unwrap();
    sweep(&bench.cx(&me), None);
    assert_eq!(bench.names("").len(), 2, "recent leftovers are kept");
    // File times come from the real clock, which keeps running, so leave a margin.
    bench.clock.advance(bench.limits.stranded * 2);
    sweep(&bench.cx(&me), None);
    assert_eq!(bench.names(""), [""; 0]);
}

#[test]
fn lease_with_an_unreadable_record_is_held_until_stale() {
    let bench = Bench::new();
    bench.leave(&[&new_nonce()]);
    let me = Owner::current("me");
    taken(wait(bench.cx(&me))).release();
    assert!(bench.clock.boottime() >= bench.limits.stale);
    assert_eq!(bench.names(""), [""; 0]);
}

#[test]
fn lease_is_invalid_after_the_hold_time() {
    let bench = Bench::new();
    let me = Owner::current("me");
    let lease = taken(wait(bench.cx(&me)));
    bench.clock.advance(bench.limits.hold);
    assert!(!lease.stands().unwrap());
    lease.release();
    assert!(std::fs::read_dir(bench.dir.path()).unwrap().next().is_none());
}

#[test]
fn lease_record_round_trips_through_json() {
    let record = Record { owner: Owner::current("me"), since: "2026-11-22T20:16:55Z".to_owned() };
    let text = serde_json::to_string(&record).unwrap();
    assert!(text.starts_with(r#"{"owner":"me","host":"#), "{text}");
    assert_eq!(serde_json::from_str::<Record>(&text).unwrap(), record);
}

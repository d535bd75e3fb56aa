//! Faults at every request of an update.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, SystemTime};

use forest_core::reason::Reason;
use forest_core::registry::{Clock as _, Kind, Limits};
use forest_core::testing::VirtualClock;
use forest_tests::apache::{Apache, Setup};
use jiff::Timestamp;
use morpheus::testing::webdav::{Answer, Client, Http, HttpError, Request};

use crate::bench::{Bench, elsewhere, mark, marked};
use crate::webdav_common::dav::Dav;

/// An HTTP client that runs `during_pause` before request number `pause_at`, to simulate a pause.
struct Sleepy {
    inner: Box<dyn Http>,
    at: usize,
    calls: AtomicUsize,
    meanwhile: Box<dyn Fn() + Send + Sync>,
}

impl Sleepy {
    fn new(inner: impl Http + 'static, at: usize, meanwhile: impl Fn() + Send + Sync + 'static) -> Self {
        Self { inner: Box::new(inner), at, calls: AtomicUsize::new(0), meanwhile: Box::new(meanwhile) }
    }
}

impl Http for Sleepy {
    fn send(&self, request: Request) -> Result<Answer, HttpError> {
        if self.calls.fetch_add(1, Ordering::SeqCst) == self.at {
            (self.meanwhile)();
        }
        self.inner.send(request)
    }
}

/// The CLI is suspended before each request of an update in turn. It resumes after its lease has been broken and
/// another writer has committed. Both updates must survive.
#[test]
#[ignore = "needs root and system packages: make test-system"]
fn suspended_writer_does_not_overwrite_a_later_update() {
    let apache = Apache::start(Setup::default());
    let client = Arc::new(apache.client());
    let mut at = 0;
    while slept(&apache, &client, at) {
        at += 1;
    }
    assert!((15..100).contains(&at), "{at} requests");
}

/// Runs one update that is suspended before request `pause_at`. Returns `false` if the update made no such request.
fn slept(apache: &Apache, client: &Arc<Client>, at: usize) -> bool {
    let bench = Arc::new(Dav::new(apache, client));
    let (clock, limits) = (Arc::new(VirtualClock::new(Timestamp::now())), Limits::default());
    // The suspension and the other writer's wait exceed the default update timeout.
    let limits = Limits { give_up: limits.stale * 10, ..limits };
    mark(&*bench.door(), &*clock, &elsewhere("first"), &limits, "first").unwrap();
    // Backdate the file, so that the updates below change its modification time as they would a minute apart.
    let file = std::fs::File::open(bench.dir().join("registry.json")).unwrap();
    file.set_modified(SystemTime::now() - Duration::from_secs(3600)).unwrap();

    let (fs, virtual_clock, other_limits) = (bench.dir(), Arc::clone(&clock), limits.clone());
    let meanwhile = move || {
        virtual_clock.advance(other_limits.stale);
        let door = forest_core::registry::FsDoor::open(&fs, None).unwrap();
        mark(&door, &*virtual_clock, &elsewhere("other"), &other_limits, "other").unwrap();
    };
    let http = Arc::new(Sleepy::new(Arc::clone(client), at, meanwhile));
    mark(&*bench.over(Arc::clone(&http)), &*clock, &elsewhere("paused"), &limits, "second")
        .unwrap_or_else(|err| panic!("paused before request {at}: {err}"));
    let struck = http.calls.load(Ordering::SeqCst) > at;
    for name in ["first", "second"].into_iter().chain(struck.then_some("other")) {
        assert!(marked(&bench.registry(), name), "paused before request {at}: update {name} was lost");
    }
    struck
}

/// The directory is found empty but gains a file before it is moved away, so it is moved back. If a third writer has
/// recreated it by then, only that writer's directory remains.
#[test]
#[ignore = "needs root and system packages: make test-system"]
fn directory_that_gains_a_file_during_removal_is_restored() {
    let apache = Apache::start(Setup::default());
    let client = Arc::new(apache.client());
    let fill = |bench: &Dav<'_>, name: &'static str| {
        let dir = bench.dir().join("lease");
        move || {
            std::fs::create_dir_all(&dir).unwrap();
            std::fs::write(dir.join(name), "").unwrap();
        }
    };
    // The requests are: list, move away, list, move back.
    let names = |third: bool| {
        let bench = Dav::new(&apache, &client);
        std::fs::create_dir(bench.dir().join("lease")).unwrap();
        let http = Sleepy::new(Arc::clone(&client), 1, fill(&bench, "second"));
        let http = Sleepy::new(http, if third { 3 } else { usize::MAX }, fill(&bench, "third"));
        let door = bench.over(http);
        assert_eq!(door.rmdir("lease").unwrap_err().kind, Kind::NotEmpty);
        assert_eq!(door.list("").unwrap(), ["lease"]);
        door.list("lease").unwrap()
    };
    assert_eq!(names(false), ["second"]);
    assert_eq!(names(true), ["third"]);
}

/// An HTTP client that simulates a nonconforming server.
struct Odd<F>(Arc<Client>, F);

impl<F: Fn(&Client, Request) -> Result<Answer, HttpError> + Send + Sync> Http for Odd<F> {
    fn send(&self, request: Request) -> Result<Answer, HttpError> {
        (self.1)(&self.0, request)
    }
}

/// Some servers report success for a MOVE that failed or went to a different path. Here another writer takes the lease
/// just before the MOVE. The update must wait for that lease and clean up its own failed attempt.
#[test]
#[ignore = "needs root and system packages: make test-system"]
fn lease_is_not_acquired_when_the_server_falsely_reports_success() {
    let apache = Apache::start(Setup::default());
    let client = Arc::new(apache.client());
    let bench = Dav::new(&apache, &client);
    let (standing, others) = (bench.dir().join(".registry.lease"), AtomicUsize::new(0));
    let door = bench.over(Odd(Arc::clone(&client), move |client: &Client, request: Request| {
        let to = request.headers.iter().find(|(name, _)| *name == "Destination");
        let takes = to.is_some_and(|(_, to)| to.trim_end_matches('/').ends_with("/.registry.lease"));
        if takes && others.fetch_add(1, Ordering::SeqCst) == 0 {
            std::fs::create_dir(&standing).unwrap();
            std::fs::write(standing.join("0".repeat(32)), "").unwrap();
        }
        let answer = client.send(request)?;
        Ok(Answer { status: if takes { 201 } else { answer.status }, ..answer })
    }));
    let (clock, limits) = (VirtualClock::new(Timestamp::now()), Limits::default());
    let begun = clock.boottime();
    mark(&*door, &clock, &elsewhere("cli"), &limits, "cli").unwrap();
    assert!(clock.boottime() - begun >= limits.stale, "the writer did not wait for the lease holder");
    assert_eq!(bench.leftovers(), [""; 0]);
}

/// nginx behaves like this for an empty PUT without a `Content-Length`.
#[test]
#[ignore = "needs root and system packages: make test-system"]
fn server_that_always_fails_a_request_is_reported_as_unfit() {
    let apache = Apache::start(Setup::default());
    let client = Arc::new(apache.client());
    let bench = Dav::new(&apache, &client);
    let door =
        bench.over(Odd(Arc::clone(&client), |client: &Client, request: Request| match request.method {
            "PUT" => Ok(Answer { status: 500, ..Answer::default() }),
            _ => client.send(request),
        }));
    let clock = VirtualClock::new(Timestamp::now());
    let begun = clock.boottime();
    let err = mark(&*door, &clock, &elsewhere("cli"), &Limits::default(), "cli").unwrap_err();
    assert_eq!(err.reason(), Some(Reason::RegistryServerUnfit), "{err}");
    assert!(clock.boottime() - begun < Duration::from_secs(20));
    assert_eq!(bench.leftovers(), [""; 0]);
}

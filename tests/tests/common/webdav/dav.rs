//! A fixture that runs the registry test suites on a real WebDAV server, with HTTP fault injection.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use forest_core::registry::{Door, FsDoor, Op};
use forest_tests::apache::Apache;
use morpheus::testing::webdav::{Answer, Client, Http, HttpError, Request};
use tempfile::TempDir;

use crate::bench::Bench;
use crate::faulty::{Fault, Faulty, FaultyDoor};

/// A private directory on an Apache server.
pub(crate) struct Dav<'a> {
    apache: &'a Apache,
    client: Arc<Client>,
    dir: TempDir,
}

impl<'a> Dav<'a> {
    pub(crate) fn new(apache: &'a Apache, client: &Arc<Client>) -> Self {
        let dir = tempfile::Builder::new().prefix("bench").tempdir_in(apache.root()).unwrap();
        Self { apache, client: Arc::clone(client), dir }
    }

    /// Returns the registry's path relative to the server's root.
    pub(crate) fn path(&self) -> String {
        format!("{}/registry.json", self.dir.path().file_name().unwrap().to_str().unwrap())
    }

    pub(crate) fn over(&self, http: impl Http + 'static) -> Box<dyn Door> {
        Box::new(self.apache.door_over(&self.path(), http))
    }
}

impl Bench for Dav<'_> {
    fn door(&self) -> Box<dyn Door> {
        self.over(Arc::clone(&self.client))
    }

    /// Returns the file system backend, which nodes use.
    fn other(&self) -> Box<dyn Door> {
        Box::new(FsDoor::open(&self.dir(), None).unwrap())
    }

    /// Injects the fault into one HTTP request. A backend call may make several requests.
    fn faulty<'a>(&'a self, at: usize, fault: Fault, watch: &'a (dyn Fn() + Sync)) -> Box<dyn Faulty + 'a> {
        let http = Arc::new(FaultyHttp {
            inner: Arc::clone(&self.client),
            at,
            fault,
            calls: AtomicUsize::new(0),
            dead: AtomicBool::new(false),
            op: OnceLock::new(),
        });
        let backend = FaultyDoor::new(self.over(Arc::clone(&http)), usize::MAX, Fault::Refused, watch);
        Box::new(FaultyDav { backend, http })
    }

    fn dir(&self) -> PathBuf {
        self.dir.path().to_owned()
    }
}

struct FaultyDav<'a> {
    backend: FaultyDoor<'a>,
    http: Arc<FaultyHttp>,
}

impl Faulty for FaultyDav<'_> {
    fn door(&self) -> &dyn Door {
        &self.backend
    }

    fn op(&self) -> Option<Op> {
        self.http.op.get().copied()
    }

    fn struck(&self) -> bool {
        self.http.calls.load(Ordering::SeqCst) > self.http.at
    }
}

/// An HTTP client that injects a fault into one request.
struct FaultyHttp {
    inner: Arc<Client>,
    at: usize,
    fault: Fault,
    calls: AtomicUsize,
    dead: AtomicBool,
    op: OnceLock<Op>,
}

impl Http for FaultyHttp {
    fn send(&self, request: Request) -> Result<Answer, HttpError> {
        let status = |status| Ok(Answer { status, ..Answer::default() });
        // Simulates a dead process: its requests have no effect and fail permanently.
        let dead = || status(400);
        let lost = || Err(HttpError::Lost("injected".to_owned()));
        if self.dead.load(Ordering::SeqCst) {
            return dead();
        }
        if self.calls.fetch_add(1, Ordering::SeqCst) != self.at {
            return self.inner.send(request);
        }
        let _ = self.op.set(backend_op(&request));
        self.dead.store(matches!(self.fault, Fault::DeadBefore | Fault::DeadAfter), Ordering::SeqCst);
        match self.fault {
            Fault::Refused => status(503),
            Fault::DeadBefore => dead(),
            Fault::DeadAfter => self.inner.send(request).and_then(|_| dead()),
            Fault::LostBefore => lost(),
            Fault::LostAfter => self.inner.send(request).and_then(|_| lost()),
            Fault::Torn if request.method == "GET" => self.inner.send(request).map(|mut answer| {
                answer.body.truncate(answer.body.len() / 2);
                answer
            }),
            _ => self.inner.send(request),
        }
    }
}

/// Returns the backend operation that a request belongs to.
fn backend_op(request: &Request) -> Op {
    let header =
        |name: &str| request.headers.iter().find(|(found, _)| *found == name).map(|(_, text)| &**text);
    match request.method {
        "PUT" if request.url.path().ends_with("/registry.json") => Op::Publish,
        "PUT" if header("If-Match").is_some() => Op::Stage,
        "PUT" => Op::WriteNew,
        "MOVE" if header("Overwrite") == Some("T") => Op::Publish,
        "MOVE" => Op::MoveNew,
        "MKCOL" => Op::Mkdir,
        "DELETE" => Op::Remove,
        "PROPFIND" => Op::List,
        _ => Op::Read,
    }
}

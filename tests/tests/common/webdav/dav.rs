//! A fixture that runs the registry test suites on a real WebDAV server, with HTTP fault injection.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use forest_shared_file::{FsRegistryBackend, RegistryBackend, RegistryBackendOp};
use forest_tests::apache::ApacheServer;
use forest_webdav::{HttpRequest, HttpResponse, HttpTransport, HttpTransportError, WebDavClient};
use tempfile::TempDir;

use crate::faulty::{FaultInjector, FaultyBackend, TestInjectedFault};
use crate::fixture::RegistryFixture;

/// One test's private directory on an Apache WebDAV server.
pub(crate) struct WebDavFixture<'a> {
    apache: &'a ApacheServer,
    client: Arc<WebDavClient>,
    dir: TempDir,
}

impl<'a> WebDavFixture<'a> {
    pub(crate) fn new(apache: &'a ApacheServer, client: &Arc<WebDavClient>) -> Self {
        let dir = tempfile::Builder::new().prefix("fixture").tempdir_in(apache.root()).unwrap();
        Self { apache, client: Arc::clone(client), dir }
    }

    /// Returns the registry's path relative to the WebDAV server's root.
    pub(crate) fn registry_path(&self) -> String {
        format!("{}/registry.json", self.dir.path().file_name().unwrap().to_str().unwrap())
    }

    pub(crate) fn backend_with_transport(
        &self,
        http: impl HttpTransport + 'static,
    ) -> Box<dyn RegistryBackend> {
        Box::new(self.apache.backend_with_transport(&self.registry_path(), http))
    }
}

impl RegistryFixture for WebDavFixture<'_> {
    fn backend(&self) -> Box<dyn RegistryBackend> {
        self.backend_with_transport(Arc::clone(&self.client))
    }

    /// Returns the registry's file system backend, which nodes use.
    fn other_backend(&self) -> Box<dyn RegistryBackend> {
        Box::new(FsRegistryBackend::open(&self.dir(), None).unwrap())
    }

    /// Injects the fault into one HTTP request. A call to the registry's WebDAV backend may make several requests.
    fn faulty_backend<'a>(
        &'a self,
        fault_index: usize,
        fault: TestInjectedFault,
        watch: &'a (dyn Fn() + Sync),
    ) -> Box<dyn FaultInjector + 'a> {
        let http = Arc::new(FaultInjectingHttpClient {
            inner: Arc::clone(&self.client),
            fault_index,
            fault,
            calls: AtomicUsize::new(0),
            dead: AtomicBool::new(false),
            op: OnceLock::new(),
        });
        let backend = FaultyBackend::new(
            self.backend_with_transport(Arc::clone(&http)),
            usize::MAX,
            TestInjectedFault::Refused,
            watch,
        );
        Box::new(WebDavFaultInjector { backend, http })
    }

    fn dir(&self) -> PathBuf {
        self.dir.path().to_owned()
    }
}

struct WebDavFaultInjector<'a> {
    backend: FaultyBackend<'a>,
    http: Arc<FaultInjectingHttpClient>,
}

impl FaultInjector for WebDavFaultInjector<'_> {
    fn backend(&self) -> &dyn RegistryBackend {
        &self.backend
    }

    fn faulted_op(&self) -> Option<RegistryBackendOp> {
        self.http.op.get().copied()
    }

    fn was_triggered(&self) -> bool {
        self.http.calls.load(Ordering::SeqCst) > self.http.fault_index
    }
}

/// An HTTP client that injects a fault into one request.
struct FaultInjectingHttpClient {
    inner: Arc<WebDavClient>,
    fault_index: usize,
    fault: TestInjectedFault,
    calls: AtomicUsize,
    dead: AtomicBool,
    op: OnceLock<RegistryBackendOp>,
}

impl HttpTransport for FaultInjectingHttpClient {
    fn send(&self, request: HttpRequest) -> Result<HttpResponse, HttpTransportError> {
        let status = |status| Ok(HttpResponse { status, ..HttpResponse::default() });
        // Simulates a dead process: its requests have no effect and fail permanently.
        let dead = || status(400);
        let lost = || Err(HttpTransportError::NoResponse("injected".to_owned()));
        if self.dead.load(Ordering::SeqCst) {
            return dead();
        }
        if self.calls.fetch_add(1, Ordering::SeqCst) != self.fault_index {
            return self.inner.send(request);
        }
        let _ = self.op.set(backend_op(&request));
        self.dead.store(
            matches!(self.fault, TestInjectedFault::CrashBefore | TestInjectedFault::CrashAfter),
            Ordering::SeqCst,
        );
        match self.fault {
            TestInjectedFault::Refused => status(503),
            TestInjectedFault::CrashBefore => dead(),
            TestInjectedFault::CrashAfter => self.inner.send(request).and_then(|_| dead()),
            TestInjectedFault::RequestLost => lost(),
            TestInjectedFault::ResponseLost => self.inner.send(request).and_then(|_| lost()),
            TestInjectedFault::TornRead if request.method == "GET" => {
                self.inner.send(request).map(|mut response| {
                    response.body.truncate(response.body.len() / 2);
                    response
                })
            }
            _ => self.inner.send(request),
        }
    }
}

/// Returns the registry backend operation that a WebDAV request belongs to.
fn backend_op(request: &HttpRequest) -> RegistryBackendOp {
    let header = |name: &str| {
        request.headers.iter().find(|(header_name, _)| *header_name == name).map(|(_, text)| &**text)
    };
    match request.method {
        "PUT" if request.url.path().ends_with("/registry.json") => RegistryBackendOp::Publish,
        "PUT" if header("If-Match").is_some() => RegistryBackendOp::Stage,
        "PUT" => RegistryBackendOp::WriteNew,
        "MOVE" if header("Overwrite") == Some("T") => RegistryBackendOp::Publish,
        "MOVE" => RegistryBackendOp::MoveNew,
        "MKCOL" => RegistryBackendOp::Mkdir,
        "DELETE" => RegistryBackendOp::Remove,
        "PROPFIND" => RegistryBackendOp::List,
        _ => RegistryBackendOp::Read,
    }
}

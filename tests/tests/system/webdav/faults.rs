//! Faults at every request of an update.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, SystemTime};

use forest_basics::reason::Reason;
use forest_shared_file::testing::VirtualClock;
use forest_shared_file::{
    Clock as _, DirectoryStorage as _, RegistryBackend as _, RegistryBackendErrorKind, RegistryTimeouts,
};
use forest_tests::apache::{ApacheOptions, ApacheServer};
use forest_webdav::{
    HttpRequest, HttpResponse, HttpTransport, HttpTransportError, WebDavBackend, WebDavClient,
};
use jiff::Timestamp;

use crate::fixture::{RegistryFixture, has_marker, remote_owner, write_marker};
use crate::webdav_common::dav::WebDavFixture;

/// An HTTP client that runs `during_pause` before request number `pause_at`, to simulate a pause.
struct PausingHttpClient {
    inner: Box<dyn HttpTransport>,
    pause_at: usize,
    calls: AtomicUsize,
    during_pause: Box<dyn Fn() + Send + Sync>,
}

impl PausingHttpClient {
    fn new(
        inner: impl HttpTransport + 'static,
        pause_at: usize,
        during_pause: impl Fn() + Send + Sync + 'static,
    ) -> Self {
        Self {
            inner: Box::new(inner),
            pause_at,
            calls: AtomicUsize::new(0),
            during_pause: Box::new(during_pause),
        }
    }
}

impl HttpTransport for PausingHttpClient {
    fn send(&self, request: HttpRequest) -> Result<HttpResponse, HttpTransportError> {
        if self.calls.fetch_add(1, Ordering::SeqCst) == self.pause_at {
            (self.during_pause)();
        }
        self.inner.send(request)
    }
}

/// The CLI is suspended before each request of a registry update in turn. It resumes after its write lease has been
/// broken and another writer has committed. Both updates must survive.
#[test]
#[ignore = "needs root and system packages: make test-system"]
fn suspended_webdav_registry_writer_does_not_overwrite_a_later_update_when_it_resumes() {
    let apache = ApacheServer::start(ApacheOptions::default());
    let client = Arc::new(apache.client());
    let mut pause_at = 0;
    while update_with_pause(&apache, &client, pause_at) {
        pause_at += 1;
    }
    assert!((15..100).contains(&pause_at), "{pause_at} requests");
}

/// Runs one registry update that is suspended before HTTP request number `pause_at`. Returns `false` if the update made
/// no such request.
fn update_with_pause(apache: &ApacheServer, client: &Arc<WebDavClient>, pause_at: usize) -> bool {
    let fixture = Arc::new(WebDavFixture::new(apache, client));
    let clock = Arc::new(VirtualClock::new(Timestamp::now()));
    let timeouts = RegistryTimeouts::default();
    // The suspension and the other writer's wait exceed the default update timeout.
    let timeouts = RegistryTimeouts { overall: timeouts.stale_after * 10, ..timeouts };
    write_marker(&*fixture.backend(), &*clock, &remote_owner("first"), &timeouts, "first").unwrap();
    // Backdate the file, so that the updates below change its modification time as they would a minute apart.
    let file = std::fs::File::open(fixture.dir().join("registry.json")).unwrap();
    file.set_modified(SystemTime::now() - Duration::from_secs(3600)).unwrap();

    let dir = fixture.dir();
    let virtual_clock = Arc::clone(&clock);
    let other_timeouts = timeouts.clone();
    let during_pause = move || {
        virtual_clock.advance(other_timeouts.stale_after);
        let backend = forest_shared_file::FsRegistryBackend::open(&dir, None).unwrap();
        write_marker(&backend, &*virtual_clock, &remote_owner("other"), &other_timeouts, "other").unwrap();
    };
    let http = Arc::new(PausingHttpClient::new(Arc::clone(client), pause_at, during_pause));
    write_marker(
        &*fixture.backend_with_transport(Arc::clone(&http)),
        &*clock,
        &remote_owner("paused"),
        &timeouts,
        "second",
    )
    .unwrap_or_else(|err| panic!("paused before request {pause_at}: {err}"));
    let did_pause = http.calls.load(Ordering::SeqCst) > pause_at;
    for name in ["first", "second"].into_iter().chain(did_pause.then_some("other")) {
        assert!(
            has_marker(&fixture.registry(), name),
            "paused before request {pause_at}: update {name} was lost"
        );
    }
    did_pause
}

/// A WebDAV directory that is being removed is found empty but gains a file before it is moved away, so it is moved
/// back. If a third writer has recreated it by then, only that writer's directory remains.
#[test]
#[ignore = "needs root and system packages: make test-system"]
fn webdav_directory_that_gains_a_file_during_removal_is_restored() {
    let apache = ApacheServer::start(ApacheOptions::default());
    let client = Arc::new(apache.client());
    let fill = |fixture: &WebDavFixture<'_>, name: &'static str| {
        let dir = fixture.dir().join("lease");
        move || {
            std::fs::create_dir_all(&dir).unwrap();
            std::fs::write(dir.join(name), "").unwrap();
        }
    };
    // The requests are: list, move away, list, move back.
    let names = |third: bool| {
        let fixture = WebDavFixture::new(&apache, &client);
        std::fs::create_dir(fixture.dir().join("lease")).unwrap();
        let http = PausingHttpClient::new(Arc::clone(&client), 1, fill(&fixture, "second"));
        let http = PausingHttpClient::new(http, if third { 3 } else { usize::MAX }, fill(&fixture, "third"));
        let backend = fixture.backend_with_transport(http);
        assert_eq!(backend.rmdir("lease").unwrap_err().kind, RegistryBackendErrorKind::NotEmpty);
        assert_eq!(backend.list("").unwrap(), ["lease"]);
        backend.list("lease").unwrap()
    };
    assert_eq!(names(false), ["second"]);
    assert_eq!(names(true), ["third"]);
}

/// An HTTP client that simulates a nonconforming WebDAV server.
struct InterceptingHttpClient<F>(Arc<WebDavClient>, F);

impl<F: Fn(&WebDavClient, HttpRequest) -> Result<HttpResponse, HttpTransportError> + Send + Sync>
    HttpTransport for InterceptingHttpClient<F>
{
    fn send(&self, request: HttpRequest) -> Result<HttpResponse, HttpTransportError> {
        (self.1)(&self.0, request)
    }
}

/// Some WebDAV servers report success for a MOVE that failed or went to a different path. Here another writer takes the
/// registry's write lease just before the MOVE. The update must wait for that lease and clean up its own failed
/// attempt.
#[test]
#[ignore = "needs root and system packages: make test-system"]
fn registry_write_lease_is_not_acquired_when_webdav_falsely_reports_a_successful_move() {
    let apache = ApacheServer::start(ApacheOptions::default());
    let client = Arc::new(apache.client());
    let fixture = WebDavFixture::new(&apache, &client);
    let lease_dir = fixture.dir().join(".registry.lease");
    let attempts = AtomicUsize::new(0);
    let backend = fixture.backend_with_transport(InterceptingHttpClient(
        Arc::clone(&client),
        move |client: &WebDavClient, request: HttpRequest| {
            let to = request.headers.iter().find(|(name, _)| *name == "Destination");
            let acquires_lease =
                to.is_some_and(|(_, to)| to.trim_end_matches('/').ends_with("/.registry.lease"));
            if acquires_lease && attempts.fetch_add(1, Ordering::SeqCst) == 0 {
                std::fs::create_dir(&lease_dir).unwrap();
                std::fs::write(lease_dir.join("0".repeat(32)), "").unwrap();
            }
            let response = client.send(request)?;
            Ok(HttpResponse { status: if acquires_lease { 201 } else { response.status }, ..response })
        },
    ));
    let clock = VirtualClock::new(Timestamp::now());
    let timeouts = RegistryTimeouts::default();
    let started_at = clock.boottime();
    write_marker(&*backend, &clock, &remote_owner("cli"), &timeouts, "cli").unwrap();
    assert!(
        clock.boottime() - started_at >= timeouts.stale_after,
        "the writer did not wait for the lease holder"
    );
    assert_eq!(fixture.leftovers(), [""; 0]);
}

/// A WebDAV server may fail a request every time, as nginx does for an empty PUT without a `Content-Length`.
#[test]
#[ignore = "needs root and system packages: make test-system"]
fn webdav_server_that_always_fails_one_kind_of_request_is_reported_as_unsupported() {
    let apache = ApacheServer::start(ApacheOptions::default());
    let client = Arc::new(apache.client());
    let fixture = WebDavFixture::new(&apache, &client);
    let backend = fixture.backend_with_transport(InterceptingHttpClient(
        Arc::clone(&client),
        |client: &WebDavClient, request: HttpRequest| match request.method {
            "PUT" => Ok(HttpResponse { status: 500, ..HttpResponse::default() }),
            _ => client.send(request),
        },
    ));
    let clock = VirtualClock::new(Timestamp::now());
    let started_at = clock.boottime();
    let err = write_marker(&*backend, &clock, &remote_owner("cli"), &RegistryTimeouts::default(), "cli")
        .unwrap_err();
    assert_eq!(err.reason(), Some(Reason::RegistryServerUnsupported), "{err}");
    assert!(clock.boottime() - started_at < Duration::from_secs(20));
    assert_eq!(fixture.leftovers(), [""; 0]);
}

/// Returns a backend for `fixture` that has had a response, and that relies on an earlier conformance check.
fn backend_with_earlier_check(
    apache: &ApacheServer,
    fixture: &WebDavFixture<'_>,
    http: impl HttpTransport + 'static,
) -> WebDavBackend {
    let earlier = apache.backend(&fixture.registry_path());
    earlier.verify_exclusion().unwrap();

    let backend = apache.backend_with_transport(&fixture.registry_path(), http);
    backend.list("").unwrap();
    backend.assume_conformance(&earlier.conformance().unwrap());
    backend
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn earlier_conformance_check_does_not_count_for_a_server_with_another_name() {
    let apache = ApacheServer::start(ApacheOptions::default());
    let client = Arc::new(apache.client());
    let fixture = WebDavFixture::new(&apache, &client);
    let rename = |client: &WebDavClient, request: HttpRequest| {
        Ok(HttpResponse { server: Some("copyparty".to_owned()), ..client.send(request)? })
    };

    let same = backend_with_earlier_check(&apache, &fixture, Arc::clone(&client));
    let other = backend_with_earlier_check(&apache, &fixture, InterceptingHttpClient(client, rename));

    assert!(same.conformance().is_some() && same.supports_if_match());
    assert_eq!(other.conformance(), None);
}

/// The server has passed its check, and now merges the prepared lease into one that another writer has just acquired.
#[test]
#[ignore = "needs root and system packages: make test-system"]
fn webdav_server_that_has_begun_to_merge_directories_is_refused_and_the_other_lease_is_kept() {
    let apache = ApacheServer::start(ApacheOptions::default());
    let client = Arc::new(apache.client());
    let fixture = WebDavFixture::new(&apache, &client);
    let other_owner = fixture.dir().join(".registry.lease").join("0".repeat(32));
    let merge = move |client: &WebDavClient, request: HttpRequest| {
        let acquires_lease = request.headers.iter().any(|(_, value)| value.ends_with("/.registry.lease/"));
        let response = client.send(request)?;
        if acquires_lease {
            std::fs::write(&other_owner, "").unwrap();
        }
        Ok(response)
    };
    let backend = backend_with_earlier_check(&apache, &fixture, InterceptingHttpClient(client, merge));
    let clock = VirtualClock::new(Timestamp::now());

    let result = write_marker(&backend, &clock, &remote_owner("cli"), &RegistryTimeouts::default(), "cli");

    assert_eq!(result.unwrap_err().reason(), Some(Reason::RegistryServerUnsupported));
    assert_eq!(backend.list(".registry.lease").unwrap(), ["0".repeat(32)]);
    assert_eq!(fixture.read_file("registry.json"), None);
    assert_eq!(backend.conformance(), None);
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn webdav_update_succeeds_on_a_server_that_accepts_only_one_connection() {
    let apache = ApacheServer::start(ApacheOptions::default());
    let client = Arc::new(apache.client());
    let fixture = WebDavFixture::new(&apache, &client);
    let first_thread = std::thread::current().id();
    let refuse_others = move |client: &WebDavClient, request: HttpRequest| {
        if std::thread::current().id() != first_thread {
            return Err(HttpTransportError::ConnectFailed("connection refused".to_owned()));
        }
        client.send(request)
    };
    let backend =
        backend_with_earlier_check(&apache, &fixture, InterceptingHttpClient(client, refuse_others));
    assert!(backend.allows_concurrent_calls());
    let clock = VirtualClock::new(Timestamp::now());

    write_marker(&backend, &clock, &remote_owner("cli"), &RegistryTimeouts::default(), "cli").unwrap();

    assert!(has_marker(&fixture.registry(), "cli"));
    assert_eq!(fixture.leftovers(), [""; 0]);
}

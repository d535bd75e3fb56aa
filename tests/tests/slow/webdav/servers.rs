//! Compatibility with different WebDAV servers. Each server either loses no update while both backends are in use, or
//! is refused before anything is written. The results form the table in `docs/design/registry.md`.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::panic::catch_unwind;
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use forest_basics::reason::Reason;
use forest_core::registry::Registry;
use forest_shared_file::{
    DirectoryStorage as _, FileUpdateError, FsRegistryBackend, ProcessIdentity, RegistryBackend,
    RegistryTimeouts, RegistryUpdateQueue, SharedFile as _, SystemClock,
};
use forest_tests::apache::PASSWORD;
use forest_tests::dav_servers::{WebDavImplementation, WebDavServer};
use forest_webdav::{HttpRequest, HttpResponse, HttpTransport, HttpTransportError, WebDavClient};

use crate::fixture::{has_marker, write_marker};
use crate::webdav_common::cli::WebDavCliFixture;

/// Number of concurrent registry writers per backend (file system and WebDAV).
const WRITERS: usize = 8;
const UPDATES: usize = 5;
/// Maximum time to refuse an incompatible WebDAV server. A refusal takes seconds, whereas a registry update would wait
/// for two minutes.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(30);

const TABLE_MARKER: &str = "<!-- The table below is generated. To update it, run: FOREST_WRITE_DOCS=1 make test-full FILTER=webdav::servers -->";

/// The compatibility result for one WebDAV server implementation.
#[derive(Debug, PartialEq, Eq)]
enum WebDavCompatibilityTestResult {
    Works {
        /// Whether the server enforces `If-Match` on PUT.
        honors_conditions: bool,
        /// Whether the WebDAV server replaces a file atomically on upload instead of overwriting it in place.
        replaces_atomically: bool,
    },
    Refused(Reason),
}

/// Returns the entries in `dir` that a completed registry update should not leave behind. Directories include their
/// contents.
fn leftovers(dir: &Path) -> Vec<String> {
    let known = ["registry.json", ".registry.last-good.json", ".registry.flock"];
    let entries = fs::read_dir(dir).unwrap().map(Result::unwrap);
    let others = entries.filter(|entry| !known.iter().any(|known| entry.file_name() == *known));
    others
        .map(|entry| match fs::read_dir(entry.path()) {
            Ok(inside) => format!("{:?} with {:?}", entry.path(), inside.collect::<Vec<_>>()),
            Err(_) => format!("{:?}", entry.path()),
        })
        .collect()
}

/// Runs `morpheus config check storage` and returns the status and reason of its write check.
fn run_storage_check(server: &WebDavServer) -> (String, Option<String>) {
    let (_, report) = WebDavCliFixture::for_url(&server.url("registry.json"))
        .run_json(PASSWORD, &["config", "check", "storage"]);
    let items = report["checks"].as_array().unwrap_or_else(|| panic!("{report}"));
    let write_check =
        items.iter().find(|item| item["name"] == "write access").unwrap_or_else(|| panic!("{report}"));
    let text = |key: &str| write_check[key].as_str().map(str::to_owned);
    println!("  check: {}", text("detail").unwrap_or_default());
    (text("status").unwrap(), text("reason"))
}

fn test_server(server_kind: WebDavImplementation) -> WebDavCompatibilityTestResult {
    let server = WebDavServer::start(server_kind);
    let backend = server.backend("registry.json");
    let started_at = Instant::now();
    let (status, reason) = run_storage_check(&server);
    assert_eq!(
        leftovers(server.root()),
        [""; 0],
        "{server_kind:?}: `config check storage` left files behind"
    );
    let first = write_marker(
        &backend,
        &SystemClock,
        &ProcessIdentity::current("first"),
        &RegistryTimeouts::default(),
        "first",
    );
    let compatibility = match first {
        Ok(_) => {
            assert_eq!(status, "pass", "{server_kind:?}: {reason:?}");
            let inode = || fs::metadata(server.root().join("registry.json")).unwrap().ino();
            let before = inode();
            write_marker(
                &backend,
                &SystemClock,
                &ProcessIdentity::current("first"),
                &RegistryTimeouts::default(),
                "second",
            )
            .unwrap();
            WebDavCompatibilityTestResult::Works {
                honors_conditions: backend.supports_if_match(),
                replaces_atomically: inode() != before,
            }
        }
        Err(FileUpdateError::Backend(err)) => {
            println!("  first write: {err}: {}", err.source);
            assert_eq!(
                reason.as_deref(),
                Some(err.reason().code()),
                "{server_kind:?}: `config check storage` should report the same reason"
            );
            assert!(
                started_at.elapsed() < REFUSAL_TIMEOUT,
                "{server_kind:?}: refused after {:?}",
                started_at.elapsed()
            );
            assert!(!server.root().join("registry.json").exists());
            WebDavCompatibilityTestResult::Refused(err.reason())
        }
        Err(err) => panic!("{server_kind:?}: {err}"),
    };
    if matches!(compatibility, WebDavCompatibilityTestResult::Works { .. }) {
        contend(server_kind, &server);
    }
    assert_eq!(leftovers(server.root()), [""; 0], "{server_kind:?}: the updates left files behind");
    compatibility
}

/// Runs eight registry writers on each backend (file system and WebDAV) and asserts that no update is lost.
fn contend(server_kind: WebDavImplementation, server: &WebDavServer) {
    let temp = tempfile::tempdir().unwrap();
    let queue = Arc::new(RegistryUpdateQueue::new(temp.path().join("queue.lock")));
    // Only a hang reaches these timeouts. Waiting writers retry more often than in production.
    let timeout = Duration::from_secs(300);
    let timeouts = RegistryTimeouts {
        overall: timeout,
        queue_wait: timeout,
        retry_max: Duration::from_millis(100),
        ..RegistryTimeouts::default()
    };
    let write = |backend: Box<dyn RegistryBackend>, name: String| {
        let owner = ProcessIdentity::current(&name);
        for update in 0..UPDATES {
            write_marker(&*backend, &SystemClock, &owner, &timeouts, &format!("{name}-{update}"))
                .unwrap_or_else(|err| {
                    panic!("{server_kind:?}, {name}: {}", forest_basics::error::format_chain(&err))
                });
        }
    };
    let started_at = Instant::now();
    thread::scope(|scope| {
        for n in 0..WRITERS {
            let queue = &queue;
            let write = &write;
            scope.spawn(move || write(Box::new(server.backend("registry.json")), format!("dav{n}")));
            scope.spawn(move || {
                write(
                    Box::new(FsRegistryBackend::open(server.root(), Some(Arc::clone(queue))).unwrap()),
                    format!("file{n}"),
                );
            });
        }
    });
    println!("  {} updates in {:.1?}", 2 * WRITERS * UPDATES, started_at.elapsed());
    let registry = Registry::parse(&fs::read(server.root().join("registry.json")).unwrap()).unwrap();
    let names = (0..WRITERS).flat_map(|n| {
        (0..UPDATES).flat_map(move |index| [format!("dav{n}-{index}"), format!("file{n}-{index}")])
    });
    let lost: Vec<String> = names.filter(|name| !has_marker(&registry, name)).collect();
    assert!(lost.is_empty(), "{server_kind:?} lost {lost:?}");
}

/// A file in a lease that has no holder.
const STRAY_FILE: &str = ".registry.lease/stray.copy";

/// A transport that lets a function handle the move of [`STRAY_FILE`] and choose its status.
struct StrayMoveInterceptor<F>(WebDavClient, F);

impl<F: Fn(&WebDavClient, HttpRequest) -> u16 + Send + Sync> HttpTransport for StrayMoveInterceptor<F> {
    fn send(&self, request: HttpRequest) -> Result<HttpResponse, HttpTransportError> {
        let Self(client, on_move) = self;
        if request.method == "MOVE" && request.url.path().ends_with(STRAY_FILE) {
            return Ok(HttpResponse { status: on_move(client, request), ..HttpResponse::default() });
        }
        client.send(request)
    }
}

fn assert_lease_is_broken_cleanly(
    server: &WebDavServer,
    on_move: impl Fn(&WebDavClient, HttpRequest) -> u16 + Send + Sync + 'static,
) {
    let backend =
        server.backend_with_transport("registry.json", |client| StrayMoveInterceptor(client, on_move));
    backend.mkdir(".registry.lease").unwrap();
    backend.write_new(STRAY_FILE, b"{}").unwrap();

    let owner = ProcessIdentity::current("test");
    write_marker(&backend, &SystemClock, &owner, &RegistryTimeouts::default(), "first").unwrap();

    assert_eq!(leftovers(server.root()), [""; 0]);
}

#[test]
#[ignore = "slow: make test-slow"]
fn lease_file_that_disappears_during_its_move_on_lighttpd_does_not_fail_the_update() {
    let server = WebDavServer::start(WebDavImplementation::Lighttpd);
    let file = server.root().join(STRAY_FILE);
    assert_lease_is_broken_cleanly(&server, move |client, request| {
        // The read puts the file into the server's cache.
        client.send(HttpRequest { method: "GET", ..request }).unwrap();
        fs::remove_file(&file).unwrap();
        403
    });
}

#[test]
#[ignore = "slow: make test-slow"]
fn error_while_breaking_a_lease_leaves_no_file_behind() {
    let server = WebDavServer::start(WebDavImplementation::Dufs);
    assert_lease_is_broken_cleanly(&server, |client, request| {
        client.send(request).unwrap();
        500
    });
}

/// With its cache enabled, rclone shows a file that a node created only after five minutes.
#[test]
#[ignore = "slow: make test-slow"]
fn registry_file_hidden_by_a_stale_webdav_server_cache_is_not_overwritten() {
    let server = WebDavServer::start(WebDavImplementation::RcloneWithCache);
    let backend = server.backend("registry.json");
    assert_eq!(backend.list("").unwrap(), [""; 0]);
    let owner = ProcessIdentity::current("test");
    let timeouts = RegistryTimeouts::default();
    write_marker(
        &FsRegistryBackend::open(server.root(), None).unwrap(),
        &SystemClock,
        &owner,
        &timeouts,
        "node",
    )
    .unwrap();
    let refused = write_marker(&backend, &SystemClock, &owner, &timeouts, "cli").unwrap_err();
    assert_eq!(refused.reason(), Some(Reason::RegistryServerUnsupported), "{refused}");
    let registry = Registry::parse(&fs::read(server.root().join("registry.json")).unwrap()).unwrap();
    assert!(has_marker(&registry, "node"));
    assert_eq!(leftovers(server.root()), [""; 0]);
}

#[test]
#[ignore = "slow: make test-slow"]
fn webdav_server_compatibility_table_in_the_docs_matches_observed_behaviour() {
    let mut failed = Vec::new();
    let mut table = String::from(
        "| server | eight writers per backend | a new version is | a concurrent change is detected by |\n| --- | --- | --- | --- |\n",
    );
    for server_kind in WebDavImplementation::ALL {
        println!("{}", server_kind.name());
        // Continue after a failure, so that the other servers are still tested.
        let compatibility = catch_unwind(|| test_server(server_kind));
        let Ok(compatibility) = compatibility else {
            failed.push(server_kind);
            continue;
        };
        let row = match compatibility {
            WebDavCompatibilityTestResult::Works { honors_conditions, replaces_atomically } => format!(
                "no update lost | {} | {}",
                if replaces_atomically { "replaced atomically" } else { "overwritten in place" },
                if honors_conditions { "the server (`If-Match`)" } else { "a read just before the write" },
            ),
            WebDavCompatibilityTestResult::Refused(reason) => format!("refused: `{reason}` | | "),
        };
        table.push_str(&format!("| {} | {row} |\n", server_kind.name()));
    }
    assert!(
        failed.is_empty(),
        "servers that neither work nor are refused: {failed:?}; other results:\n{table}"
    );
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/design/registry.md");
    let text = fs::read_to_string(&path).unwrap();
    let (before, rest) =
        text.split_once(TABLE_MARKER).expect("docs/design/registry.md should contain the table marker");
    let after = rest.trim_start().split_once("\n\n").map_or("", |(_, after)| after);
    let expected = format!("{before}{TABLE_MARKER}\n\n{table}\n{after}");
    if std::env::var_os("FOREST_WRITE_DOCS").is_some() {
        fs::write(&path, &expected).unwrap();
    }
    assert!(
        fs::read_to_string(&path).unwrap() == expected,
        "docs/design/registry.md is out of date; expected:\n{table}"
    );
}

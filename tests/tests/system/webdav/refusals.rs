//! Checks how the WebDAV backend maps server responses to error kinds. Its messages must be actionable and must not
//! contain the password.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::sync::Barrier;

use forest_basics::reason::Reason;
use forest_core::cluster_record::{self, ClusterRecordFile};
use forest_core::registry::Registry;
use forest_core::signed_document::RECORD_DIR;
use forest_shared_file::{
    DirectoryStorage as _, FileReplacePrecondition, FileUpdateOptions, FileVersionTag, ProcessIdentity,
    RegistryBackend, RegistryBackendError, RegistryBackendErrorKind, RegistryTimeouts, ReplaceFileRequest,
    SharedFile as _, SharedFilePaths, SystemClock, read, update,
};
use forest_tests::apache::{ApacheOptions, ApacheServer, PASSWORD, USER};
use forest_tests::wait::wait_until;
use forest_webdav::{WebDavBackend, WebDavClient, WebDavCredentials, WebDavRegistryUrl, dirs};
use jiff::Timestamp;
use morpheus::testing::CliError;

/// Number of threads that concurrently create one WebDAV directory.
const THREAD_COUNT: usize = 8;
/// Number of rounds of the concurrent directory creation test. A race usually shows within the first few.
const ROUNDS: usize = 40;

fn start() -> (ApacheServer, WebDavBackend) {
    let apache = ApacheServer::start(ApacheOptions::default());
    let backend = apache.backend("registry.json");
    (apache, backend)
}

fn error_text(err: &RegistryBackendError) -> String {
    let text = format!("{err}: {}", err.source);
    assert!(!text.contains(PASSWORD) && !format!("{err:?}").contains(PASSWORD), "{text}");
    text
}

fn put(backend: &WebDavBackend, base: &FileReplacePrecondition) -> Result<(), RegistryBackendError> {
    backend.publish(&ReplaceFileRequest { staged: "staged", target: "x.json", bytes: b"{}", base })
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn webdav_backend_refuses_to_create_over_an_existing_file_or_remove_a_non_empty_directory() {
    let (_apache, backend) = start();
    backend.mkdir("a").unwrap();
    backend.mkdir("b").unwrap();
    assert_eq!(backend.mkdir("a").unwrap_err().kind, RegistryBackendErrorKind::Exists);
    backend.write_new("a/x y%", b"1").unwrap();
    backend.write_new("b/x", b"2").unwrap();
    assert_eq!(backend.write_new("b/x", b"3").unwrap_err().kind, RegistryBackendErrorKind::Exists);
    assert_eq!(backend.move_new("a", "b").unwrap_err().kind, RegistryBackendErrorKind::Exists);
    assert_eq!(backend.move_new("a/x y%", "b/x").unwrap_err().kind, RegistryBackendErrorKind::Exists);
    assert_eq!(backend.move_new("c", "d").unwrap_err().kind, RegistryBackendErrorKind::NotFound);
    assert_eq!(backend.rmdir("a").unwrap_err().kind, RegistryBackendErrorKind::NotEmpty);
    assert_eq!(backend.list("a").unwrap(), ["x y%"]);
    assert_eq!(backend.read("b/x").unwrap().0, b"2");
    // When a file is listed, some servers report "not a directory" and others "not found".
    assert!(
        [RegistryBackendErrorKind::Other, RegistryBackendErrorKind::NotFound]
            .contains(&backend.list("b/x").unwrap_err().kind)
    );
    assert!(backend.modified("b/x").unwrap() > Timestamp::now() - jiff::SignedDuration::from_mins(10));
    backend.remove("a/x y%").unwrap();
    backend.rmdir("a").unwrap();
    let mut remaining = backend.list("").unwrap();
    remaining.sort();
    assert_eq!(remaining, ["b"]);
    for missing in
        [backend.read("a").map(drop), backend.list("a").map(drop), backend.rmdir("a"), backend.remove("a")]
    {
        assert_eq!(missing.unwrap_err().kind, RegistryBackendErrorKind::NotFound);
    }
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn webdav_directory_is_removed_recursively_only_if_it_holds_the_expected_file() {
    let (_apache, backend) = start();
    backend.mkdir("a").unwrap();
    backend.write_new("a/mine", b"").unwrap();
    backend.remove_dir_atomically("a", "another").unwrap().unwrap();
    assert_eq!(backend.list("a").unwrap(), ["mine"]);
    backend.remove_dir_atomically("a", "mine").unwrap().unwrap();
    assert_eq!(backend.list("").unwrap(), [""; 0]);
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn webdav_staging_write_never_creates_a_missing_file_with_or_without_conditional_requests() {
    for ignore_conditional_headers in [false, true] {
        let apache =
            ApacheServer::start(ApacheOptions { ignore_conditional_headers, ..ApacheOptions::default() });
        let backend = apache.backend("registry.json");
        backend.mkdir("lease").unwrap();
        backend.write_new("lease/x", b"").unwrap();
        backend.stage("lease/x", b"one").unwrap();
        assert_eq!(backend.read("lease/x").unwrap().0, b"one");
        // The directory exists but the file does not, as when another writer has taken over the lease.
        assert_eq!(backend.stage("lease/y", b"two").unwrap_err().kind, RegistryBackendErrorKind::NotFound);
        assert_eq!(backend.stage("gone/x", b"two").unwrap_err().kind, RegistryBackendErrorKind::NotFound);
        assert_eq!(backend.list("lease").unwrap(), ["x"]);
    }
}

/// Right after a file changes, the WebDAV server's ETag is weak and never matches `If-Match`. It becomes strong later.
#[test]
#[ignore = "needs root and system packages: make test-system"]
fn webdav_file_changed_since_it_was_read_is_not_replaced_whether_its_etag_is_weak_or_strong() {
    for ignore_conditional_headers in [false, true] {
        let apache =
            ApacheServer::start(ApacheOptions { ignore_conditional_headers, ..ApacheOptions::default() });
        let backend = apache.backend("registry.json");
        backend.write_new("staged", b"").unwrap();
        backend.stage("staged", b"").unwrap();
        put(&backend, &FileReplacePrecondition::Absent).unwrap();
        if !ignore_conditional_headers {
            assert_eq!(
                put(&backend, &FileReplacePrecondition::Absent).unwrap_err().kind,
                RegistryBackendErrorKind::Changed
            );
        }
        let tag = || backend.read("x.json").unwrap().1;
        let is_weak = |tag: &FileVersionTag| tag.0.as_deref().unwrap().starts_with("W/");
        let set_age = |seconds| {
            let file = fs::File::open(apache.root().join("x.json")).unwrap();
            file.set_modified(std::time::SystemTime::now() - std::time::Duration::from_secs(seconds))
                .unwrap();
        };
        // The ETag is weak for only one second, which can pass before the read under load.
        let weak = wait_until("the file's ETag is weak", || {
            set_age(0);
            Some(tag()).filter(is_weak)
        });
        put(&backend, &FileReplacePrecondition::Tag(weak)).unwrap();

        set_age(3600);
        let strong = tag();
        assert!(!is_weak(&strong), "{strong:?}");
        put(&backend, &FileReplacePrecondition::Tag(strong.clone())).unwrap();
        assert_eq!(
            put(&backend, &FileReplacePrecondition::Tag(strong.clone())).unwrap_err().kind,
            RegistryBackendErrorKind::Changed,
            "a stale ETag should be rejected"
        );
        // Use a weak ETag for a file that changed much later.
        let old = FileVersionTag(strong.0.map(|strong| format!("W/{strong}")));
        assert_eq!(
            put(&backend, &FileReplacePrecondition::Tag(old)).unwrap_err().kind,
            RegistryBackendErrorKind::Changed
        );
        put(&backend, &FileReplacePrecondition::Tag(FileVersionTag(None)))
            .expect("a write without an ETag should be unconditional");
    }
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn webdav_directory_is_created_with_its_missing_parents() {
    let (apache, _) = start();
    let backend = apache.backend("a b/c/d/registry.json");
    assert_eq!(backend.list("").unwrap_err().kind, RegistryBackendErrorKind::NotFound);
    for _ in 0..2 {
        dirs::create_dir_all(&backend).unwrap();
        assert_eq!(backend.list("").unwrap(), [""; 0]);
    }
    assert!(apache.root().join("a b/c/d").is_dir());
    fs::write(apache.root().join("file"), "").unwrap();
    let err = dirs::create_dir_all(&apache.backend("file/registry.json")).unwrap_err();
    assert!(error_text(&err).contains("/file/"), "{err}");
}

/// One WebDAV directory is created concurrently when two operators plant the first forests on a new share.
#[test]
#[ignore = "needs root and system packages: make test-system"]
fn concurrent_creation_of_the_same_webdav_directory_succeeds_for_all_clients() {
    let (apache, _) = start();
    let barrier = Barrier::new(THREAD_COUNT);
    std::thread::scope(|scope| {
        for _ in 0..THREAD_COUNT {
            let apache = &apache;
            let barrier = &barrier;
            scope.spawn(move || {
                let created = (0..ROUNDS).map(|round| {
                    let backend = apache.backend(&format!("{round}/below/registry.json"));
                    barrier.wait();
                    dirs::create_dir_all(&backend)
                });
                created.collect::<Vec<_>>().into_iter().for_each(|created| created.unwrap());
            });
        }
    });
}

/// A permission error is permanent, so retries must not hide it.
#[test]
#[ignore = "needs root and system packages: make test-system"]
fn denied_webdav_directory_creation_is_reported_with_the_path() {
    let (apache, _) = start();
    let closed = apache.root().join("closed");
    fs::create_dir(&closed).unwrap();
    fs::set_permissions(&closed, fs::Permissions::from_mode(0o555)).unwrap();
    let err = dirs::create_dir_all(&apache.backend("closed/below/registry.json")).unwrap_err();
    assert_eq!(err.kind, RegistryBackendErrorKind::Denied, "{err}");
    assert!(error_text(&err).contains("/closed/below/"), "{err}");
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn wrong_webdav_password_is_reported_without_revealing_it() {
    let (apache, _) = start();
    let location = apache.location("registry.json");
    let credentials =
        WebDavCredentials { username: USER.to_owned(), password: format!("{PASSWORD}-2").into() };
    let client = WebDavClient::new(&location, credentials).unwrap();
    assert!(!format!("{client:?}").contains(PASSWORD));
    let err = WebDavBackend::new(location, Box::new(client)).read("registry.json").unwrap_err();
    assert_eq!(
        (err.kind, err.reason()),
        (RegistryBackendErrorKind::Unauthorized, Reason::RegistryWrongPassword)
    );
    let url = apache.url("registry.json");
    let expected = format!("cannot read {url}: the server returned HTTP 401: wrong user name or password");
    assert_eq!(error_text(&err), expected);
    assert_eq!(CliError::from(err).next_step(), Some("check registry.username and registry.password"));
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn unreachable_webdav_server_is_distinguished_from_a_lost_connection() {
    let (mut apache, backend) = start();
    backend.list("").unwrap();
    apache.kill();
    assert_eq!(
        backend.list("").unwrap_err().kind,
        RegistryBackendErrorKind::Ambiguous,
        "a lost connection should be ambiguous"
    );
    let err = apache.backend("registry.json").list("").unwrap_err();
    assert_eq!(
        (err.kind, err.reason()),
        (RegistryBackendErrorKind::Unreachable, Reason::RegistryUnreachable)
    );
    assert!(error_text(&err).contains("failed to connect"), "{}", error_text(&err));
    apache.spawn();
    backend.list("").unwrap();
    let location = WebDavRegistryUrl::parse("https://no-such-host.invalid/registry.json").unwrap();
    let client = WebDavClient::new(
        &location,
        WebDavCredentials { username: USER.to_owned(), password: PASSWORD.into() },
    )
    .unwrap();
    let err = WebDavBackend::new(location, Box::new(client)).list("").unwrap_err();
    assert_eq!(err.kind, RegistryBackendErrorKind::Unreachable);
    assert!(error_text(&err).contains("failed to resolve the host name"), "{}", error_text(&err));
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn untrusted_webdav_tls_certificate_is_refused_before_the_password_is_sent() {
    let apache = ApacheServer::start(ApacheOptions { tls: true, ..ApacheOptions::default() });
    let err = apache.backend("registry.json").list("").unwrap_err();
    assert_eq!(err.kind, RegistryBackendErrorKind::Unreachable);
    let message = error_text(&err);
    assert!(message.contains("TLS handshake failed"), "{message}");
    assert!(CliError::from(err).next_step().unwrap().contains("SSL_CERT_FILE"));
}

/// A forest's cluster record is a document like the registry, stored in a subdirectory.
#[test]
#[ignore = "needs root and system packages: make test-system"]
fn cluster_record_is_written_over_webdav_with_the_registry_update_protocol() {
    let (apache, backend) = start();
    backend.mkdir(RECORD_DIR).unwrap();
    let forest = "grove".parse().unwrap();
    let options =
        FileUpdateOptions { files: cluster_record::file_paths(&forest), create_missing: true, intent: None };
    let founder = "grove-node-1".parse().unwrap();
    let owner = ProcessIdentity::current("test");
    let timeouts = RegistryTimeouts::default();
    for _ in 0..2 {
        update(&backend, &SystemClock, &owner, &timeouts, &options, |secrets: &ClusterRecordFile| {
            Ok::<_, !>(secrets.bootstrap(&founder, "bootstrap-id", Timestamp::now()))
        })
        .unwrap();
    }
    let parsed = read::<ClusterRecordFile>(&backend, &SystemClock, &timeouts, &options.files).unwrap();
    assert_eq!(parsed.value.record().unwrap().founder, "grove-node-1");
    let file_count = fs::read_dir(apache.root().join("secrets")).unwrap().count();
    assert_eq!(file_count, 2, "expected the document and its last good copy");
    assert!(read::<Registry>(&backend, &SystemClock, &timeouts, &SharedFilePaths::default()).is_err());
    assert!(Registry::parse(b"{}").is_ok());
}

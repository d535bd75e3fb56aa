//! Checks that a server has the WebDAV semantics that prevent lost updates. Not every server conforms. For example,
//! copyparty merges a directory that is moved onto another, and responds with 201 to both clients that compete for the
//! lease. The check runs before the first update, on two private directories. If it is interrupted, later lease holders
//! clean them up.

use std::sync::atomic::Ordering;

use forest_shared_file::{
    BackendResult, DirectoryStorage as _, RegistryBackend as _, RegistryBackendError,
    RegistryBackendErrorKind, RegistryBackendOp,
};
use serde::{Deserialize, Serialize};

use super::{TRASH_PREFIX, WebDavBackend};
use crate::status::WebDavStatusError;

/// Number of consecutive WebDAV conformance checks with a rejected request after which the failure is considered
/// permanent. With the delays between attempts, this takes several seconds.
const FAILURE_THRESHOLD: u32 = 12;

/// Error message for a WebDAV server's stale directory cache, which rclone has with its default options.
pub(super) const STALE_CACHE_MESSAGE: &str =
    "the WebDAV server serves stale directory listings (for rclone, serve with --dir-cache-time 0s)";

const MERGED_MOVE_MESSAGE: &str = "the WebDAV server allows moving a directory onto an existing one, so two clients \
                                   could hold the lease at once";

/// The findings about a server that has passed the check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerConformance {
    server_name: Option<String>,
    supports_if_match: bool,
    may_serve_stale_listings: bool,
}

impl WebDavBackend {
    /// Returns the findings of the conformance check, once the server has passed it.
    pub fn conformance(&self) -> Option<ServerConformance> {
        if !self.passed_conformance.load(Ordering::Relaxed) {
            return None;
        }
        Some(ServerConformance {
            server_name: self.server_name.get()?.clone(),
            supports_if_match: self.supports_if_match(),
            may_serve_stale_listings: self.may_serve_stale_listings.load(Ordering::Relaxed),
        })
    }

    /// Skips the check in favour of the `earlier` findings for this URL, if the server has responded under the same name.
    pub fn assume_conformance(&self, earlier: &ServerConformance) {
        if self.server_name.get() != Some(&earlier.server_name) || self.conformance().is_some() {
            return;
        }
        self.if_match_support.get_or_init(|| earlier.supports_if_match);
        self.may_serve_stale_listings.store(earlier.may_serve_stale_listings, Ordering::Relaxed);
        self.passed_conformance.store(true, Ordering::Relaxed);
    }
}

/// Checks that the `entries` of `dir`, to which a directory with the owner file `name` was just moved, have no second
/// owner. Otherwise it takes this client's files out. This protects the lease if the server has changed since its check.
pub(super) fn require_not_merged(
    backend: &WebDavBackend,
    dir: &str,
    name: &str,
    entries: &[String],
) -> BackendResult<()> {
    let is_other_owner = |entry: &String| entry != name && entry.len() == name.len() && !entry.contains('.');
    if !entries.iter().any(is_other_owner) {
        return Ok(());
    }

    backend.passed_conformance.store(false, Ordering::Relaxed);
    for entry in entries.iter().filter(|entry| entry.starts_with(name)) {
        // Whatever remains goes with the other client's lease.
        let _ = backend.remove(&format!("{dir}/{entry}"));
    }
    Err(nonconformance_error(backend, MERGED_MOVE_MESSAGE))
}

/// Checks that the WebDAV server can safely hold the registry, unless the check has already passed.
pub(super) fn check_once(backend: &WebDavBackend) -> BackendResult<()> {
    if backend.passed_conformance.load(Ordering::Relaxed) {
        return Ok(());
    }
    let nonce = rand::random::<u128>();
    let [first, second] = ["a", "b"].map(|suffix| format!("{TRASH_PREFIX}{nonce:032x}.{suffix}"));
    let result = check_exclusive_move(backend, &first, &second)
        .and_then(|()| check_read_after_write(backend, &format!("{second}/one")));
    for dir in [&first, &second] {
        backend.delete_private_dir(dir);
    }
    match result {
        Ok(()) => {
            backend.passed_conformance.store(true, Ordering::Relaxed);
            Ok(())
        }
        Err(err) => Err(classify_failure(backend, err)),
    }
}

/// Classifies a failed WebDAV conformance check. A reachable server that keeps rejecting a test request for seconds is
/// declared unsuitable.
fn classify_failure(backend: &WebDavBackend, err: RegistryBackendError) -> RegistryBackendError {
    let is_rejection =
        err.kind == RegistryBackendErrorKind::Ambiguous && err.source.is::<WebDavStatusError>();
    if !is_rejection || backend.list("").is_err() {
        backend.conformance_failures.store(0, Ordering::Relaxed);
        return err;
    }
    let kind = if backend.conformance_failures.fetch_add(1, Ordering::Relaxed) + 1 < FAILURE_THRESHOLD {
        err.kind
    } else {
        RegistryBackendErrorKind::UnsupportedStorage
    };
    RegistryBackendError { kind, ..err }
}

/// Checks that a directory on the WebDAV server can be moved to an unused name but not onto an existing one.
fn check_exclusive_move(backend: &WebDavBackend, first: &str, second: &str) -> BackendResult<()> {
    create_dir_with_file(backend, first, "one")?;
    backend.move_dir(first, second, "one")?;
    create_dir_with_file(backend, first, "two")?;
    // The resulting listing decides, not the response.
    let _ = backend.rename_dir(RegistryBackendOp::MoveNew, first, second);
    backend.may_serve_stale_listings.store(backend.mkdir(second).is_ok(), Ordering::Relaxed);
    let entries = backend.list(second)?;
    if entries == ["one"] {
        return Ok(());
    }
    Err(nonconformance_error(backend, MERGED_MOVE_MESSAGE))
}

fn create_dir_with_file(backend: &WebDavBackend, dir: &str, name: &str) -> BackendResult<()> {
    backend.mkdir(dir)?;
    backend.write_new(&format!("{dir}/{name}"), b"")
}

/// Checks that a read from the WebDAV server returns the contents that were last written to a file.
fn check_read_after_write(backend: &WebDavBackend, path: &str) -> BackendResult<()> {
    backend.probe_if_match(path, b"1")?;
    let expected: &[u8] = b"second write";
    backend.put(RegistryBackendOp::Stage, path, None, expected)?;
    // Retry once because a read may be torn.
    for _ in 0..2 {
        if backend.read(path)?.0 == expected {
            return Ok(());
        }
    }
    Err(nonconformance_error(
        backend,
        "the WebDAV server keeps serving a file's old contents after it is overwritten",
    ))
}

pub(super) fn nonconformance_error(backend: &WebDavBackend, problem: &'static str) -> RegistryBackendError {
    backend.error(
        RegistryBackendOp::VerifyExclusion,
        "",
        RegistryBackendErrorKind::UnsupportedStorage,
        problem,
    )
}

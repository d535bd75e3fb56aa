//! Checks that a server has the WebDAV semantics that prevent lost updates. Not every server conforms. For example,
//! copyparty merges a directory that is moved onto another, and responds with 201 to both clients that compete for the
//! lease. The check runs before the first update, on two private directories. If it is interrupted, later lease holders
//! clean them up.

use std::sync::atomic::Ordering;

use forest_shared_file::{
    DirectoryStorage as _, RegistryBackend as _, RegistryBackendError, RegistryBackendErrorKind,
    RegistryBackendOp,
};

use super::{TRASH_PREFIX, WebDavBackend};
use crate::status::WebDavStatusError;

/// Number of consecutive WebDAV conformance checks with a rejected request after which the failure is considered
/// permanent. With the delays between attempts, this takes several seconds.
const FAILURE_THRESHOLD: u32 = 12;

/// Error message for a WebDAV server's stale directory cache, which rclone has with its default options.
pub(super) const STALE_CACHE_MESSAGE: &str =
    "the WebDAV server serves stale directory listings (for rclone, serve with --dir-cache-time 0s)";

/// Checks that the WebDAV server can safely hold the registry, unless the check has already passed.
pub(super) fn check_once(backend: &WebDavBackend) -> Result<(), RegistryBackendError> {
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
fn check_exclusive_move(
    backend: &WebDavBackend,
    first: &str,
    second: &str,
) -> Result<(), RegistryBackendError> {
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
    Err(nonconformance_error(
        backend,
        "the WebDAV server allows moving a directory onto an existing one, so two clients could hold the \
         lease at once",
    ))
}

fn create_dir_with_file(backend: &WebDavBackend, dir: &str, name: &str) -> Result<(), RegistryBackendError> {
    backend.mkdir(dir)?;
    backend.write_new(&format!("{dir}/{name}"), b"")
}

/// Checks that a read from the WebDAV server returns the contents that were last written to a file.
fn check_read_after_write(backend: &WebDavBackend, path: &str) -> Result<(), RegistryBackendError> {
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

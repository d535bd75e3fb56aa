//! The registry's storage backend over WebDAV. HTTP lacks some file system operations, which are emulated as follows.
//!
//! **Removing an empty directory.** DELETE is recursive. The directory is therefore listed, moved to a private name,
//! listed again, and only then deleted. If another client moved a lease there in the meantime, it is moved back. A
//! client's own lease is moved away with its owner file inside, so the lease never appears free in between.
//!
//! **Publishing.** A MOVE onto a file deletes that file first, so readers would briefly find none. The shared file is
//! written with PUT instead, which servers implement with a temporary file and a rename. The lease cannot fence a PUT.
//! `If-Match` is the second line of defence, but only a partial one, because servers check it first and write
//! afterwards. The last good copy, which is not read while the shared file is intact, is moved out of the lease directory
//! and is thus fenced as on a file system. That move is also the last check of the lease before the PUT.
//!
//! **Weak ETags.** A weak ETag, which Apache returns for a file changed within the last two seconds, never matches.
//! `If-Unmodified-Since` is used instead. Its one-second resolution is sufficient because a lease is not taken over
//! until it is a minute old. Apache ignores that header on a PUT, which leaves the lease as the only defence.
//!
//! **Directories.** Their URLs end in a slash, including in `Destination`. Without it lighttpd redirects and nginx
//! rejects the request.
//!
//! **Acquiring the lease.** The lease directory is listed regardless of the response to the MOVE. In a race, WsgiDAV
//! moves the second directory inside the first, and it is then moved out again. Whether MOVE provides mutual exclusion
//! at all is tested on two private directories (`conformance`), unless the caller has an earlier result.
//!
//! **Reading for an update.** After a node replaces a file, lighttpd serves the old contents for a second or two, and
//! rclone truncates the new contents to the old length. A server-side copy under a new name always has the current
//! contents (`findings/lighttpd-get-after-replace.sh`).
//!
//! **Concurrent requests.** Up to three independent requests are sent at once, each on its own connection. A server may
//! limit those, so the backend sends one at a time after the first sign of a refusal.
//!
//! Durability of an acknowledged write depends on the server, because WebDAV has no sync operation.

mod conformance;

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use forest_shared_file::{
    BackendResult, DirectoryStorage, FileReplacePrecondition, FileVersionTag, RegistryBackend,
    RegistryBackendError, RegistryBackendErrorKind, RegistryBackendOp, ReplaceFileRequest, concurrent,
};
use jiff::Timestamp;
use url::Url;

pub use self::conformance::ServerConformance;
use crate::etag::HttpCacheValidators;
use crate::http::{HttpRequest, HttpResponse, HttpTransport};
use crate::location::WebDavRegistryUrl;
use crate::propfind::{self, WebDavListingError};
use crate::status::{WebDavStatusError, error_kind, is_success};

/// Name prefix of WebDAV directories that were moved away for deletion. Later holders of the registry lease clean up
/// any leftovers.
const TRASH_PREFIX: &str = ".registry.gone.";
/// Name of the directory that acts as the registry's write lease. Its contents are deleted with it.
const LEASE_DIR: &str = ".registry.lease";
/// An ETag that matches no file.
const UNMATCHABLE_ETAG: &str = "\"no-such-etag\"";

type HttpHeader = (&'static str, String);

/// Registry backend for a directory on a WebDAV server.
pub struct WebDavBackend {
    location: WebDavRegistryUrl,
    http: Box<dyn HttpTransport>,
    /// The `Server` header of the first response, once there has been one.
    server_name: OnceLock<Option<String>>,
    /// Whether a request has failed in a way that a limit on connections could explain.
    may_limit_connections: AtomicBool,
    /// Whether the WebDAV server honours `If-Match`, once that has been tested.
    if_match_support: OnceLock<bool>,
    /// Whether the WebDAV server has passed the check that it can safely hold the registry.
    passed_conformance: AtomicBool,
    /// Whether MKCOL succeeds on an existing directory. This indicates rclone, which may serve stale listings for
    /// minutes.
    may_serve_stale_listings: AtomicBool,
    /// Number of consecutive conformance checks in which the WebDAV server rejected a test request.
    conformance_failures: AtomicU32,
}

impl WebDavBackend {
    /// Creates the WebDAV registry backend for the directory of `location`, without sending any request.
    pub fn new(location: WebDavRegistryUrl, http: Box<dyn HttpTransport>) -> Self {
        Self {
            location,
            http,
            server_name: OnceLock::new(),
            may_limit_connections: AtomicBool::new(false),
            if_match_support: OnceLock::new(),
            passed_conformance: AtomicBool::new(false),
            may_serve_stale_listings: AtomicBool::new(false),
            conformance_failures: AtomicU32::new(0),
        }
    }

    /// Returns the registry's WebDAV URL.
    pub fn location(&self) -> &WebDavRegistryUrl {
        &self.location
    }

    /// Creates a WebDAV directory at `url`.
    pub(crate) fn mkcol(&self, url: &Url) -> BackendResult<()> {
        self.send_checked(RegistryBackendOp::Mkdir, "MKCOL", url, &[], &[]).map(drop)
    }

    /// Sends one WebDAV request and returns the response, whatever its status.
    fn send(
        &self,
        op: RegistryBackendOp,
        method: &'static str,
        url: Url,
        headers: Vec<HttpHeader>,
        body: &[u8],
    ) -> BackendResult<HttpResponse> {
        let path = url.to_string();
        let request = HttpRequest { method, url, headers, body: body.to_vec() };
        let result = self.http.send(request);
        if !result.as_ref().is_ok_and(|response| !matches!(response.status, 403 | 429 | 503)) {
            self.may_limit_connections.store(true, Ordering::Relaxed);
        }

        let response = result.map_err(|err| {
            let kind = err.kind(self.server_name.get().is_some());
            RegistryBackendError { op, path, kind, source: err.into() }
        })?;
        self.server_name.get_or_init(|| response.server.clone());
        Ok(response)
    }

    /// Sends a WebDAV request and turns an unsuccessful status into an error.
    fn send_checked(
        &self,
        op: RegistryBackendOp,
        method: &'static str,
        url: &Url,
        headers: &[HttpHeader],
        body: &[u8],
    ) -> BackendResult<HttpResponse> {
        let path = url.to_string();
        let send_request = || self.send(op, method, url.clone(), headers.to_vec(), body);
        let mut response = send_request()?;
        if matches!(method, "GET" | "HEAD" | "MKCOL" | "DELETE" | "PROPFIND") {
            // Some servers check first and act afterwards, and respond with 403 if another client got in between:
            // Apache for a directory that was just created, and dufs for one that was just deleted. A retry returns
            // the real status.
            for _ in 0..3 {
                if response.status == 403 {
                    response = send_request()?;
                }
            }
        }

        let has_succeeded =
            if method == "PROPFIND" { response.status == 207 } else { is_success(response.status) };
        if has_succeeded {
            return Ok(response);
        }

        let source = WebDavStatusError::new(method, &response).into();
        Err(RegistryBackendError { op, path, kind: error_kind(op, response.status), source })
    }

    /// Returns the names in a directory, each with its size in bytes if the server reports one.
    ///
    /// # Errors
    /// Fails if the directory cannot be listed.
    pub fn list_sizes(&self, path: &str) -> BackendResult<Vec<(String, Option<u64>)>> {
        self.propfind(RegistryBackendOp::List, &self.location.dir_url(path), "1", propfind::parse_sizes)
    }

    /// Reads up to `length` bytes of a file from `offset`. The result is shorter only at the end of the file.
    ///
    /// # Errors
    /// Fails if the file cannot be read, or if the server ignores the range.
    pub fn read_range(&self, path: &str, offset: u64, length: u64) -> BackendResult<Vec<u8>> {
        let op = RegistryBackendOp::Read;
        let url = self.location.url(path);
        let range = ("Range", format!("bytes={offset}-{}", offset + length - 1));
        let response = self.send(op, "GET", url.clone(), vec![range], &[])?;
        let (kind, source) = match response.status {
            206 => return Ok(response.body),
            416 => return Ok(Vec::new()),
            200 if offset == 0 && response.body.len() as u64 <= length => return Ok(response.body),
            200 => (RegistryBackendErrorKind::Other, "the server does not support range requests".into()),
            status => (error_kind(op, status), WebDavStatusError::new("GET", &response).into()),
        };
        Err(RegistryBackendError { op, path: url.to_string(), kind, source })
    }

    fn put(
        &self,
        op: RegistryBackendOp,
        path: &str,
        condition: Option<HttpHeader>,
        bytes: &[u8],
    ) -> BackendResult<()> {
        let mut headers = vec![("Content-Type", "application/json".to_owned())];
        headers.extend(condition);
        self.send_checked(op, "PUT", &self.location.url(path), &headers, bytes).map(drop)
    }

    /// Moves a file on the WebDAV server. rclone responds with 403 if the source is missing, and lighttpd if it
    /// disappears during the request. Both are mapped to "not found".
    fn move_file(
        &self,
        op: RegistryBackendOp,
        from: &str,
        to: &str,
        overwrite: &'static str,
    ) -> BackendResult<()> {
        let move_result = self.send_move(op, &self.location.url(from), &self.location.url(to), overwrite);
        match move_result {
            Err(err) if err.kind == RegistryBackendErrorKind::Denied && self.is_missing(from) => {
                Err(RegistryBackendError { kind: RegistryBackendErrorKind::NotFound, ..err })
            }
            move_result => move_result,
        }
    }

    /// Moves a WebDAV directory to an unused name. If a server that passed the conformance check rejects the move, the
    /// outcome is ambiguous. It either raced with another client (nginx: 405) or has a stale directory cache (rclone:
    /// 403).
    fn rename_dir(&self, op: RegistryBackendOp, from: &str, to: &str) -> BackendResult<()> {
        let move_result = self.send_move(op, &self.location.dir_url(from), &self.location.dir_url(to), "F");
        move_result.map_err(|err| match err.kind {
            RegistryBackendErrorKind::Denied | RegistryBackendErrorKind::Other
                if self.passed_conformance.load(Ordering::Relaxed) =>
            {
                RegistryBackendError { kind: RegistryBackendErrorKind::Ambiguous, ..err }
            }
            _ => err,
        })
    }

    /// Confirms that a file reported as missing is really absent, on a WebDAV server with a stale cache. It briefly
    /// creates a directory at `path`, which fails if a file is there.
    fn confirm_absent(&self, path: &str) -> BackendResult<()> {
        if !self.may_serve_stale_listings.load(Ordering::Relaxed) {
            return Ok(());
        }
        match self.mkdir(path) {
            Ok(()) => {
                self.delete_private_dir(path);
                Ok(())
            }
            // The parent directory is missing too.
            Err(err) if err.kind == RegistryBackendErrorKind::NotFound => Ok(()),
            Err(err)
                if err.kind == RegistryBackendErrorKind::Ambiguous
                    && !err.source.is::<WebDavStatusError>() =>
            {
                Err(err)
            }
            Err(_) => Err(conformance::nonconformance_error(self, conformance::STALE_CACHE_MESSAGE)),
        }
    }

    fn send_move(
        &self,
        op: RegistryBackendOp,
        from: &Url,
        to: &Url,
        overwrite: &'static str,
    ) -> BackendResult<()> {
        let headers = vec![("Destination", to.to_string()), ("Overwrite", overwrite.to_owned())];
        self.send_checked(op, "MOVE", from, &headers, &[]).map(drop)
    }

    /// Asks with PROPFIND, because lighttpd 1.4.69 answers HEAD from a cache that can still hold a deleted file.
    fn is_missing(&self, path: &str) -> bool {
        self.modified(path).is_err_and(|err| err.kind == RegistryBackendErrorKind::NotFound)
    }

    fn propfind<T>(
        &self,
        op: RegistryBackendOp,
        url: &Url,
        depth: &str,
        parse: fn(&[u8], &Url) -> Result<T, WebDavListingError>,
    ) -> BackendResult<T> {
        let headers =
            vec![("Depth", depth.to_owned()), ("Content-Type", "application/xml; charset=utf-8".to_owned())];
        let response =
            self.send_checked(op, "PROPFIND", url, &headers, propfind::PROPFIND_BODY.as_bytes())?;
        parse(&response.body, url).map_err(|err| {
            let kind = match err {
                // The listing may be torn by a concurrent change.
                WebDavListingError::Xml(_) => RegistryBackendErrorKind::Ambiguous,
                _ => RegistryBackendErrorKind::Other,
            };
            RegistryBackendError { op, path: url.to_string(), kind, source: err.into() }
        })
    }

    /// Sends a GET or HEAD request that bypasses caches.
    fn fetch(&self, op: RegistryBackendOp, method: &'static str, path: &str) -> BackendResult<HttpResponse> {
        let headers = [("Cache-Control", "no-cache".to_owned())];
        self.send_checked(op, method, &self.location.url(path), &headers, &[])
    }

    /// Returns the error for a problem at `path` that no HTTP status describes.
    fn error(
        &self,
        op: RegistryBackendOp,
        path: &str,
        kind: RegistryBackendErrorKind,
        problem: &str,
    ) -> RegistryBackendError {
        RegistryBackendError { op, path: self.display_path(path), kind, source: problem.into() }
    }

    /// Returns whether the WebDAV server honours `If-Match`. The result is `false` until the first registry update has
    /// tested it.
    pub fn supports_if_match(&self) -> bool {
        self.if_match_support.get().copied().unwrap_or_default()
    }

    /// Returns whether the WebDAV server honours `If-Match`. The first call tests this on the file at `path`, which is
    /// overwritten with `bytes` if the server ignores the header.
    fn probe_if_match(&self, path: &str, bytes: &[u8]) -> BackendResult<bool> {
        if let Some(is_supported) = self.if_match_support.get() {
            return Ok(*is_supported);
        }
        let result = self.put(
            RegistryBackendOp::Publish,
            path,
            Some(("If-Match", UNMATCHABLE_ETAG.to_owned())),
            bytes,
        );
        let is_supported = match result {
            Ok(()) => {
                tracing::warn!(server = %self.location.dir(),
                    "WebDAV server ignores If-Match; only the lease prevents concurrent updates");
                false
            }
            Err(err) if err.kind == RegistryBackendErrorKind::Changed => true,
            Err(err) => return Err(RegistryBackendError { op: RegistryBackendOp::Stage, ..err }),
        };
        Ok(*self.if_match_support.get_or_init(|| is_supported))
    }

    /// Returns the HTTP precondition header under which `publish` may replace its target file on the WebDAV server.
    fn publish_precondition(&self, publish: &ReplaceFileRequest<'_>) -> BackendResult<Option<HttpHeader>> {
        let base = match publish.base {
            FileReplacePrecondition::Absent => return Ok(Some(("If-None-Match", "*".to_owned()))),
            FileReplacePrecondition::Any => return Ok(None),
            FileReplacePrecondition::Tag(tag) => HttpCacheValidators::from_tag(tag),
        };

        let condition = base.precondition();
        let may_check_conditions = self.if_match_support.get() != Some(&false);
        if base == HttpCacheValidators::default()
            || (may_check_conditions && matches!(condition, Some(("If-Match", _))))
        {
            return Ok(condition);
        }

        // The server may not check the condition itself, and some support only `If-Match` (Apache 2.4.72). The next
        // best option is to compare the state immediately before the write.
        let head = || self.fetch(RegistryBackendOp::Publish, "HEAD", publish.target);
        // HEAD has no side effects, so a transient failure can be retried.
        let current = HttpCacheValidators::from_response(&head().or_else(|_| head())?);
        if current.is_same_version(&base) {
            return Ok(if may_check_conditions { condition } else { None });
        }

        let problem = "the file has changed since it was read";
        Err(self.error(
            RegistryBackendOp::Publish,
            publish.target,
            RegistryBackendErrorKind::Changed,
            problem,
        ))
    }

    /// Removes a WebDAV directory recursively if `should_remove` accepts its listing. The listing is checked before the
    /// directory is moved to a private name, and again afterwards.
    fn remove_dir_if(&self, path: &str, should_remove: impl Fn(&Vec<String>) -> bool) -> BackendResult<()> {
        let list = |path: &str| {
            self.list(path).map_err(|err| RegistryBackendError { op: RegistryBackendOp::Rmdir, ..err })
        };
        let not_empty_error = || {
            let problem = "the directory contains another client's files";
            Err(self.error(RegistryBackendOp::Rmdir, path, RegistryBackendErrorKind::NotEmpty, problem))
        };

        if !should_remove(&list(path)?) {
            return not_empty_error();
        }

        let private_name = format!("{TRASH_PREFIX}{:032x}", rand::random::<u128>());
        let move_result = self.rename_dir(RegistryBackendOp::Rmdir, path, &private_name);
        // List the private name regardless of the response, because the move may have succeeded anyway.
        let names = match (list(&private_name).or_else(|_| list(&private_name)), move_result) {
            (Ok(names), _) => names,
            (Err(_), Err(err)) | (Err(err), Ok(())) => return Err(err),
        };

        if !should_remove(&names) {
            if let Err(err) = self.rename_dir(RegistryBackendOp::Rmdir, &private_name, path) {
                // A third client has taken the name. The displaced owner will find its directory gone and start over,
                // so it can be deleted.
                tracing::info!(%err, "failed to move back a WebDAV directory whose deletion was cancelled because another client \
                     had written to it");
                self.delete_private_dir(&private_name);
            }
            return not_empty_error();
        }

        self.delete_private_dir(&private_name);
        Ok(())
    }

    /// Deletes a WebDAV directory that was already moved to a name that only this client uses. A failure only leaves it
    /// for a later cleanup.
    fn delete_private_dir(&self, private_name: &str) {
        let url = self.location.dir_url(private_name);
        match self.send_checked(RegistryBackendOp::Rmdir, "DELETE", &url, &[], &[]) {
            Err(err) if err.kind != RegistryBackendErrorKind::NotFound => tracing::debug!(%err,
                "failed to delete a temporary directory; a later cleanup will remove it"),
            _ => {}
        }
    }
}

impl DirectoryStorage for WebDavBackend {
    fn display_path(&self, path: &str) -> String {
        self.location.url(path).to_string()
    }

    /// Reads a file over WebDAV. A truncated body is an error here, and a body cut to an older file's length fails to
    /// parse. The read is retried in both cases.
    fn read(&self, path: &str) -> BackendResult<(Vec<u8>, FileVersionTag)> {
        let response = self.fetch(RegistryBackendOp::Read, "GET", path)?;
        let tag = HttpCacheValidators::from_response(&response).to_tag();
        Ok((response.body, tag))
    }

    fn write_new(&self, path: &str, bytes: &[u8]) -> BackendResult<()> {
        self.put(RegistryBackendOp::WriteNew, path, Some(("If-None-Match", "*".to_owned())), bytes)
    }

    fn mkdir(&self, path: &str) -> BackendResult<()> {
        self.mkcol(&self.location.dir_url(path))
    }

    fn move_new(&self, from: &str, to: &str) -> BackendResult<()> {
        self.move_file(RegistryBackendOp::MoveNew, from, to, "F")
    }

    fn rmdir(&self, path: &str) -> BackendResult<()> {
        self.remove_dir_if(path, Vec::is_empty)
    }

    fn remove(&self, path: &str) -> BackendResult<()> {
        self.send_checked(RegistryBackendOp::Remove, "DELETE", &self.location.url(path), &[], &[]).map(drop)
    }

    fn list(&self, path: &str) -> BackendResult<Vec<String>> {
        self.propfind(RegistryBackendOp::List, &self.location.dir_url(path), "1", propfind::parse_names)
    }

    fn modified(&self, path: &str) -> BackendResult<Timestamp> {
        self.propfind(RegistryBackendOp::Modified, &self.location.url(path), "0", propfind::parse_modified)
    }
}

impl RegistryBackend for WebDavBackend {
    fn verify_exclusion(&self) -> BackendResult<()> {
        conformance::check_once(self)
    }

    fn allows_concurrent_calls(&self) -> bool {
        // The first request shows whether the server can be reached at all.
        self.server_name.get().is_some() && !self.may_limit_connections.load(Ordering::Relaxed)
    }

    fn read_latest(&self, path: &str) -> BackendResult<(Vec<u8>, FileVersionTag)> {
        let copy = format!("{LEASE_DIR}/{:016x}.copy", rand::random::<u64>());
        let headers = [("Destination", self.location.url(&copy).to_string()), ("Overwrite", "F".to_owned())];
        let send_copy =
            || self.send_checked(RegistryBackendOp::Read, "COPY", &self.location.url(path), &headers, &[]);
        let (first_read, copied) = concurrent::both(self, || self.read(path), send_copy);

        let (first_read, tag) = match first_read {
            Err(err) if err.kind == RegistryBackendErrorKind::NotFound => {
                return self.confirm_absent(path).and(Err(err));
            }
            read => read?,
        };

        if let Err(err) = copied {
            // Without COPY, read again. The second result is at least as recent as the first.
            tracing::debug!(%err, "WebDAV COPY failed; reading the file again instead");
            return self.read(path);
        }

        let (bytes, _) = self.read(&copy)?;
        // The tag describes the first response, so it is valid only if the contents are the same.
        let tag = if bytes == first_read { tag } else { FileVersionTag::default() };
        Ok((bytes, tag))
    }

    fn move_dir(&self, from: &str, to: &str, name: &str) -> BackendResult<()> {
        self.rename_dir(RegistryBackendOp::MoveNew, from, to)?;
        let entries = self.list(to)?;
        if entries.iter().any(|entry| entry == name) {
            return conformance::require_not_merged(self, to, name, &entries);
        }
        // The server may have moved the directory inside the existing one. If so, move it back.
        let nested_path = format!("{to}/{}", from.rsplit('/').next().unwrap_or(from));
        let _ = self.rename_dir(RegistryBackendOp::MoveNew, &nested_path, from);
        let problem = "the target directory belongs to another client, although the server reported success";
        Err(self.error(RegistryBackendOp::MoveNew, to, RegistryBackendErrorKind::Exists, problem))
    }

    fn remove_dir_atomically(&self, dir: &str, name: &str) -> Option<BackendResult<()>> {
        Some(match self.remove_dir_if(dir, |names| names.iter().any(|entry| entry == name)) {
            // The directory belongs to another client.
            Err(err) if err.kind == RegistryBackendErrorKind::NotEmpty => Ok(()),
            result => result,
        })
    }

    /// Writes a registry update to a staging file, which proves that the share has space. Publishing sends the bytes
    /// again with PUT.
    fn stage(&self, path: &str, bytes: &[u8]) -> BackendResult<()> {
        if self.probe_if_match(path, bytes)? {
            return self.put(RegistryBackendOp::Stage, path, Some(("If-Match", "*".to_owned())), bytes);
        }
        // A server that ignores `If-Match` would create a missing file. Check first to avoid a harmless but stray file
        // in another client's lease.
        self.read(path).map_err(|err| RegistryBackendError { op: RegistryBackendOp::Stage, ..err })?;
        self.put(RegistryBackendOp::Stage, path, None, bytes)
    }

    fn publish(&self, publish: &ReplaceFileRequest<'_>) -> BackendResult<()> {
        if *publish.base == FileReplacePrecondition::Any {
            return self.move_file(RegistryBackendOp::Publish, publish.staged, publish.target, "T");
        }
        let condition = match self.publish_precondition(publish) {
            // The target has been deleted since it was read.
            Err(err) if err.kind == RegistryBackendErrorKind::NotFound => {
                return Err(RegistryBackendError { kind: RegistryBackendErrorKind::Changed, ..err });
            }
            condition => condition?,
        };
        self.put(RegistryBackendOp::Publish, publish.target, condition, publish.bytes)
    }
}

//! The registry's storage backend over WebDAV. HTTP lacks some file system operations, which are emulated as follows.
//!
//! **Removing an empty directory.** DELETE is recursive. The directory is therefore listed, moved to a private name,
//! listed again, and only then deleted. If another client moved a lease there in the meantime, it is moved back. A
//! client's own lease is moved away with its owner file inside, so the lease never appears free in between.
//!
//! **Publishing.** A MOVE onto a file deletes that file first, so readers would briefly find none. The document is
//! written with PUT instead, which servers implement with a temporary file and a rename. The lease cannot fence a PUT.
//! `If-Match` is the second line of defence, but only a partial one, because servers check it first and write
//! afterwards. The last good copy, which is not read while the document is intact, is moved out of the lease directory
//! and is thus fenced as on a file system. That move is also the last check of the lease before the PUT.
//!
//! **Weak ETags.** A weak ETag, which Apache returns for a file changed within the last two seconds, never matches.
//! `If-Unmodified-Since` is used instead. Its one-second resolution is sufficient because a lease is not taken over
//! until it is a minute old.
//!
//! **Directories.** Their URLs end in a slash, including in `Destination`. Without it lighttpd redirects and nginx
//! rejects the request.
//!
//! **Acquiring the lease.** The lease directory is listed regardless of the response to the MOVE. In a race, WsgiDAV
//! moves the second directory inside the first, and it is then moved out again. Whether MOVE provides mutual exclusion
//! at all is tested once, on two private directories (`conformance`).
//!
//! **Reading for an update.** After a node replaces a file, lighttpd serves the old contents for a second or two, and
//! rclone truncates the new contents to the old length. A server-side copy under a new name always has the current
//! contents.
//!
//! Durability of an acknowledged write depends on the server, because WebDAV has no sync operation.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use forest_core::registry::{Base, Door, DoorError, Kind, Op, Publish, Tag};
use jiff::Timestamp;
use url::Url;

use super::answer::{Refused, is_done, kind};
use super::http::{Answer, Http, HttpError, Request};
use super::place::Place;
use super::proof;
use super::propfind::{self, ListingError};
use super::state::State;

/// Name prefix of directories that were moved away for deletion. Later lease holders clean up any leftovers.
pub(super) const GONE: &str = ".registry.gone.";
/// Name of the lease directory. Its contents are deleted with it.
const LEASE: &str = ".registry.lease";
/// An ETag that matches no file.
const NOBODYS: &str = "\"of-no-file\"";

type Header = (&'static str, String);

/// Registry backend for a directory on a WebDAV server.
pub struct WebDav {
    place: Place,
    http: Box<dyn Http>,
    /// Whether the server has ever responded.
    met: AtomicBool,
    /// Whether the server honours `If-Match`, once that has been tested.
    honours: OnceLock<bool>,
    /// Whether the server has passed the conformance check.
    pub(super) proven: AtomicBool,
    /// Whether MKCOL succeeds on an existing directory. This indicates rclone, which may serve stale listings for
    /// minutes.
    pub(super) lax: AtomicBool,
    /// Number of consecutive conformance checks in which the server rejected a step.
    pub(super) refusals: AtomicU32,
}

impl WebDav {
    /// Creates the backend for the directory of `location`, without sending any request.
    pub fn new(place: Place, http: Box<dyn Http>) -> Self {
        let [met, proven, lax] = [const { AtomicBool::new(false) }; 3];
        Self { place, http, met, honours: OnceLock::new(), proven, lax, refusals: AtomicU32::new(0) }
    }

    /// Returns the backend's location.
    pub fn place(&self) -> &Place {
        &self.place
    }

    /// Creates the directory at `url`.
    pub(super) fn mkcol(&self, url: &Url) -> Result<(), DoorError> {
        self.done(Op::Mkdir, "MKCOL", url, &[], &[]).map(drop)
    }

    /// Sends one request and returns the response, whatever its status.
    fn ask(
        &self,
        op: Op,
        method: &'static str,
        url: Url,
        headers: Vec<Header>,
        body: &[u8],
    ) -> Result<Answer, DoorError> {
        let path = url.to_string();
        let sent = self.http.send(Request { method, url, headers, body: body.to_vec() });
        match sent {
            Ok(answer) => {
                self.met.store(true, Ordering::Relaxed);
                Ok(answer)
            }
            Err(err) => {
                let kind = err.kind(self.met.load(Ordering::Relaxed));
                let source = match err {
                    // The size message is complete without further context.
                    HttpError::TooBig(..) => err.to_string().into(),
                    err => err.into(),
                };
                Err(DoorError { op, path, kind, source })
            }
        }
    }

    /// Retries a 403 up to three times. Some servers check first and act afterwards, and respond with 403 if another
    /// client got in between: Apache for a directory that was just created, and dufs for one that was just deleted. A
    /// retry returns the real status.
    fn insist(answer: &mut Answer, ask: impl Fn() -> Result<Answer, DoorError>) -> Result<(), DoorError> {
        for _ in 0..3 {
            if answer.status == 403 {
                *answer = ask()?;
            }
        }
        Ok(())
    }

    /// Sends a request and turns an unsuccessful status into an error.
    fn done(
        &self,
        op: Op,
        method: &'static str,
        url: &Url,
        headers: &[Header],
        body: &[u8],
    ) -> Result<Answer, DoorError> {
        let path = url.to_string();
        let ask = || self.ask(op, method, url.clone(), headers.to_vec(), body);
        let mut answer = ask()?;
        if matches!(method, "GET" | "HEAD" | "MKCOL" | "DELETE") {
            Self::insist(&mut answer, ask)?;
        }
        if is_done(answer.status) {
            return Ok(answer);
        }
        let source = Refused::new(method, &answer).into();
        Err(DoorError { op, path, kind: kind(op, answer.status), source })
    }

    pub(super) fn put(
        &self,
        op: Op,
        path: &str,
        condition: Option<Header>,
        bytes: &[u8],
    ) -> Result<(), DoorError> {
        let mut headers = vec![("Content-Type", "application/json".to_owned())];
        headers.extend(condition);
        self.done(op, "PUT", &self.place.url(path), &headers, bytes).map(drop)
    }

    /// Moves a file. rclone responds with 403 if the source is missing, which is mapped to "not found".
    fn shift(&self, op: Op, from: &str, to: &str, overwrite: &'static str) -> Result<(), DoorError> {
        let moved = self.relocate(op, &self.place.url(from), &self.place.url(to), overwrite);
        match moved {
            Err(err) if err.kind == Kind::Denied && self.is_gone(from) => {
                Err(DoorError { kind: Kind::NotFound, ..err })
            }
            moved => moved,
        }
    }

    /// Moves a directory to an unused name. If a server that passed the conformance check rejects the move, the outcome
    /// is ambiguous. It either raced with another client (nginx: 405) or has a stale directory cache (rclone: 403).
    pub(super) fn shift_dir(&self, op: Op, from: &str, to: &str) -> Result<(), DoorError> {
        let moved = self.relocate(op, &self.place.url_of_dir(from), &self.place.url_of_dir(to), "F");
        moved.map_err(|err| match err.kind {
            Kind::Denied | Kind::Other if self.proven.load(Ordering::Relaxed) => {
                DoorError { kind: Kind::Ambiguous, ..err }
            }
            _ => err,
        })
    }

    /// Confirms that a file reported as missing is really absent, on a server with a stale cache. It briefly creates a
    /// directory at `path`, which fails if a file is there.
    fn is_absent(&self, path: &str) -> Result<(), DoorError> {
        if !self.lax.load(Ordering::Relaxed) {
            return Ok(());
        }
        match self.mkdir(path) {
            Ok(()) => {
                self.clear(path);
                Ok(())
            }
            // The parent directory is missing too.
            Err(err) if err.kind == Kind::NotFound => Ok(()),
            Err(err) if err.kind == Kind::Ambiguous && !err.source.is::<Refused>() => Err(err),
            Err(_) => Err(proof::unfit(self, proof::LATE)),
        }
    }

    fn relocate(&self, op: Op, from: &Url, to: &Url, overwrite: &'static str) -> Result<(), DoorError> {
        let headers = vec![("Destination", to.to_string()), ("Overwrite", overwrite.to_owned())];
        self.done(op, "MOVE", from, &headers, &[]).map(drop)
    }

    fn is_gone(&self, path: &str) -> bool {
        let there = self.done(Op::Read, "HEAD", &self.place.url(path), &fresh(), &[]);
        there.is_err_and(|err| err.kind == Kind::NotFound)
    }

    fn propfind(&self, op: Op, url: &Url, depth: &str) -> Result<Vec<u8>, DoorError> {
        let headers =
            vec![("Depth", depth.to_owned()), ("Content-Type", "application/xml; charset=utf-8".to_owned())];
        let ask = || self.ask(op, "PROPFIND", url.clone(), headers.clone(), propfind::QUERY.as_bytes());
        let mut answer = ask()?;
        Self::insist(&mut answer, ask)?;
        if answer.status == 207 {
            return Ok(answer.body);
        }
        let source = Refused::new("PROPFIND", &answer).into();
        Err(DoorError { op, path: url.to_string(), kind: kind(op, answer.status), source })
    }

    fn garbled(&self, op: Op, url: &Url, err: ListingError) -> DoorError {
        let kind = match err {
            // The listing may be torn by a concurrent change.
            ListingError::Xml(_) => Kind::Ambiguous,
            _ => Kind::Other,
        };
        DoorError { op, path: url.to_string(), kind, source: err.into() }
    }

    /// Returns whether the server honours `If-Match`. The result is `false` until the first update has tested it.
    pub fn heeds_conditions(&self) -> bool {
        self.honours.get().copied().unwrap_or_default()
    }

    /// Returns whether the server honours `If-Match`. The first call tests this on the file at `path`, which is
    /// overwritten with `bytes` if the server ignores the header.
    pub(super) fn honours(&self, path: &str, bytes: &[u8]) -> Result<bool, DoorError> {
        if let Some(honours) = self.honours.get() {
            return Ok(*honours);
        }
        let tried = self.put(Op::Publish, path, Some(("If-Match", NOBODYS.to_owned())), bytes);
        let honours = match tried {
            Ok(()) => {
                tracing::warn!(server = %self.place.dir(),
                    "WebDAV server ignores If-Match; only the lease prevents concurrent updates");
                false
            }
            Err(err) if err.kind == Kind::Changed => true,
            Err(err) => return Err(DoorError { op: Op::Stage, ..err }),
        };
        Ok(*self.honours.get_or_init(|| honours))
    }

    /// Returns the precondition header under which `publish` may replace its target.
    fn condition(&self, publish: &Publish<'_>) -> Result<Option<Header>, DoorError> {
        let state = match publish.base {
            Base::Absent => return Ok(Some(("If-None-Match", "*".to_owned()))),
            Base::Any => return Ok(None),
            Base::Tag(tag) => State::of_tag(tag),
        };
        let (condition, looks) = (state.condition(), self.honours.get() != Some(&false));
        if state == State::default() || (looks && matches!(condition, Some(("If-Match", _)))) {
            return Ok(condition);
        }
        // The server may not check the condition itself, and some support only `If-Match` (Apache 2.4.72). The next
        // best option is to compare the state immediately before the write.
        let look = || self.done(Op::Publish, "HEAD", &self.place.url(publish.target), &fresh(), &[]);
        // HEAD has no side effects, so a transient failure can be retried.
        let now = State::of_answer(&look().or_else(|_| look())?);
        if now.is(&state) {
            return Ok(condition.filter(|_| looks));
        }
        let (path, source) = (self.shown(publish.target), "the file has changed since it was read".into());
        Err(DoorError { op: Op::Publish, path, kind: Kind::Changed, source })
    }

    /// Removes a directory recursively if `should_remove` accepts its listing. The listing is checked before the
    /// directory is moved to a private name, and again afterwards.
    fn remove_if(&self, path: &str, due: impl Fn(&Vec<String>) -> bool) -> Result<(), DoorError> {
        let look = |path: &str| self.list(path).map_err(|err| DoorError { op: Op::Rmdir, ..err });
        let other = || {
            let source = "the directory contains another client's files".into();
            Err(DoorError { op: Op::Rmdir, path: self.shown(path), kind: Kind::NotEmpty, source })
        };
        if !due(&look(path)?) {
            return other();
        }
        let away = format!("{GONE}{:032x}", rand::random::<u128>());
        let moved = self.shift_dir(Op::Rmdir, path, &away);
        // List the private name regardless of the response, because the move may have succeeded anyway.
        let names = match (look(&away).or_else(|_| look(&away)), moved) {
            (Ok(names), _) => names,
            (Err(_), Err(err)) | (Err(err), Ok(())) => return Err(err),
        };
        if !due(&names) {
            if let Err(err) = self.shift_dir(Op::Rmdir, &away, path) {
                // A third client has taken the name. The displaced owner will find its directory gone and start over,
                // so it can be deleted.
                tracing::info!(%err, "failed to restore a directory that another client had written to");
                self.clear(&away);
            }
            return other();
        }
        self.clear(&away);
        Ok(())
    }

    /// Deletes a directory that already has a private name. A failure only leaves it for a later cleanup.
    pub(super) fn clear(&self, away: &str) {
        let url = self.place.url_of_dir(away);
        match self.done(Op::Rmdir, "DELETE", &url, &[], &[]) {
            Err(err) if err.kind != Kind::NotFound => tracing::debug!(%err,
                "failed to delete a temporary directory; a later cleanup will remove it"),
            _ => {}
        }
    }
}

impl Door for WebDav {
    fn prove(&self) -> Result<(), DoorError> {
        proof::once(self)
    }

    fn shown(&self, path: &str) -> String {
        self.place.url(path).to_string()
    }

    /// Reads a file. A truncated body is an error here, and a body cut to an older file's length fails to parse. The
    /// read is retried in both cases.
    fn read(&self, path: &str) -> Result<(Vec<u8>, Tag), DoorError> {
        let answer = self.done(Op::Read, "GET", &self.place.url(path), &fresh(), &[])?;
        let tag = State::of_answer(&answer).tag();
        Ok((answer.body, tag))
    }

    fn read_anew(&self, path: &str) -> Result<(Vec<u8>, Tag), DoorError> {
        let (shown, tag) = match self.read(path) {
            Err(err) if err.kind == Kind::NotFound => return self.is_absent(path).and(Err(err)),
            read => read?,
        };
        let copy = format!("{LEASE}/{:016x}.seen", rand::random::<u64>());
        let headers = vec![("Destination", self.place.url(&copy).to_string()), ("Overwrite", "F".to_owned())];
        if let Err(err) = self.done(Op::Read, "COPY", &self.place.url(path), &headers, &[]) {
            // Without COPY, read again. The second result is at least as recent as the first.
            tracing::debug!(%err, "WebDAV COPY failed; reading the file again instead");
            return self.read(path);
        }
        let (bytes, _) = self.read(&copy)?;
        // The tag describes the first response, so it is valid only if the contents are the same.
        let tag = if bytes == shown { tag } else { Tag::default() };
        Ok((bytes, tag))
    }

    fn write_new(&self, path: &str, bytes: &[u8]) -> Result<(), DoorError> {
        self.put(Op::WriteNew, path, Some(("If-None-Match", "*".to_owned())), bytes)
    }

    fn mkdir(&self, path: &str) -> Result<(), DoorError> {
        self.mkcol(&self.place.url_of_dir(path))
    }

    fn move_new(&self, from: &str, to: &str) -> Result<(), DoorError> {
        self.shift(Op::MoveNew, from, to, "F")
    }

    fn move_dir(&self, from: &str, to: &str, name: &str) -> Result<(), DoorError> {
        self.shift_dir(Op::MoveNew, from, to)?;
        if self.list(to)?.iter().any(|found| found == name) {
            return Ok(());
        }
        // The server may have moved the directory inside the existing one. If so, move it back.
        let inside = format!("{to}/{}", from.rsplit('/').next().unwrap_or(from));
        let _ = self.shift_dir(Op::MoveNew, &inside, from);
        let (path, source) = (self.shown(to),
            "the target directory belongs to another client, although the server reported success".into());
        Err(DoorError { op: Op::MoveNew, path, kind: Kind::Exists, source })
    }

    fn rmdir(&self, path: &str) -> Result<(), DoorError> {
        self.remove_if(path, Vec::is_empty)
    }

    fn remove_whole(&self, dir: &str, name: &str) -> Option<Result<(), DoorError>> {
        Some(match self.remove_if(dir, |names| names.iter().any(|found| found == name)) {
            // The directory belongs to another client.
            Err(err) if err.kind == Kind::NotEmpty => Ok(()),
            removed => removed,
        })
    }

    fn remove(&self, path: &str) -> Result<(), DoorError> {
        self.done(Op::Remove, "DELETE", &self.place.url(path), &[], &[]).map(drop)
    }

    fn list(&self, path: &str) -> Result<Vec<String>, DoorError> {
        let url = self.place.url_of_dir(path);
        let xml = self.propfind(Op::List, &url, "1")?;
        propfind::names(&xml, &url).map_err(|err| self.garbled(Op::List, &url, err))
    }

    fn modified(&self, path: &str) -> Result<Timestamp, DoorError> {
        let url = self.place.url(path);
        let xml = self.propfind(Op::Modified, &url, "0")?;
        propfind::modified(&xml, &url).map_err(|err| self.garbled(Op::Modified, &url, err))
    }

    /// Writes the bytes to the staging file, which proves that there is space. Publishing sends them again with PUT.
    fn stage(&self, path: &str, bytes: &[u8]) -> Result<(), DoorError> {
        if self.honours(path, bytes)? {
            return self.put(Op::Stage, path, Some(("If-Match", "*".to_owned())), bytes);
        }
        // A server that ignores `If-Match` would create a missing file. Check first to avoid a harmless but stray file
        // in another client's lease.
        self.read(path).map_err(|err| DoorError { op: Op::Stage, ..err })?;
        self.put(Op::Stage, path, None, bytes)
    }

    fn publish(&self, publish: &Publish<'_>) -> Result<(), DoorError> {
        if *publish.base == Base::Any {
            return self.shift(Op::Publish, publish.staged, publish.target, "T");
        }
        let condition = match self.condition(publish) {
            // The target has been deleted since it was read.
            Err(err) if err.kind == Kind::NotFound => return Err(DoorError { kind: Kind::Changed, ..err }),
            condition => condition?,
        };
        self.put(Op::Publish, publish.target, condition, publish.bytes)
    }
}

/// Returns the headers that bypass caches.
fn fresh() -> Vec<Header> {
    vec![("Cache-Control", "no-cache".to_owned())]
}

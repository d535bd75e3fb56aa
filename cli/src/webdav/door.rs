//! The calls of the update algorithm, over WebDAV. Where HTTP has no such call:
//!
//! - **Removing an empty directory**: DELETE is recursive. The directory is looked into, moved to a name of our
//!   own, looked into again, and only then deleted; a lease that another moved in meanwhile is put back. A lease of
//!   our own is moved away with our file in it, so that nobody takes it for free between the two.
//! - **Publishing**: MOVE onto a file removes that file first, so readers would find none for a moment. The
//!   document is PUT, which servers do by temp file and rename, and which no lease fences: `If-Match` is its second
//!   line, as far as the server honours that, for servers check first and write then. The last good copy, which
//!   nobody reads while the document is well, is MOVEd out of the lease, and so fenced as on a file system; that
//!   move is also the last look at the lease before the PUT.
//! - **A weak ETag** (Apache's, of a file that changed within the last two seconds) never matches, and then
//!   `If-Unmodified-Since` stands in: by whole seconds, which is fine enough, since nobody takes a lease away
//!   before it has stood for a minute.
//!
//! - **Directories** have a slash at the end of their URLs, in a `Destination` too: without one lighttpd redirects and
//!   nginx refuses.
//! - **Taking the lease**: whatever a server answers to the MOVE, the lease is looked into. In a race WsgiDAV lets a
//!   second directory in, inside the first; that one is taken out again. Whether MOVE excludes at all is found out once,
//!   on two directories of our own (`proof`).
//!
//! - **Reading for an update**: lighttpd answers a GET for a second or two with the file as it was before a node replaced
//!   it, and rclone with as many bytes of the new one as the old one had. A copy that the server makes under a name
//!   that it never saw is of the file as it is.
//!
//! What the server's disk has when it says "done" is the server's business: WebDAV has no sync.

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

/// How the names of directories begin that were moved away to be removed; the next holders sweep what is left.
pub(super) const GONE: &str = ".registry.gone.";
/// The lease's directory. Whatever lies in it goes with it.
const LEASE: &str = ".registry.lease";
/// Matches no file's ETag.
const NOBODYS: &str = "\"of-no-file\"";

type Header = (&'static str, String);

/// A directory on a WebDAV server.
pub struct WebDav {
    place: Place,
    http: Box<dyn Http>,
    /// Has the server ever answered?
    met: AtomicBool,
    /// Does it honour If-Match?
    honours: OnceLock<bool>,
    /// Is it known to exclude?
    pub(super) proven: AtomicBool,
    /// Does it make a directory that is there already? rclone does, which may show for minutes what is no more.
    pub(super) lax: AtomicBool,
    /// How many proofs in a row it has refused a step of.
    pub(super) refusals: AtomicU32,
}

impl WebDav {
    /// The door of the directory of `place`. Asks the server nothing yet.
    pub fn new(place: Place, http: Box<dyn Http>) -> Self {
        let [met, proven, lax] = [const { AtomicBool::new(false) }; 3];
        Self { place, http, met, honours: OnceLock::new(), proven, lax, refusals: AtomicU32::new(0) }
    }

    /// Where it leads.
    pub fn place(&self) -> &Place {
        &self.place
    }

    /// Makes the directory at `url`.
    pub(super) fn mkcol(&self, url: &Url) -> Result<(), DoorError> {
        self.done(Op::Mkdir, "MKCOL", url, &[], &[]).map(drop)
    }

    /// One exchange, whatever comes of it.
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
                    // The words of a size are the whole story.
                    HttpError::TooBig(..) => err.to_string().into(),
                    err => err.into(),
                };
                Err(DoorError { op, path, kind, source })
            }
        }
    }

    /// Some servers look first and act then; where another was quicker in between they answer 403, as if nobody might:
    /// Apache of a directory that was just made, dufs of one that is just gone. Asked again they say what is there.
    fn insist(answer: &mut Answer, ask: impl Fn() -> Result<Answer, DoorError>) -> Result<(), DoorError> {
        for _ in 0..3 {
            if answer.status == 403 {
                *answer = ask()?;
            }
        }
        Ok(())
    }

    /// One exchange that has to be a success.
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

    /// Moves a file. Where there is none, rclone says that it is forbidden.
    fn shift(&self, op: Op, from: &str, to: &str, overwrite: &'static str) -> Result<(), DoorError> {
        let moved = self.relocate(op, &self.place.url(from), &self.place.url(to), overwrite);
        match moved {
            Err(err) if err.kind == Kind::Denied && self.is_gone(from) => {
                Err(DoorError { kind: Kind::NotFound, ..err })
            }
            moved => moved,
        }
    }

    /// Moves a directory to a name that is free. A server that is known to do so, and refuses, has met another's in a race
    /// (nginx: 405), or finds what it does not show yet, or shows what is gone (rclone: 403).
    pub(super) fn shift_dir(&self, op: Op, from: &str, to: &str) -> Result<(), DoorError> {
        let moved = self.relocate(op, &self.place.url_of_dir(from), &self.place.url_of_dir(to), "F");
        moved.map_err(|err| match err.kind {
            Kind::Denied | Kind::Other if self.proven.load(Ordering::Relaxed) => {
                DoorError { kind: Kind::Ambiguous, ..err }
            }
            _ => err,
        })
    }

    /// Is there really no file at `path`, where the server shows none? No directory can be made where one is. For a moment
    /// one stands there, on such a server alone.
    fn is_absent(&self, path: &str) -> Result<(), DoorError> {
        if !self.lax.load(Ordering::Relaxed) {
            return Ok(());
        }
        match self.mkdir(path) {
            Ok(()) => {
                self.clear(path);
                Ok(())
            }
            // Not even the directory above it.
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
            // Torn, perhaps: a listing may race with changes.
            ListingError::Xml(_) => Kind::Ambiguous,
            _ => Kind::Other,
        };
        DoorError { op, path: url.to_string(), kind, source: err.into() }
    }

    /// Does the server heed If-Match? Not known before the first update.
    pub fn heeds_conditions(&self) -> bool {
        self.honours.get().copied().unwrap_or_default()
    }

    /// Does the server honour If-Match? Found out once, on the file at `path`, which is filled if it does not.
    pub(super) fn honours(&self, path: &str, bytes: &[u8]) -> Result<bool, DoorError> {
        if let Some(honours) = self.honours.get() {
            return Ok(*honours);
        }
        let tried = self.put(Op::Publish, path, Some(("If-Match", NOBODYS.to_owned())), bytes);
        let honours = match tried {
            Ok(()) => {
                tracing::warn!(server = %self.place.dir(), "the server ignores If-Match: the lease alone excludes");
                false
            }
            Err(err) if err.kind == Kind::Changed => true,
            Err(err) => return Err(DoorError { op: Op::Stage, ..err }),
        };
        Ok(*self.honours.get_or_init(|| honours))
    }

    /// The condition under which `publish` may replace its target.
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
        // The server would not look itself, and some know If-Match alone (Apache 2.4.72): so this is the next best, a
        // look right before.
        let look = || self.done(Op::Publish, "HEAD", &self.place.url(publish.target), &fresh(), &[]);
        // Nothing is changed by it, so that a failure in passing is no matter.
        let now = State::of_answer(&look().or_else(|_| look())?);
        if now.is(&state) {
            return Ok(condition.filter(|_| looks));
        }
        let (path, source) = (self.shown(publish.target), "it has changed".into());
        Err(DoorError { op: Op::Publish, path, kind: Kind::Changed, source })
    }

    /// Removes a directory with all that is in it, if that is `due`: looked at before, and again once it is out of
    /// everybody's reach.
    fn remove_if(&self, path: &str, due: impl Fn(&Vec<String>) -> bool) -> Result<(), DoorError> {
        let look = |path: &str| self.list(path).map_err(|err| DoorError { op: Op::Rmdir, ..err });
        let other = || {
            let source = "it holds what another put there".into();
            Err(DoorError { op: Op::Rmdir, path: self.shown(path), kind: Kind::NotEmpty, source })
        };
        if !due(&look(path)?) {
            return other();
        }
        let away = format!("{GONE}{:032x}", rand::random::<u128>());
        let moved = self.shift_dir(Op::Rmdir, path, &away);
        // Whatever was answered: what lies there by now has no other name.
        let names = match (look(&away).or_else(|_| look(&away)), moved) {
            (Ok(names), _) => names,
            (Err(_), Err(err)) | (Err(err), Ok(())) => return Err(err),
        };
        if !due(&names) {
            if let Err(err) = self.shift_dir(Op::Rmdir, &away, path) {
                // A third one has taken its place. Its owner finds it gone and starts over; nobody looks for it here.
                tracing::info!(%err, "cannot put back a directory that another has filled");
                self.clear(&away);
            }
            return other();
        }
        self.clear(&away);
        Ok(())
    }

    /// Removes a directory that is out of the way already, which is all that was asked for.
    pub(super) fn clear(&self, away: &str) {
        let url = self.place.url_of_dir(away);
        match self.done(Op::Rmdir, "DELETE", &url, &[], &[]) {
            Err(err) if err.kind != Kind::NotFound => tracing::debug!(%err, "left to the sweep"),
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

    /// A body that is cut short is an error here, and one that was cut at the length of an older file is no
    /// document: both are read again.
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
            // What it shows the second time is newer, if anything.
            tracing::debug!(%err, "the server copies no file");
            return self.read(path);
        }
        let (bytes, _) = self.read(&copy)?;
        // The state that the server told is that of what it showed.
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
        // Inside the other, perhaps: then it is as it was before.
        let inside = format!("{to}/{}", from.rsplit('/').next().unwrap_or(from));
        let _ = self.shift_dir(Op::MoveNew, &inside, from);
        let (path, source) = (self.shown(to), "another's stands there, whatever the server answered".into());
        Err(DoorError { op: Op::MoveNew, path, kind: Kind::Exists, source })
    }

    fn rmdir(&self, path: &str) -> Result<(), DoorError> {
        self.remove_if(path, Vec::is_empty)
    }

    fn remove_whole(&self, dir: &str, name: &str) -> Option<Result<(), DoorError>> {
        Some(match self.remove_if(dir, |names| names.iter().any(|found| found == name)) {
            // It is another's.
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

    /// Shows that there is room for the bytes, which PUT sends again.
    fn stage(&self, path: &str, bytes: &[u8]) -> Result<(), DoorError> {
        if self.honours(path, bytes)? {
            return self.put(Op::Stage, path, Some(("If-Match", "*".to_owned())), bytes);
        }
        // Such a server would make the file; a stray one in another's lease does no harm, but need not be.
        self.read(path).map_err(|err| DoorError { op: Op::Stage, ..err })?;
        self.put(Op::Stage, path, None, bytes)
    }

    fn publish(&self, publish: &Publish<'_>) -> Result<(), DoorError> {
        if *publish.base == Base::Any {
            return self.shift(Op::Publish, publish.staged, publish.target, "T");
        }
        let condition = match self.condition(publish) {
            // There was a file, and it is gone.
            Err(err) if err.kind == Kind::NotFound => return Err(DoorError { kind: Kind::Changed, ..err }),
            condition => condition?,
        };
        self.put(Op::Publish, publish.target, condition, publish.bytes)
    }
}

/// Asks for the file as it is, past every cache.
fn fresh() -> Vec<Header> {
    vec![("Cache-Control", "no-cache".to_owned())]
}

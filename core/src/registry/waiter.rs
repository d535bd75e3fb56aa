//! Acquires the lease: prepares a lease directory, renames it into place when the lease is free, breaks stale leases
//! and enforces the timeout.

use std::time::Duration;

use super::document::join;
use super::door::{Door, DoorError, Kind, optional};
use super::lease::{
    Context, Holder, LEASE, Lease, PREPARED, Record, is_nonce, leave, new_nonce, release, take_away, was_left,
};
use crate::time::rfc3339;

/// Error returned when the lease cannot be acquired.
#[derive(Debug)]
pub(super) enum TakeError {
    Held(Option<Box<Holder>>),
    Door(DoorError),
}

impl From<DoorError> for TakeError {
    fn from(err: DoorError) -> Self {
        Self::Door(err)
    }
}

/// Waits for the lease and acquires it, breaking a stale one first. Calls `should_stop` on each poll that finds the lease
/// held, and returns `None` once that is true.
pub(super) fn take<'a>(
    cx: Context<'a>,
    settled: &mut dyn FnMut() -> bool,
) -> Result<Option<Lease<'a>>, TakeError> {
    let mut waiter = Waiter { cx, prepared: None, seen: None };
    let mut backoff = cx.backoff();
    let result = loop {
        match waiter.look() {
            Ok(Some(lease)) => return Ok(Some(lease)),
            Ok(None) if settled() => break Ok(None),
            Ok(None) if cx.late() => {
                break Err(TakeError::Held(waiter.seen.map(|seen| seen.holder().into())));
            }
            Err(err) if cx.late() || !err.passes() => break Err(err.into()),
            // After a transient error the state of the lease is unknown, so poll again.
            Ok(None) | Err(_) => backoff.wait(cx.clock),
        }
    };
    if let Some(prepared) = waiter.prepared {
        abandon(cx.door, prepared);
    }
    result
}

/// A lease that is ready to be moved into place.
struct Prepared {
    nonce: String,
    record: Vec<u8>,
    /// The time of preparation.
    at: Duration,
    /// The time of the last rename request.
    asked: Duration,
}

impl Prepared {
    fn dir(&self) -> String {
        format!("{PREPARED}{}", self.nonce)
    }

    fn into_lease(self, cx: Context<'_>) -> Lease<'_> {
        let Self { nonce, record, asked: taken, .. } = self;
        Lease::new(cx, nonce, record, taken)
    }
}

/// Removes a prepared lease that is no longer needed. It may have become the active lease if the response to a rename
/// was lost.
fn abandon(door: &dyn Door, prepared: Prepared) {
    discard(door, &prepared);
    let _ = release(door, &prepared.nonce);
    leave(prepared.nonce);
}

/// Removes a prepared lease directory under its temporary name.
fn discard(door: &dyn Door, prepared: &Prepared) {
    let dir = prepared.dir();
    for suffix in ["", ".json", ".good"] {
        let _ = door.remove(&format!("{dir}/{}{suffix}", prepared.nonce));
    }
    let _ = door.rmdir(&dir);
}

/// Another updater's lease, and the time at which this waiter first saw it.
struct Seen {
    nonce: String,
    since: Duration,
    /// `None` until the nonce file has been read.
    holder: Option<Holder>,
}

impl Seen {
    fn holder(self) -> Holder {
        self.holder.unwrap_or_default()
    }
}

/// The state of one waiter. It keeps its prepared lease between polls, so that it recognizes a rename whose response
/// was lost, whenever that rename takes effect.
struct Waiter<'a> {
    cx: Context<'a>,
    prepared: Option<Prepared>,
    seen: Option<Seen>,
}

impl<'a> Waiter<'a> {
    /// Polls the lease once, and tries to acquire it if it is free or stale.
    fn look(&mut self) -> Result<Option<Lease<'a>>, DoorError> {
        let Some(files) = optional(self.cx.read(|| self.cx.door.list(LEASE)))? else {
            return self.try_move();
        };
        if let Some(nonce) = files.iter().find(|name| is_nonce(name)) {
            if let Some(prepared) = self.prepared.take_if(|prepared| prepared.nonce == *nonce) {
                return Ok(Some(prepared.into_lease(self.cx)));
            }
            if !self.stale(nonce) {
                return Ok(None);
            }
            let holder = self.seen.as_ref().and_then(|seen| seen.holder.as_ref()).map(Holder::to_string);
            tracing::warn!(holder, "breaking a stale registry lease");
        }
        // Break the lease. One without a nonce file has no holder, whatever else it contains.
        take_away(self.cx.door, &files)?;
        self.try_move()
    }

    /// Returns whether the lease `nonce` is stale: this process abandoned it, its holder has exited, or it has been
    /// unchanged for the stale timeout.
    ///
    /// The timeout uses this waiter's own clock, because other machines' clocks and file times are unreliable. It also
    /// applies if the nonce file is unreadable.
    fn stale(&mut self, nonce: &str) -> bool {
        if was_left(nonce) {
            return true;
        }
        let cx = self.cx;
        let now = cx.clock.boottime();
        let known = self.seen.take().filter(|seen| seen.nonce == nonce);
        let seen = self.seen.insert(known.unwrap_or_else(|| Seen {
            nonce: nonce.to_owned(),
            since: now,
            holder: None,
        }));
        if seen.holder.is_none() {
            match optional(cx.read(|| cx.door.read(&join(LEASE, nonce)))) {
                Ok(None) => return false,
                Ok(Some((bytes, _))) => {
                    seen.holder = Some(Holder::read(&bytes));
                }
                Err(err) => tracing::debug!(%err, "failed to read the holder of the registry lease"),
            }
        }
        let owner = seen.holder.as_ref().and_then(|holder| holder.owner.as_ref());
        let gone = owner.is_some_and(|owner| owner.is_gone(cx.owner));
        gone || cx.clock.boottime().saturating_sub(seen.since) >= cx.limits.stale
    }

    fn try_move(&mut self) -> Result<Option<Lease<'a>>, DoorError> {
        let cx = self.cx;
        // Replace an old prepared lease, so that its `since` is close to the time of acquisition.
        if let Some(old) =
            self.prepared.take_if(|prepared| cx.clock.boottime() >= prepared.at + cx.limits.hold)
        {
            abandon(cx.door, old);
        }
        let mut prepared = match self.prepared.take() {
            Some(prepared) => prepared,
            None => self.prepare()?,
        };
        prepared.asked = cx.clock.boottime();
        let moved = cx.door.move_dir(&prepared.dir(), LEASE, &prepared.nonce);
        let Err(err) = moved else {
            return Ok(Some(prepared.into_lease(cx)));
        };
        // The rename may have succeeded despite the error, which only a listing can show.
        let kind = err.kind;
        let mine = cx.door.list(LEASE).is_ok_and(|files| files.contains(&prepared.nonce));
        if mine {
            return Ok(Some(prepared.into_lease(cx)));
        }
        // The directory was writable a moment ago, so a denial is probably transient: on an SMB server, a reader in
        // either directory blocks the rename.
        let is_held_up = kind == Kind::Denied && cx.clock.boottime() < prepared.at + cx.limits.hold / 2;
        match kind {
            // The prepared lease was cleaned up, or was acquired and broken unnoticed. The next attempt prepares a new
            // one.
            Kind::NotFound => abandon(cx.door, prepared),
            _ => self.prepared = Some(prepared),
        }
        match kind {
            Kind::Exists | Kind::NotEmpty | Kind::NotFound | Kind::Ambiguous => Ok(None),
            _ if is_held_up => Ok(None),
            _ => Err(err),
        }
    }

    fn prepare(&self) -> Result<Prepared, DoorError> {
        let cx = self.cx;
        let record = Record { owner: cx.owner.clone(), since: rfc3339(cx.clock.now()) };
        let now = cx.clock.boottime();
        let prepared = Prepared {
            nonce: new_nonce(),
            record: serde_json::to_vec(&record).unwrap_or_default(),
            at: now,
            asked: now,
        };
        let fill = || {
            let dir = prepared.dir();
            cx.door.mkdir(&dir)?;
            for suffix in [".json", ".good"] {
                cx.door.write_new(&format!("{dir}/{}{suffix}", prepared.nonce), b"")?;
            }
            cx.door.write_new(&join(&dir, &prepared.nonce), &prepared.record)
        };
        if let Err(mut err) = fill() {
            discard(cx.door, &prepared);
            // The nonce is unique, so an existing file means that a request was sent twice.
            if err.kind == Kind::Exists {
                err.kind = Kind::Ambiguous;
            }
            return Err(err);
        }
        Ok(prepared)
    }
}

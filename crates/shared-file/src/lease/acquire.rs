//! Acquires the lease: prepares a lease directory, renames it into place when the lease is free, breaks stale leases
//! and enforces the timeout.

use std::time::Duration;

use forest_basics::time::rfc3339;

use crate::backend::{
    BackendResult, RegistryBackend, RegistryBackendError, RegistryBackendErrorKind, ignore_not_found,
};
use crate::concurrent;
use crate::content::join;
use crate::lease::{
    HeldRegistryWriteLease, LEASE_DIR, PREPARED_PREFIX, RegistryLeaseFile, RegistryLeaseHolder,
    RegistryUpdateContext, break_lease, is_abandoned, is_nonce, mark_abandoned, new_nonce, release,
};

/// Error returned when the registry lease cannot be acquired.
#[derive(Debug)]
pub(crate) enum RegistryLeaseAcquireError {
    Held(Option<Box<RegistryLeaseHolder>>),
    Backend(RegistryBackendError),
}

/// Waits for the registry lease and acquires it, breaking a stale one first. Calls `should_stop` on each poll that
/// finds the lease held, and returns `None` once that is true.
pub(crate) fn acquire<'a>(
    cx: RegistryUpdateContext<'a>,
    should_stop: &mut dyn FnMut() -> bool,
) -> Result<Option<HeldRegistryWriteLease<'a>>, RegistryLeaseAcquireError> {
    let mut waiter = RegistryLeaseWaiter { cx, prepared: None, observed: None, denied_since: None };
    let mut backoff = cx.backoff();
    let result = loop {
        match waiter.poll() {
            Ok(Some(lease)) => return Ok(Some(lease)),
            Ok(None) if should_stop() => break Ok(None),
            Ok(None) if cx.is_past_deadline() => {
                let holder = waiter.observed.map(|observed| observed.holder.unwrap_or_default());
                break Err(RegistryLeaseAcquireError::Held(holder.map(Box::new)));
            }
            Err(err) if cx.is_past_deadline() || !err.is_retryable() => {
                break Err(RegistryLeaseAcquireError::Backend(err));
            }
            // After a transient error the state of the lease is unknown, so poll again.
            Ok(None) | Err(_) => backoff.wait(cx.clock),
        }
    };

    if let Some(prepared) = waiter.prepared {
        abandon(cx.backend, prepared);
    }
    result
}

/// A registry lease's directory, ready to be renamed into place to acquire the lease.
struct StagedLeaseLockDirectory {
    nonce: String,
    record: Vec<u8>,
    /// The time at which the lease directory was prepared.
    prepared_at: Duration,
    /// The time of the last request to rename the prepared lease directory into place.
    requested_at: Duration,
}

impl StagedLeaseLockDirectory {
    fn dir(&self) -> String {
        format!("{PREPARED_PREFIX}{}", self.nonce)
    }

    fn into_lease(self, cx: RegistryUpdateContext<'_>) -> HeldRegistryWriteLease<'_> {
        let Self { nonce, record, requested_at, .. } = self;
        HeldRegistryWriteLease { cx, nonce, record, acquired_at: requested_at }
    }
}

/// Removes a prepared registry lease directory that is no longer needed. It may have become the active lease if the
/// response to a rename was lost.
fn abandon(backend: &dyn RegistryBackend, prepared: StagedLeaseLockDirectory) {
    discard(backend, &prepared);
    let _ = release(backend, &prepared.nonce);
    mark_abandoned(prepared.nonce);
}

/// Removes a prepared lease directory under its temporary name.
fn discard(backend: &dyn RegistryBackend, prepared: &StagedLeaseLockDirectory) {
    let dir = prepared.dir();
    for suffix in ["", ".json", ".good"] {
        let _ = backend.remove(&format!("{dir}/{}{suffix}", prepared.nonce));
    }
    let _ = backend.rmdir(&dir);
}

/// Another updater's registry lease, and the time at which this waiter first saw it.
struct ObservedForeignRegistryLease {
    nonce: String,
    since: Duration,
    /// The holder of the observed lease, or `None` until the lease's file has been read.
    holder: Option<RegistryLeaseHolder>,
}

/// The state of one process that waits for the registry lease. It keeps its prepared lease between polls, so that it
/// recognizes a rename whose response was lost, whenever that rename takes effect.
struct RegistryLeaseWaiter<'a> {
    cx: RegistryUpdateContext<'a>,
    prepared: Option<StagedLeaseLockDirectory>,
    observed: Option<ObservedForeignRegistryLease>,
    /// The time since which every rename has been denied, although the lease was free.
    denied_since: Option<Duration>,
}

impl<'a> RegistryLeaseWaiter<'a> {
    /// Polls the registry lease once, and tries to acquire it if it is free or stale.
    fn poll(&mut self) -> BackendResult<Option<HeldRegistryWriteLease<'a>>> {
        let Some(files) = ignore_not_found(self.list_lease())? else {
            return self.try_acquire();
        };
        if let Some(nonce) = files.iter().find(|name| is_nonce(name)) {
            if let Some(prepared) = self.prepared.take_if(|prepared| prepared.nonce == *nonce) {
                return Ok(Some(prepared.into_lease(self.cx)));
            }
            self.denied_since = None;
            if !self.poll_staleness(nonce) {
                return Ok(None);
            }
            let holder = self
                .observed
                .as_ref()
                .and_then(|observed| observed.holder.as_ref())
                .map(RegistryLeaseHolder::to_string);
            tracing::warn!(holder, "breaking a stale registry lease");
        }
        // Break the lease. One without a nonce file has no holder, whatever else it contains.
        break_lease(self.cx.backend, &files)?;
        self.try_acquire()
    }

    /// Lists the lease. It is usually free, so a waiter that has seen no holder prepares its own meanwhile, if it can.
    fn list_lease(&mut self) -> BackendResult<Vec<String>> {
        let cx = self.cx;
        let list = || cx.retry_read(|| cx.backend.list(LEASE_DIR));
        if !cx.backend.allows_concurrent_calls() || self.prepared.is_some() || self.observed.is_some() {
            return list();
        }

        let (prepared, files) = concurrent::both(cx.backend, || self.prepare(), list);
        // A failed preparation is repeated, and then reported, once the lease is free.
        self.prepared = prepared.ok();
        files
    }

    /// Returns whether the registry lease `nonce` is stale: this process abandoned it, its holder has exited, or it has
    /// been unchanged for the stale timeout.
    ///
    /// The timeout uses this waiter's own clock, because other machines' clocks and file times are unreliable. It also
    /// applies if the nonce file is unreadable.
    fn poll_staleness(&mut self, nonce: &str) -> bool {
        if is_abandoned(nonce) {
            return true;
        }

        let cx = self.cx;
        let now = cx.clock.boottime();
        let previous = self.observed.take().filter(|observed| observed.nonce == nonce);
        let observed = self.observed.insert(previous.unwrap_or_else(|| ObservedForeignRegistryLease {
            nonce: nonce.to_owned(),
            since: now,
            holder: None,
        }));

        if observed.holder.is_none() {
            match ignore_not_found(cx.retry_read(|| cx.backend.read(&join(LEASE_DIR, nonce)))) {
                Ok(None) => return false,
                Ok(Some((bytes, _))) => {
                    observed.holder = Some(RegistryLeaseHolder::parse(&bytes));
                }
                Err(err) => tracing::debug!(%err, "failed to read the holder of the registry lease"),
            }
        }

        let owner = observed.holder.as_ref().and_then(|holder| holder.owner.as_ref());
        let has_exited = owner.is_some_and(|owner| owner.has_exited(cx.owner));
        has_exited || cx.clock.boottime().saturating_sub(observed.since) >= cx.timeouts.stale_after
    }

    fn try_acquire(&mut self) -> BackendResult<Option<HeldRegistryWriteLease<'a>>> {
        let cx = self.cx;
        // Replace an old prepared lease, so that its `since` is close to the time of acquisition.
        if let Some(expired) = self
            .prepared
            .take_if(|prepared| cx.clock.boottime() >= prepared.prepared_at + cx.timeouts.lease_hold)
        {
            abandon(cx.backend, expired);
        }
        let mut prepared = match self.prepared.take() {
            Some(prepared) => prepared,
            None => self.prepare()?,
        };

        prepared.requested_at = cx.clock.boottime();
        let result = cx.backend.move_dir(&prepared.dir(), LEASE_DIR, &prepared.nonce);
        let Err(err) = result else {
            return Ok(Some(prepared.into_lease(cx)));
        };

        // The rename may have succeeded despite the error, which only a listing can show.
        let kind = err.kind;
        let is_acquired = kind != RegistryBackendErrorKind::UnsupportedStorage
            && cx.backend.list(LEASE_DIR).is_ok_and(|files| files.contains(&prepared.nonce));
        if is_acquired {
            return Ok(Some(prepared.into_lease(cx)));
        }

        // The directory was writable a moment ago, so a denial is probably transient: on an SMB server, a reader in
        // either directory blocks the rename.
        let now = cx.clock.boottime();
        if kind == RegistryBackendErrorKind::Denied {
            self.denied_since.get_or_insert(now);
        } else {
            self.denied_since = None;
        }
        let is_transient_denial =
            self.denied_since.is_some_and(|since| now < since + cx.timeouts.lease_hold / 2);

        match kind {
            // The prepared lease was cleaned up, or was acquired and broken unnoticed. The next attempt prepares a new
            // one.
            RegistryBackendErrorKind::NotFound => abandon(cx.backend, prepared),
            _ => self.prepared = Some(prepared),
        }
        match kind {
            RegistryBackendErrorKind::Exists
            | RegistryBackendErrorKind::NotEmpty
            | RegistryBackendErrorKind::NotFound
            | RegistryBackendErrorKind::Ambiguous => Ok(None),
            _ if is_transient_denial => Ok(None),
            _ => Err(err),
        }
    }

    fn prepare(&self) -> BackendResult<StagedLeaseLockDirectory> {
        let cx = self.cx;
        let record = RegistryLeaseFile { owner: cx.owner.clone(), since: rfc3339(cx.clock.now()) };
        let now = cx.clock.boottime();
        let prepared = StagedLeaseLockDirectory {
            nonce: new_nonce(),
            record: serde_json::to_vec(&record).unwrap_or_default(),
            prepared_at: now,
            requested_at: now,
        };

        let create_files = || {
            let dir = prepared.dir();
            cx.backend.mkdir(&dir)?;
            let create = |suffix: &str, content: &[u8]| {
                cx.backend.write_new(&format!("{dir}/{}{suffix}", prepared.nonce), content)
            };
            concurrent::all(
                cx.backend,
                &[&|| create(".json", b""), &|| create(".good", b""), &|| create("", &prepared.record)],
            )
        };
        if let Err(mut err) = create_files() {
            discard(cx.backend, &prepared);
            // The nonce is unique, so an existing file means that a request was sent twice.
            if err.kind == RegistryBackendErrorKind::Exists {
                err.kind = RegistryBackendErrorKind::Ambiguous;
            }
            return Err(err);
        }
        Ok(prepared)
    }
}

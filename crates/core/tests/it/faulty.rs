//! A backend wrapper that injects a fault, either once at a chosen call or repeatedly.

use std::io;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use forest_shared_file::{
    DirectoryStorage, FileVersionTag, FsRegistryBackend, RegistryBackend, RegistryBackendError,
    RegistryBackendErrorKind, RegistryBackendOp, ReplaceFileRequest,
};
use jiff::Timestamp;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TestInjectedFault {
    /// The storage call fails and has no effect.
    Refused,
    /// The storage request is lost, so the call has no effect.
    RequestLost,
    /// The response is lost after the storage call has taken effect.
    ResponseLost,
    /// The process dies before the storage call takes effect. This call and all later ones fail.
    CrashBefore,
    /// The process dies after the storage call takes effect.
    CrashAfter,
    /// The process dies between the two renames that replace a file on CIFS. Only publish calls are affected.
    CrashBetweenRenames,
    /// A read returns half of the content. Other calls are not affected.
    TornRead,
    /// This many consecutive storage calls are lost without effect, starting at the chosen one. Publish and sync calls
    /// are not affected.
    Outage(usize),
    /// This many consecutive calls to replace a file are refused, and their target is deleted. A CIFS client does this
    /// if a process on the same machine has the target open.
    TargetOpen(usize),
    /// Other writers win the first races for the lease. Then its renames are denied, as Samba does while it has a reader.
    LeaseContested { lost_races: usize, denials: usize },
    /// Runs of lost storage calls alternate with equally long runs of successful calls. Publish and sync calls are not
    /// affected.
    IntermittentOutage,
}

impl TestInjectedFault {
    pub(crate) const ALL: [TestInjectedFault; 7] = [
        TestInjectedFault::Refused,
        TestInjectedFault::RequestLost,
        TestInjectedFault::ResponseLost,
        TestInjectedFault::CrashBefore,
        TestInjectedFault::CrashAfter,
        TestInjectedFault::CrashBetweenRenames,
        TestInjectedFault::TornRead,
    ];
}

/// A registry backend with an injected fault.
pub(crate) trait FaultInjector {
    fn backend(&self) -> &dyn RegistryBackend;
    /// Returns the operation at which the fault was first injected.
    fn faulted_op(&self) -> Option<RegistryBackendOp>;
    /// Returns whether the storage call chosen for the injected fault was reached.
    fn was_triggered(&self) -> bool;
}

pub(crate) struct FaultyBackend<'a> {
    inner: Box<dyn RegistryBackend + 'a>,
    fault_at: usize,
    fault: TestInjectedFault,
    calls: AtomicUsize,
    refusals: AtomicUsize,
    dead: AtomicBool,
    faulted_op: OnceLock<RegistryBackendOp>,
    /// Called after each backend call, whatever its result.
    after_call: &'a (dyn Fn() + Sync),
}

impl<'a> FaultyBackend<'a> {
    pub(crate) fn new(
        inner: Box<dyn RegistryBackend + 'a>,
        fault_at: usize,
        fault: TestInjectedFault,
        after_call: &'a (dyn Fn() + Sync),
    ) -> Self {
        let calls = AtomicUsize::new(0);
        let dead = AtomicBool::new(false);
        let faulted_op = OnceLock::new();
        Self { inner, fault_at, fault, calls, refusals: AtomicUsize::new(0), dead, faulted_op, after_call }
    }

    fn call<T>(
        &self,
        op: RegistryBackendOp,
        path: &str,
        run: impl FnOnce() -> Result<T, RegistryBackendError>,
    ) -> Result<T, RegistryBackendError> {
        let err = |kind| {
            let source = io::Error::other("injected").into();
            Err(RegistryBackendError { op, path: path.to_owned(), kind, source })
        };
        if self.dead.load(Ordering::SeqCst) {
            return err(RegistryBackendErrorKind::Other);
        }
        let call = self.calls.fetch_add(1, Ordering::SeqCst);
        let is_triggered = match self.fault {
            TestInjectedFault::IntermittentOutage => {
                (call / self.fault_at).is_multiple_of(2) && !is_publish_op(op)
            }
            TestInjectedFault::Outage(calls) => {
                (self.fault_at..self.fault_at + calls).contains(&call) && !is_publish_op(op)
            }
            _ => call == self.fault_at,
        };
        if is_triggered {
            let _ = self.faulted_op.set(op);
        }
        let crashes = match self.fault {
            TestInjectedFault::CrashBefore | TestInjectedFault::CrashAfter => is_triggered,
            TestInjectedFault::CrashBetweenRenames => is_triggered && op == RegistryBackendOp::Publish,
            _ => false,
        };
        self.dead.store(crashes, Ordering::SeqCst);
        let result = match self.fault {
            TestInjectedFault::Refused | TestInjectedFault::CrashBefore if is_triggered => {
                err(RegistryBackendErrorKind::Other)
            }
            TestInjectedFault::RequestLost
            | TestInjectedFault::Outage(_)
            | TestInjectedFault::IntermittentOutage
                if is_triggered =>
            {
                err(RegistryBackendErrorKind::Ambiguous)
            }
            TestInjectedFault::ResponseLost if is_triggered => {
                run().and_then(|_| err(RegistryBackendErrorKind::Ambiguous))
            }
            TestInjectedFault::CrashAfter | TestInjectedFault::CrashBetweenRenames if crashes => {
                run().and_then(|_| err(RegistryBackendErrorKind::Other))
            }
            _ => run(),
        };
        (self.after_call)();
        result
    }
}

impl FaultyBackend<'_> {
    fn read_with(
        &self,
        path: &str,
        read: impl FnOnce() -> Result<(Vec<u8>, FileVersionTag), RegistryBackendError>,
    ) -> Result<(Vec<u8>, FileVersionTag), RegistryBackendError> {
        let torn =
            self.fault == TestInjectedFault::TornRead && self.calls.load(Ordering::SeqCst) == self.fault_at;
        let (mut bytes, tag) = self.call(RegistryBackendOp::Read, path, read)?;
        if torn {
            bytes.truncate(bytes.len() / 2);
        }
        Ok((bytes, tag))
    }
}

impl FaultInjector for FaultyBackend<'_> {
    fn backend(&self) -> &dyn RegistryBackend {
        self
    }

    fn faulted_op(&self) -> Option<RegistryBackendOp> {
        self.faulted_op.get().copied()
    }

    fn was_triggered(&self) -> bool {
        self.calls.load(Ordering::SeqCst) > self.fault_at
    }
}

pub(crate) fn is_publish_op(op: RegistryBackendOp) -> bool {
    matches!(op, RegistryBackendOp::Publish | RegistryBackendOp::Sync)
}

impl DirectoryStorage for FaultyBackend<'_> {
    fn display_path(&self, path: &str) -> String {
        self.inner.display_path(path)
    }

    fn read(&self, path: &str) -> Result<(Vec<u8>, FileVersionTag), RegistryBackendError> {
        self.read_with(path, || self.inner.read(path))
    }

    fn write_new(&self, path: &str, bytes: &[u8]) -> Result<(), RegistryBackendError> {
        self.call(RegistryBackendOp::WriteNew, path, || self.inner.write_new(path, bytes))
    }

    fn mkdir(&self, path: &str) -> Result<(), RegistryBackendError> {
        self.call(RegistryBackendOp::Mkdir, path, || self.inner.mkdir(path))
    }

    fn move_new(&self, from: &str, to: &str) -> Result<(), RegistryBackendError> {
        self.call(RegistryBackendOp::MoveNew, from, || self.inner.move_new(from, to))
    }

    fn rmdir(&self, path: &str) -> Result<(), RegistryBackendError> {
        self.call(RegistryBackendOp::Rmdir, path, || self.inner.rmdir(path))
    }

    fn remove(&self, path: &str) -> Result<(), RegistryBackendError> {
        self.call(RegistryBackendOp::Remove, path, || self.inner.remove(path))
    }

    fn list(&self, path: &str) -> Result<Vec<String>, RegistryBackendError> {
        self.call(RegistryBackendOp::List, path, || self.inner.list(path))
    }

    fn modified(&self, path: &str) -> Result<Timestamp, RegistryBackendError> {
        self.call(RegistryBackendOp::Modified, path, || self.inner.modified(path))
    }
}

impl RegistryBackend for FaultyBackend<'_> {
    fn verify_exclusion(&self) -> Result<(), RegistryBackendError> {
        // This does not count as a call, like `remove_dir_atomically` below.
        self.inner.verify_exclusion()
    }

    fn allows_concurrent_calls(&self) -> bool {
        self.inner.allows_concurrent_calls()
    }

    fn read_latest(&self, path: &str) -> Result<(Vec<u8>, FileVersionTag), RegistryBackendError> {
        self.read_with(path, || self.inner.read_latest(path))
    }

    fn move_dir(&self, from: &str, to: &str, name: &str) -> Result<(), RegistryBackendError> {
        if let TestInjectedFault::LeaseContested { lost_races, denials } = self.fault
            && let attempt = self.refusals.fetch_add(1, Ordering::SeqCst)
            && attempt < lost_races + denials
        {
            return Err(RegistryBackendError {
                op: RegistryBackendOp::MoveNew,
                path: from.to_owned(),
                kind: if attempt < lost_races {
                    RegistryBackendErrorKind::Exists
                } else {
                    RegistryBackendErrorKind::Denied
                },
                source: io::Error::other("injected").into(),
            });
        }
        self.call(RegistryBackendOp::MoveNew, from, || self.inner.move_dir(from, to, name))
    }

    fn remove_dir_atomically(&self, dir: &str, name: &str) -> Option<Result<(), RegistryBackendError>> {
        if self.dead.load(Ordering::SeqCst) {
            return None;
        }
        // This does not count as a call. A backend implements it with several requests, which its own suite tests with
        // faults.
        let removed = self.inner.remove_dir_atomically(dir, name);
        (self.after_call)();
        removed
    }

    fn stage(&self, path: &str, bytes: &[u8]) -> Result<(), RegistryBackendError> {
        self.call(RegistryBackendOp::Stage, path, || self.inner.stage(path, bytes))
    }

    fn publish(&self, request: &ReplaceFileRequest<'_>) -> Result<(), RegistryBackendError> {
        if let TestInjectedFault::TargetOpen(times) = self.fault
            && self.refusals.fetch_add(1, Ordering::SeqCst) < times
        {
            let _ = self.inner.remove(request.target);
            let path = request.target.to_owned();
            let source = io::Error::other("injected").into();
            return Err(RegistryBackendError {
                op: RegistryBackendOp::Publish,
                path,
                kind: RegistryBackendErrorKind::Denied,
                source,
            });
        }
        self.call(RegistryBackendOp::Publish, request.target, || {
            if self.fault == TestInjectedFault::CrashBetweenRenames && self.dead.load(Ordering::SeqCst) {
                let replaced_name = FsRegistryBackend::replaced_file_name(request.staged, request.target);
                return self.inner.move_new(request.target, &replaced_name);
            }
            self.inner.publish(request)
        })
    }

    fn sync(&self, path: &str) -> Result<(), RegistryBackendError> {
        self.call(RegistryBackendOp::Sync, path, || self.inner.sync(path))
    }
}

//! A backend wrapper that injects a fault, either once at a chosen call or repeatedly.

use std::io;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use forest_core::registry::{Door, DoorError, FsDoor, Kind, Op, Publish, Tag};
use jiff::Timestamp;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    /// The call fails and has no effect.
    Refused,
    /// The request is lost, so the call has no effect.
    LostBefore,
    /// The response is lost after the call has taken effect.
    LostAfter,
    /// The process dies before the call takes effect. This call and all later ones fail.
    DeadBefore,
    /// The process dies after the call takes effect.
    DeadAfter,
    /// The process dies between the two renames that replace a file on CIFS. Only publish calls are affected.
    DeadBetween,
    /// A read returns half of the content. Other calls are not affected.
    Torn,
    /// This many consecutive calls are lost without effect, starting at the chosen one. Publish and sync calls are not
    /// affected.
    Outage(usize),
    /// This many consecutive publish calls are refused, and their target is deleted. A CIFS client does this if a
    /// process on the same machine has the target open.
    Occupied(usize),
    /// Runs of lost calls alternate with equally long runs of successful calls. Publish and sync calls are not
    /// affected.
    Spells,
}

impl Fault {
    pub(crate) const ALL: [Fault; 7] = [
        Fault::Refused,
        Fault::LostBefore,
        Fault::LostAfter,
        Fault::DeadBefore,
        Fault::DeadAfter,
        Fault::DeadBetween,
        Fault::Torn,
    ];
}

/// A backend with an injected fault.
pub(crate) trait Faulty {
    fn door(&self) -> &dyn Door;
    /// Returns the operation at which the fault was first injected.
    fn op(&self) -> Option<Op>;
    /// Returns whether the chosen call was reached.
    fn struck(&self) -> bool;
}

pub(crate) struct FaultyDoor<'a> {
    inner: Box<dyn Door + 'a>,
    at: usize,
    fault: Fault,
    calls: AtomicUsize,
    refusals: AtomicUsize,
    dead: AtomicBool,
    op: OnceLock<Op>,
    /// Called after each backend call, whatever its result.
    watch: &'a (dyn Fn() + Sync),
}

impl<'a> FaultyDoor<'a> {
    pub(crate) fn new(
        inner: Box<dyn Door + 'a>,
        at: usize,
        fault: Fault,
        watch: &'a (dyn Fn() + Sync),
    ) -> Self {
        let (calls, dead, op) = (AtomicUsize::new(0), AtomicBool::new(false), OnceLock::new());
        Self { inner, at, fault, calls, refusals: AtomicUsize::new(0), dead, op, watch }
    }

    fn call<T>(
        &self,
        op: Op,
        path: &str,
        run: impl FnOnce() -> Result<T, DoorError>,
    ) -> Result<T, DoorError> {
        let err = |kind| {
            let source = io::Error::other("injected").into();
            Err(DoorError { op, path: path.to_owned(), kind, source })
        };
        if self.dead.load(Ordering::SeqCst) {
            return err(Kind::Other);
        }
        let call = self.calls.fetch_add(1, Ordering::SeqCst);
        let strikes = match self.fault {
            Fault::Spells => (call / self.at).is_multiple_of(2) && !publishes(op),
            Fault::Outage(calls) => (self.at..self.at + calls).contains(&call) && !publishes(op),
            _ => call == self.at,
        };
        if strikes {
            let _ = self.op.set(op);
        }
        let dies = match self.fault {
            Fault::DeadBefore | Fault::DeadAfter => strikes,
            Fault::DeadBetween => strikes && op == Op::Publish,
            _ => false,
        };
        self.dead.store(dies, Ordering::SeqCst);
        let result = match self.fault {
            Fault::Refused | Fault::DeadBefore if strikes => err(Kind::Other),
            Fault::LostBefore | Fault::Outage(_) | Fault::Spells if strikes => err(Kind::Ambiguous),
            Fault::LostAfter if strikes => run().and_then(|_| err(Kind::Ambiguous)),
            Fault::DeadAfter | Fault::DeadBetween if dies => run().and_then(|_| err(Kind::Other)),
            _ => run(),
        };
        (self.watch)();
        result
    }
}

impl FaultyDoor<'_> {
    fn read_by(
        &self,
        path: &str,
        read: impl FnOnce() -> Result<(Vec<u8>, Tag), DoorError>,
    ) -> Result<(Vec<u8>, Tag), DoorError> {
        let torn = self.fault == Fault::Torn && self.calls.load(Ordering::SeqCst) == self.at;
        let (mut bytes, tag) = self.call(Op::Read, path, read)?;
        if torn {
            bytes.truncate(bytes.len() / 2);
        }
        Ok((bytes, tag))
    }
}

impl Faulty for FaultyDoor<'_> {
    fn door(&self) -> &dyn Door {
        self
    }

    fn op(&self) -> Option<Op> {
        self.op.get().copied()
    }

    fn struck(&self) -> bool {
        self.calls.load(Ordering::SeqCst) > self.at
    }
}

pub(crate) fn publishes(op: Op) -> bool {
    matches!(op, Op::Publish | Op::Sync)
}

impl Door for FaultyDoor<'_> {
    fn shown(&self, path: &str) -> String {
        self.inner.shown(path)
    }

    fn prove(&self) -> Result<(), DoorError> {
        // This does not count as a call, like `remove_dir_atomically` below.
        self.inner.prove()
    }

    fn read(&self, path: &str) -> Result<(Vec<u8>, Tag), DoorError> {
        self.read_by(path, || self.inner.read(path))
    }

    fn read_anew(&self, path: &str) -> Result<(Vec<u8>, Tag), DoorError> {
        self.read_by(path, || self.inner.read_anew(path))
    }

    fn write_new(&self, path: &str, bytes: &[u8]) -> Result<(), DoorError> {
        self.call(Op::WriteNew, path, || self.inner.write_new(path, bytes))
    }

    fn mkdir(&self, path: &str) -> Result<(), DoorError> {
        self.call(Op::Mkdir, path, || self.inner.mkdir(path))
    }

    fn move_new(&self, from: &str, to: &str) -> Result<(), DoorError> {
        self.call(Op::MoveNew, from, || self.inner.move_new(from, to))
    }

    fn move_dir(&self, from: &str, to: &str, name: &str) -> Result<(), DoorError> {
        self.call(Op::MoveNew, from, || self.inner.move_dir(from, to, name))
    }

    fn rmdir(&self, path: &str) -> Result<(), DoorError> {
        self.call(Op::Rmdir, path, || self.inner.rmdir(path))
    }

    fn remove_whole(&self, dir: &str, name: &str) -> Option<Result<(), DoorError>> {
        if self.dead.load(Ordering::SeqCst) {
            return None;
        }
        // This does not count as a call. A backend implements it with several requests, which its own suite tests with
        // faults.
        let removed = self.inner.remove_whole(dir, name);
        (self.watch)();
        removed
    }

    fn remove(&self, path: &str) -> Result<(), DoorError> {
        self.call(Op::Remove, path, || self.inner.remove(path))
    }

    fn list(&self, path: &str) -> Result<Vec<String>, DoorError> {
        self.call(Op::List, path, || self.inner.list(path))
    }

    fn modified(&self, path: &str) -> Result<Timestamp, DoorError> {
        self.call(Op::Modified, path, || self.inner.modified(path))
    }

    fn stage(&self, path: &str, bytes: &[u8]) -> Result<(), DoorError> {
        self.call(Op::Stage, path, || self.inner.stage(path, bytes))
    }

    fn publish(&self, publish: &Publish<'_>) -> Result<(), DoorError> {
        if let Fault::Occupied(times) = self.fault
            && self.refusals.fetch_add(1, Ordering::SeqCst) < times
        {
            let _ = self.inner.remove(publish.target);
            let (path, source) = (publish.target.to_owned(), io::Error::other("injected").into());
            return Err(DoorError { op: Op::Publish, path, kind: Kind::Denied, source });
        }
        self.call(Op::Publish, publish.target, || {
            if self.fault == Fault::DeadBetween && self.dead.load(Ordering::SeqCst) {
                let aside = FsDoor::aside(publish.staged, publish.target);
                return self.inner.move_new(publish.target, &aside);
            }
            self.inner.publish(publish)
        })
    }

    fn sync(&self, path: &str) -> Result<(), DoorError> {
        self.call(Op::Sync, path, || self.inner.sync(path))
    }
}

//! Test fixtures: a fresh directory with a registry backend, and direct access to its files.

use std::convert::Infallible;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use forest_core::id::ForestId;
use forest_core::registry::{
    Clock, Document, Door, FsDoor, Limits, Outcome, Owner, Queue, Registry, UpdateError, UpdateOptions, bury,
    claim, update,
};
use forest_core::testing::claimed;

use crate::faulty::{Fault, Faulty, FaultyDoor};

/// A test directory that is accessible through a backend.
pub(crate) trait Bench: Sync {
    /// Returns a new client of the directory.
    fn door(&self) -> Box<dyn Door>;
    /// Returns a client for the updaters that are not under test.
    fn other(&self) -> Box<dyn Door> {
        self.door()
    }
    /// Returns a client that injects `fault` at call number `fault_at`, and calls `after_call` after each call.
    fn faulty<'a>(&'a self, at: usize, fault: Fault, watch: &'a (dyn Fn() + Sync)) -> Box<dyn Faulty + 'a> {
        Box::new(FaultyDoor::new(self.door(), at, fault, watch))
    }
    /// Returns the local path of the directory, for direct access.
    fn dir(&self) -> PathBuf;

    fn put(&self, name: &str, bytes: &[u8]) {
        fs::write(self.dir().join(name), bytes).unwrap();
    }

    fn get(&self, name: &str) -> Option<Vec<u8>> {
        fs::read(self.dir().join(name)).ok()
    }

    fn registry(&self) -> Registry {
        Registry::parse(&self.get("registry.json").expect("registry.json exists")).expect("the registry parses")
    }

    /// Returns the sorted names in the directory, except for the registry, its last good copy and the queue's lock
    /// files.
    fn leftovers(&self) -> Vec<String> {
        let known = ["registry.json", ".registry.last-good.json", ".registry.flock", "queue.lock"];
        let entries =
            fs::read_dir(self.dir()).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
        let mut names: Vec<String> = entries.filter(|name| !known.contains(&name.as_str())).collect();
        names.sort();
        names
    }

    fn corrupt_copies(&self) -> Vec<String> {
        self.leftovers().into_iter().filter(|name| name.starts_with("registry.json.corrupt-")).collect()
    }
}

/// A local temporary directory. The flag selects CIFS-style file replacement.
pub(crate) struct Plain(tempfile::TempDir, pub(crate) bool);

impl Plain {
    /// Creates the directory in /dev/shm if possible, because suites with thousands of updates would otherwise wait for
    /// the disk.
    pub(crate) fn new() -> Self {
        tempfile::tempdir_in("/dev/shm").map_or_else(|_| Self::on_disk(), |dir| Self(dir, false))
    }

    /// Creates the directory on disk, where syncs take real time.
    pub(crate) fn on_disk() -> Self {
        Self(tempfile::tempdir().unwrap(), false)
    }

    /// Creates a directory in which files are replaced as on CIFS.
    pub(crate) fn as_on_cifs() -> Self {
        Self(Self::new().0, true)
    }

    /// Returns a backend that uses `queue`.
    pub(crate) fn queued(&self, queue: Option<Arc<Queue>>) -> FsDoor {
        let door = FsDoor::open(self.0.path(), queue).unwrap();
        if self.1 { door.as_on_cifs() } else { door }
    }
}

impl Bench for Plain {
    fn door(&self) -> Box<dyn Door> {
        Box::new(self.queued(None))
    }

    fn dir(&self) -> PathBuf {
        self.0.path().to_owned()
    }
}

pub(crate) fn grove() -> ForestId {
    "grove".parse().unwrap()
}

/// Returns an owner on another machine, whose liveness cannot be checked.
pub(crate) fn elsewhere(label: &str) -> Owner {
    Owner { boot_id: label.to_owned(), ..Owner::current(label) }
}

/// Returns an owner on this machine whose process has exited.
pub(crate) fn gone(label: &str) -> Owner {
    let me = Owner::current(label);
    Owner { pid_start: me.pid_start + 1, ..me }
}

pub(crate) fn creating() -> UpdateOptions {
    UpdateOptions { create_missing: true, ..UpdateOptions::default() }
}

/// Makes a minimal, identifiable update by adding a tombstone for `name`. If the name ends in an odd digit, registers
/// an entry instead, which other updaters may apply as an intent.
pub(crate) fn mark(
    door: &dyn Door,
    clock: &dyn Clock,
    owner: &Owner,
    limits: &Limits,
    name: &str,
) -> Result<Outcome, UpdateError<Infallible>> {
    let node = name.parse().unwrap();
    if is_entry(name) {
        let wanted = claimed(&grove(), name, clock.now());
        let options = UpdateOptions { intent: Some(wanted.intent()), ..creating() };
        return update(door, clock, owner, limits, &options, |registry: &Registry| {
            Ok(claim(registry, &wanted).expect("no other node conflicts").registry)
        });
    }
    update(door, clock, owner, limits, &creating(), |registry: &Registry| {
        Ok(bury(registry, &grove(), &node, clock.now()))
    })
}

fn is_entry(name: &str) -> bool {
    name.ends_with(['1', '3', '5', '7', '9'])
}

/// Returns whether the registry contains the change that [`mark`] makes for `name`.
pub(crate) fn marked(registry: &Registry, name: &str) -> bool {
    if is_entry(name) {
        return registry.entries(&grove()).iter().any(|entry| entry.id == name);
    }
    registry.tombstone(&grove(), &name.parse().unwrap()).is_some()
}

/// Returns a duration after which all leftovers are old enough to be removed. It has a margin, because file times
/// follow the real clock.
pub(crate) fn later(limits: &Limits) -> Duration {
    limits.stranded * 2
}

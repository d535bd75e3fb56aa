//! Test fixtures: a fresh directory with a registry backend, and direct access to its files.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use forest_basics::id::ForestId;
use forest_core::registry::{Registry, add_tombstone, register};
use forest_core::testing::unique_registration;
use forest_shared_file::remote::{FileOperation, FileReply, RemoteBackend, ShareChannel, ShareFailure};
use forest_shared_file::{
    Clock, FileUpdateError, FileUpdateOptions, FileUpdateOutcome, FsRegistryBackend, ProcessIdentity,
    RegistryBackend, RegistryTimeouts, RegistryUpdateQueue, SharedFile, update,
};
use serde_json::json;

use crate::faulty::{FaultInjector, FaultyBackend, TestInjectedFault};

/// A test directory that is accessible through a registry backend.
pub(crate) trait RegistryFixture: Sync {
    /// Returns a new registry backend for the test directory.
    fn backend(&self) -> Box<dyn RegistryBackend>;
    /// Returns a registry backend for the updaters that are not under test.
    fn other_backend(&self) -> Box<dyn RegistryBackend> {
        self.backend()
    }
    /// Returns a registry backend that injects `fault` at call number `fault_at`, and calls `after_call` after each
    /// call.
    fn faulty_backend<'a>(
        &'a self,
        fault_at: usize,
        fault: TestInjectedFault,
        after_call: &'a (dyn Fn() + Sync),
    ) -> Box<dyn FaultInjector + 'a> {
        Box::new(FaultyBackend::new(self.backend(), fault_at, fault, after_call))
    }
    /// Returns the local path of the registry's test directory, for direct access.
    fn dir(&self) -> PathBuf;

    fn write_file(&self, name: &str, bytes: &[u8]) {
        fs::write(self.dir().join(name), bytes).unwrap();
    }

    fn read_file(&self, name: &str) -> Option<Vec<u8>> {
        fs::read(self.dir().join(name)).ok()
    }

    fn registry(&self) -> Registry {
        Registry::parse(&self.read_file("registry.json").expect("registry.json exists"))
            .expect("the registry parses")
    }

    /// Returns the sorted names in the directory, except for the registry, its last good copy and the queue's lock
    /// files.
    fn leftovers(&self) -> Vec<String> {
        let permanent = ["registry.json", ".registry.last-good.json", ".registry.flock", "queue.lock"];
        let entries =
            fs::read_dir(self.dir()).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
        let mut names: Vec<String> = entries.filter(|name| !permanent.contains(&name.as_str())).collect();
        names.sort();
        names
    }

    fn quarantined_files(&self) -> Vec<String> {
        self.leftovers().into_iter().filter(|name| name.starts_with("registry.json.corrupt-")).collect()
    }
}

/// A local temporary directory. The flag selects CIFS-style file replacement.
pub(crate) struct TempDirFixture(tempfile::TempDir, pub(crate) bool);

impl TempDirFixture {
    /// Creates the test directory in /dev/shm if possible, because suites with thousands of updates would otherwise
    /// wait for the disk.
    pub(crate) fn new() -> Self {
        tempfile::tempdir_in("/dev/shm").map_or_else(|_| Self::on_disk(), |dir| Self(dir, false))
    }

    /// Creates the test directory on disk, where syncs take real time.
    pub(crate) fn on_disk() -> Self {
        Self(tempfile::tempdir().unwrap(), false)
    }

    /// Creates a directory in which files are replaced as on CIFS.
    pub(crate) fn simulating_cifs() -> Self {
        Self(Self::new().0, true)
    }

    /// Returns a registry backend that uses the updater queue `queue`.
    pub(crate) fn backend_with_queue(&self, queue: Option<Arc<RegistryUpdateQueue>>) -> FsRegistryBackend {
        let backend = FsRegistryBackend::open(self.0.path(), queue).unwrap();
        if self.1 { backend.simulate_cifs() } else { backend }
    }
}

impl RegistryFixture for TempDirFixture {
    fn backend(&self) -> Box<dyn RegistryBackend> {
        Box::new(self.backend_with_queue(None))
    }

    fn dir(&self) -> PathBuf {
        self.0.path().to_owned()
    }
}

/// A directory that is reached as a built-in share, with every request and response passing through JSON.
pub(crate) struct RemoteFixture(pub(crate) TempDirFixture);

struct JsonChannel(FsRegistryBackend);

impl ShareChannel for JsonChannel {
    fn display_prefix(&self) -> String {
        "built-in:".to_owned()
    }

    fn send(&self, operation: FileOperation) -> Result<FileReply, ShareFailure> {
        let received: FileOperation = serde_json::from_value(json!(operation)).unwrap();
        serde_json::from_value(json!(received.execute(&self.0))).unwrap()
    }
}

pub(crate) fn remote_backend(fixture: &TempDirFixture) -> Box<dyn RegistryBackend> {
    Box::new(RemoteBackend(JsonChannel(fixture.backend_with_queue(None))))
}

impl RegistryFixture for RemoteFixture {
    fn backend(&self) -> Box<dyn RegistryBackend> {
        remote_backend(&self.0)
    }

    fn dir(&self) -> PathBuf {
        self.0.dir()
    }
}

pub(crate) fn grove() -> ForestId {
    "grove".parse().unwrap()
}

/// Returns a lease holder's identity on another machine, whose liveness cannot be checked.
pub(crate) fn remote_owner(label: &str) -> ProcessIdentity {
    ProcessIdentity { boot_id: label.to_owned(), ..ProcessIdentity::current(label) }
}

/// Returns a lease holder's identity on this machine whose process has exited.
pub(crate) fn dead_owner(label: &str) -> ProcessIdentity {
    let current = ProcessIdentity::current(label);
    ProcessIdentity { pid_start: current.pid_start + 1, ..current }
}

pub(crate) fn create_options() -> FileUpdateOptions {
    FileUpdateOptions { create_missing: true, ..FileUpdateOptions::default() }
}

/// Makes a minimal, identifiable registry update by adding a tombstone for `name`. If the name ends in an odd digit,
/// registers an entry instead, which other updaters may commit on this updater's behalf.
pub(crate) fn write_marker(
    backend: &dyn RegistryBackend,
    clock: &dyn Clock,
    owner: &ProcessIdentity,
    timeouts: &RegistryTimeouts,
    name: &str,
) -> Result<FileUpdateOutcome, FileUpdateError<!>> {
    let node = name.parse().unwrap();
    if is_entry_marker(name) {
        let registration = unique_registration(&grove(), name, clock.now());
        let options = FileUpdateOptions { intent: Some(registration.to_intent()), ..create_options() };
        return update(backend, clock, owner, timeouts, &options, |registry: &Registry| {
            Ok(register(registry, &registration).expect("no other node conflicts").registry)
        });
    }
    update(backend, clock, owner, timeouts, &create_options(), |registry: &Registry| {
        Ok(add_tombstone(registry, &grove(), &node, clock.now()))
    })
}

fn is_entry_marker(name: &str) -> bool {
    name.ends_with(['1', '3', '5', '7', '9'])
}

/// Returns whether the registry contains the change that [`write_marker`] makes for `name`.
pub(crate) fn has_marker(registry: &Registry, name: &str) -> bool {
    if is_entry_marker(name) {
        return registry.entries(&grove()).iter().any(|entry| entry.id == name);
    }
    registry.tombstone(&grove(), &name.parse().unwrap()).is_some()
}

/// Returns a duration after which all leftover files of dead lease holders are old enough to be removed. It has a
/// margin, because file times follow the real clock.
pub(crate) fn leftover_expiry(timeouts: &RegistryTimeouts) -> Duration {
    timeouts.leftover_ttl * 2
}

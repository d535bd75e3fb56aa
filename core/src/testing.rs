//! Test helpers for all crates: a virtual clock, a backend that behaves as on CIFS, unique node registrations and
//! executable files.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::net::Ipv6Addr;
use std::path::Path;
use std::process::Command;
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use jiff::Timestamp;

use crate::address::NodeAddress;
use crate::id::ForestId;
use crate::registry::{Clock, FsRegistryBackend, NodeLivenessResults, NodePorts, NodeRegistration};

/// Returns a registration for the node `name`, with a unique address and instance derived from the name.
///
/// # Panics
/// Panics if `name` is not a valid node id.
#[must_use]
pub fn unique_registration(forest: &ForestId, name: &str, now: Timestamp) -> NodeRegistration {
    let mut hasher = DefaultHasher::new();
    name.hash(&mut hasher);
    let ip = Ipv6Addr::from((0xfd00 << 112) | u128::from(hasher.finish()));
    let address: NodeAddress = ip.to_string().parse().expect("a unique-local address");
    NodeRegistration {
        forest: forest.clone(),
        node: name.parse().expect("a valid node id"),
        address,
        source_addresses: Vec::new(),
        instance: name.to_owned(),
        ports: NodePorts::default(),
        engine_version: None,
        accepted_downgrade: None,
        now,
        probes: NodeLivenessResults::default(),
    }
}

/// A test clock that advances only explicitly or by sleeping. Sleeping takes no real time.
#[derive(Debug)]
pub struct VirtualClock {
    elapsed: Mutex<Duration>,
    start: Timestamp,
}

impl VirtualClock {
    /// Creates a clock whose wall-clock time starts at `start`.
    #[must_use]
    pub fn new(start: Timestamp) -> Self {
        Self { elapsed: Mutex::new(Duration::ZERO), start }
    }

    /// Advances the clock by `duration`.
    pub fn advance(&self, duration: Duration) {
        *self.elapsed() += duration;
    }

    fn elapsed(&self) -> MutexGuard<'_, Duration> {
        self.elapsed.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Clock for VirtualClock {
    fn boottime(&self) -> Duration {
        *self.elapsed()
    }

    fn now(&self) -> Timestamp {
        self.start + *self.elapsed()
    }

    fn sleep(&self, duration: Duration) {
        self.advance(duration);
    }
}

impl FsRegistryBackend {
    /// Makes the backend replace files as it does on CIFS, whatever the actual file system is.
    #[must_use]
    pub fn simulate_cifs(mut self) -> Self {
        self.cifs = OnceLock::from(true);
        self
    }
}

/// Atomically replaces `path` with an executable script.
///
/// # Panics
/// Panics if the script cannot be written.
pub fn write_script(path: &Path, text: &str) {
    replace_via_shell(
        path,
        "printf %s \"$3\" >\"$1\" && chmod 755 \"$1\" && mv \"$1\" \"$2\"",
        text.as_ref(),
    );
}

/// Atomically replaces `path` with a copy of the executable `from`.
///
/// # Panics
/// Panics if the file cannot be copied.
pub fn copy_executable(from: &Path, path: &Path) {
    replace_via_shell(path, "cp \"$3\" \"$1\" && chmod 755 \"$1\" && mv \"$1\" \"$2\"", from.as_ref());
}

/// Writes the executable from a separate process. A file that this process has open for writing is also open in every
/// child that another thread is just spawning, and the kernel refuses to execute such a file ("text file busy").
fn replace_via_shell(path: &Path, commands: &str, argument: &std::ffi::OsStr) {
    let temp = path.with_added_extension("new");
    let mut shell = Command::new("/bin/sh");
    let status = shell.args(["-c", commands, "sh"]).args([&temp, path]).arg(argument).status();
    assert!(status.expect("failed to run /bin/sh").success(), "failed to write {}", path.display());
}

//! Test helpers for all crates: a virtual clock, a backend that behaves as on CIFS, unique node registrations,
//! executable files, ssh keys, the samples of formats and the sampling of exhaustive tests.

pub mod sampling;

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::net::Ipv6Addr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use base64::Engine as _;
use jiff::Timestamp;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use sha2::Digest as _;

use crate::address::NodeAddress;
use crate::id::ForestId;
use crate::registry::{Clock, FsRegistryBackend, NodeLivenessResults, NodePorts, NodeRegistration};
use crate::spec::AuthorizedKey;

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

/// Returns the path of a frozen sample of a format, such as `0.1/share/registry.json`.
#[must_use]
pub fn sample_path(name: &str) -> PathBuf {
    // Cargo runs a crate's tests in its directory. An absolute path would be compiled into this library.
    let root = if Path::new("../Cargo.lock").exists() { ".." } else { "../.." };
    Path::new(root).join("tests/formats").join(name)
}

/// Returns the text of a frozen sample.
///
/// # Panics
/// Panics if the file cannot be read.
#[must_use]
pub fn read_sample(name: &str) -> String {
    std::fs::read_to_string(sample_path(name)).unwrap_or_else(|err| panic!("failed to read {name}: {err}"))
}

/// Parses `json`, and asserts that the result is written with all of its values. Parsing alone would not notice that an
/// optional key was renamed.
///
/// # Panics
/// Panics if the text is not a `T`, or if a value is lost or changed.
#[track_caller]
pub fn parse_losslessly<T: Serialize + DeserializeOwned>(json: &str) -> T {
    let parsed = serde_json::from_str(json).unwrap_or_else(|err| panic!("failed to parse {json}: {err}"));
    assert_json_includes(&serde_json::json!(parsed), &json.parse().expect("the sample should be JSON"));
    parsed
}

/// Asserts that `actual` equals `sample`, except that its objects may have further keys.
///
/// # Panics
/// Panics at the first difference.
#[track_caller]
pub fn assert_json_includes(actual: &Value, sample: &Value) {
    match (actual, sample) {
        (Value::Object(actual), Value::Object(sample)) => {
            for (key, value) in sample {
                assert!(actual.contains_key(key), "the key `{key}` of the sample is no longer written");
                assert_json_includes(&actual[key], value);
            }
        }
        (Value::Array(actual), Value::Array(sample)) if actual.len() == sample.len() => {
            for (actual, sample) in actual.iter().zip(sample) {
                assert_json_includes(actual, sample);
            }
        }
        _ => assert_eq!(actual, sample),
    }
}

/// Returns a public ssh key that follows from `owner`, which is also its comment. Nobody has the private key.
///
/// # Panics
/// Panics if `owner` has a control character.
#[must_use]
pub fn ssh_key_of(owner: &str) -> AuthorizedKey {
    let mut blob = b"\0\0\0\x0bssh-ed25519\0\0\0\x20".to_vec();
    blob.extend(sha2::Sha256::digest(owner));
    let base64 = base64::engine::general_purpose::STANDARD.encode(blob);
    format!("ssh-ed25519 {base64} {owner}").parse().expect("the owner is not a valid comment")
}

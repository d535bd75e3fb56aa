//! The file that holds the node's private keys. Nothing here overwrites a key, and every function blocks.

use std::time::{Duration, Instant};

use forest_basics::error::format_chain;
use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::keys::NodeKey;
use forest_host::atomic_file::{SecretFileError, create_trusted_dir, read_secret_file, write_atomic};
use forest_shared_file::{Clock as _, SingleInstanceLock, SingleInstanceLockError, SystemClock};
use jiff::Timestamp;

use crate::config::AgentSettings;
use crate::host::state_file::StateFileKind;

/// About ten times the size of a key.
const MAX_KEY_BYTES: usize = 4096;
/// Maximum wait for another process that writes the key or the signed document.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(10);

/// Returns the key, or `None` if it is missing or damaged. A file that still holds `known` is not parsed again.
///
/// # Errors
/// Fails with `state_dir` if the file cannot be read, or if other users can read it.
pub fn read(settings: &AgentSettings, known: Option<&NodeKey>) -> Result<Option<NodeKey>, Fault> {
    let path = StateFileKind::NodeKey.path(settings);
    match read_secret_file(&path, MAX_KEY_BYTES) {
        Ok(text) => {
            let unchanged = known.filter(|key| key.to_secret().expose() == text.expose().trim());
            Ok(unchanged.cloned().or_else(|| text.expose().parse().ok()))
        }
        Err(SecretFileError::Missing | SecretFileError::NotUtf8 | SecretFileError::NotRegularFile) => {
            Ok(None)
        }
        Err(err) => {
            let fault = Fault::new(Reason::StateDir, format!("the node's key {} {err}", path.display()));
            Err(match err {
                SecretFileError::Unreadable(err) if err.kind() == std::io::ErrorKind::PermissionDenied => {
                    fault.mark_needs_root()
                }
                _ => fault,
            })
        }
    }
}

/// Returns the key.
///
/// # Errors
/// Fails with `not_admitted` if it is missing or damaged, and otherwise like [`read`].
pub fn load(settings: &AgentSettings) -> Result<NodeKey, Fault> {
    read(settings, None)?.ok_or_else(|| {
        let path = StateFileKind::NodeKey.path(settings);
        Fault::new(Reason::NotAdmitted, format!("the node's key {} is missing or damaged", path.display()))
    })
}

/// Returns the key, and creates one if necessary. A damaged file is renamed, because it may still be repairable.
///
/// # Errors
/// Fails with `state_dir` if the file cannot be read or written.
pub fn load_or_create(settings: &AgentSettings) -> Result<NodeKey, Fault> {
    if let Some(key) = read(settings, None)? {
        return Ok(key);
    }

    let _lock = lock(settings)?;
    if let Some(key) = read(settings, None)? {
        return Ok(key);
    }

    let path = StateFileKind::NodeKey.path(settings);
    if path.symlink_metadata().is_ok() {
        let damaged = path.with_extension(format!("key.damaged-{}", Timestamp::now().as_millisecond()));
        std::fs::rename(&path, &damaged).map_err(|err| {
            Fault::new(
                Reason::StateDir,
                format!("failed to rename the damaged key {}: {err}", path.display()),
            )
        })?;
        tracing::warn!(saved_as = %damaged.display(), "replacing the node's damaged key");
    }

    let key = generate()?;
    write_atomic(&path, key.to_secret().expose().as_bytes(), 0o600).map_err(|err| state_dir_fault(&err))?;
    Ok(key)
}

/// Generates a key without storing it.
pub fn generate() -> Result<NodeKey, Fault> {
    NodeKey::generate().map_err(|_| Fault::new(Reason::StateDir, "failed to generate the node's key"))
}

/// Takes the lock under which the daemon and commands write the key and their copy of the signed document.
///
/// # Errors
/// Fails with `state_dir` if the directory is unusable, or if another process does not release the lock.
pub fn lock(settings: &AgentSettings) -> Result<SingleInstanceLock, Fault> {
    create_trusted_dir(&settings.state_dir).map_err(|err| state_dir_fault(&err))?;
    let deadline = Instant::now() + LOCK_TIMEOUT;
    loop {
        match SingleInstanceLock::acquire(&StateFileKind::NodeKey.path(settings).with_extension("lock")) {
            Err(SingleInstanceLockError::Held { .. }) if Instant::now() < deadline => {
                SystemClock.sleep(LOCK_RETRY_DELAY);
            }
            result => return result.map_err(|err| state_dir_fault(&err)),
        }
    }
}

fn state_dir_fault(err: &dyn std::error::Error) -> Fault {
    Fault::new(Reason::StateDir, format_chain(err))
}

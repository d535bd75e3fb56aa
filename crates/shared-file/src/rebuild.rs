//! Makes a share usable again after an attacker has had write access to it.
//!
//! An ordinary update preserves what it does not understand, and stops at what it cannot read. The functions here do
//! neither, so they are only for the response to an attack. Pending intents are deleted, and every other obstacle is
//! moved aside.

use crate::backend::{BackendResult, RegistryBackend, RegistryBackendErrorKind, ignore_not_found};
use crate::content::SharedFilePaths;
use crate::format::check_format_version;
use crate::group_commit::INTENT_PREFIX;
use crate::lease::{LEASE_DIR, is_nonce, new_nonce};
use crate::remove::remove_recursively;

/// Removes the queued registrations, which the next update would apply. Moves aside those that cannot be removed, a lease
/// that no updater can have written, and anything other than a directory that is in the place of `directory`.
///
/// # Errors
/// Fails if the share is unavailable or refuses a change.
pub fn clear_update_obstacles(backend: &dyn RegistryBackend, directory: &str) -> BackendResult<()> {
    for name in backend.list("")? {
        let is_obstacle = if name.starts_with(INTENT_PREFIX) {
            remove_recursively(backend, &name).is_err()
        } else if name == LEASE_DIR {
            match backend.list(&name) {
                Ok(files) => !files.iter().all(|file| is_lease_file(file)),
                failure => is_unreadable(failure)?,
            }
        } else {
            name == directory && is_unreadable(backend.list(&name))?
        };
        if is_obstacle {
            // The new name has a fixed length, because the attacker chose the old one.
            ignore_not_found(backend.move_new(&name, &format!(".registry.corrupt-{}", new_nonce())))?;
        }
    }
    Ok(())
}

/// Returns whether `name` is that of a lease's nonce file or of one of its staging files.
fn is_lease_file(name: &str) -> bool {
    ["", ".json", ".good"].into_iter().any(|suffix| name.strip_suffix(suffix).is_some_and(is_nonce))
}

/// Quarantines the file at `files` and its last good copy, each if it is unreadable, is newer than `newest_format`, or
/// has content that `is_usable` rejects.
///
/// # Errors
/// Fails if the share is unavailable or refuses a change.
pub fn quarantine_unusable(
    backend: &dyn RegistryBackend,
    files: &SharedFilePaths,
    newest_format: u64,
    is_usable: impl Fn(&[u8]) -> bool,
) -> BackendResult<()> {
    for path in [&files.file, &files.last_good] {
        let is_unusable = match backend.read_latest(path) {
            Ok((bytes, _)) => {
                !is_usable(&bytes) || check_format_version(backend, path, &bytes, newest_format).is_err()
            }
            failure => is_unreadable(failure)?,
        };
        if is_unusable {
            let name = format!("{}{}", files.corrupt_prefix(), new_nonce());
            ignore_not_found(backend.move_new(path, &name))?;
        }
    }
    Ok(())
}

/// Returns whether a read failed because of what is at its path. A failure of the share as a whole is an error.
fn is_unreadable<T>(result: BackendResult<T>) -> BackendResult<bool> {
    use RegistryBackendErrorKind::{Ambiguous, Unauthorized, Unreachable};
    match ignore_not_found(result) {
        Ok(_) => Ok(false),
        Err(err) if matches!(err.kind, Ambiguous | Unauthorized | Unreachable) => Err(err),
        Err(_) => Ok(true),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::FsRegistryBackend;
    use crate::content::parse_object;

    #[test]
    fn files_that_block_updates_are_moved_aside_and_usable_ones_stay() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let intent = format!("{INTENT_PREFIX}1.registry.json");
        for name in [LEASE_DIR, "secrets", &intent] {
            fs::write(path(name), "canary").unwrap();
        }
        let files = SharedFilePaths::default();
        fs::write(path(&files.last_good), "{}").unwrap();
        let backend = FsRegistryBackend::open(dir.path(), None).unwrap();

        clear_update_obstacles(&backend, "secrets").unwrap();
        assert_eq!([LEASE_DIR, "secrets", &intent].map(|name| path(name).exists()), [false; 3]);

        for content in [Some("{"), Some(r#"{"format_version": 2}"#), None] {
            match content {
                Some(text) => fs::write(path(&files.file), text).unwrap(),
                None => fs::create_dir(path(&files.file)).unwrap(),
            }
            quarantine_unusable(&backend, &files, 1, |bytes| parse_object(bytes).is_ok()).unwrap();
            assert!(!path(&files.file).exists() && path(&files.last_good).exists(), "{content:?}");
        }
    }

    #[test]
    fn long_names_and_deep_trees_are_moved_aside_and_a_genuine_lease_stays() {
        let dir = tempfile::tempdir().unwrap();
        let backend = FsRegistryBackend::open(dir.path(), None).unwrap();
        let lease = dir.path().join(LEASE_DIR);
        let intent = dir.path().join(format!("{INTENT_PREFIX:x<255}"));
        fs::create_dir_all(intent.join("a/b/c/d/e/f")).unwrap();
        fs::create_dir(&lease).unwrap();
        fs::write(lease.join(new_nonce()), "{}").unwrap();
        clear_update_obstacles(&backend, "secrets").unwrap();
        assert!(lease.exists() && !intent.exists());

        let long_name = "x".repeat(255);
        fs::write(lease.join(&long_name), "canary").unwrap();
        clear_update_obstacles(&backend, "secrets").unwrap();
        assert!(!lease.exists());

        fs::create_dir_all(lease.join(&long_name)).unwrap();
        crate::lease::break_lease(&backend, &[long_name]).unwrap();
        assert!(!lease.exists());
    }
}

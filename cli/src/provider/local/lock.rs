//! Per-forest lock that lets only one command work on a local forest at a time.

use forest_core::id::ForestId;
use forest_core::reason::Reason;
use forest_core::registry::{SingleInstanceLock, SingleInstanceLockError};

use super::layout::LocalForestDirLayout;
use crate::error::{CliError, format_error_chain};

/// Acquires the lock that admits one command at a time to the local forest `forest`. It is held until it is dropped or
/// the process exits.
///
/// # Errors
/// Returns a [`CliError`] that names the process holding the lock, or the I/O error.
pub fn acquire(layout: &LocalForestDirLayout, forest: &ForestId) -> Result<SingleInstanceLock, CliError> {
    let path = layout.lock(forest);
    loop {
        match SingleInstanceLock::acquire(&path) {
            Ok(lock) if lock.is_still_at_path() => return Ok(lock),
            // The previous holder removed the lock file in the meantime, so retry.
            Ok(_) => {}
            Err(SingleInstanceLockError::Held { pid, .. }) => {
                let holder = pid.map_or_else(String::new, |pid| format!(" (process {pid})"));
                let message = format!(
                    "another morpheus command{holder} is working on forest {forest}; wait for it to finish"
                );
                return Err(CliError::new(Reason::Busy, message));
            }
            Err(err) => return Err(CliError::new(Reason::LocalState, format_error_chain(&err))),
        }
    }
}

/// Removes a local forest's lock file. The caller must hold the lock.
pub fn remove(layout: &LocalForestDirLayout, forest: &ForestId) -> Result<(), CliError> {
    let path = layout.lock(forest);
    std::fs::remove_file(&path).map_err(|err| CliError::local_io("remove", &path, &err))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locking_an_already_locked_local_cluster_fails_with_the_pid_of_the_lock_holder() {
        let dir = tempfile::tempdir().unwrap();
        let layout = LocalForestDirLayout::new(dir.path().to_owned());
        let grove = "grove".parse().unwrap();
        let lock = acquire(&layout, &grove).unwrap();
        let err = acquire(&layout, &grove).unwrap_err();
        assert!(err.reason == Reason::Busy && err.message.contains(&std::process::id().to_string()), "{err}");
        acquire(&layout, &"elm".parse().unwrap()).unwrap();
        remove(&layout, &grove).unwrap();
        drop(lock);
        assert!(!layout.lock(&grove).exists());
        acquire(&layout, &grove).unwrap();
    }
}

//! Per-forest lock that lets only one command work on a local forest at a time.

use forest_core::id::ForestId;
use forest_core::reason::Reason;
use forest_core::registry::{InstanceError, InstanceLock};

use super::layout::Layout;
use crate::failure::{Failure, chain};

/// Acquires the lock of `forest`. It is held until it is dropped or the process exits.
///
/// # Errors
/// Returns a [`Failure`] that names the process holding the lock, or the I/O error.
pub fn acquire(layout: &Layout, forest: &ForestId) -> Result<InstanceLock, Failure> {
    let path = layout.lock(forest);
    loop {
        match InstanceLock::acquire(&path) {
            Ok(lock) if lock.stands() => return Ok(lock),
            // The previous holder removed the lock file in the meantime, so retry.
            Ok(_) => {}
            Err(InstanceError::Held { pid, .. }) => {
                let who = pid.map_or_else(String::new, |pid| format!(" (process {pid})"));
                let message = format!(
                    "another morpheus command{who} is working on forest {forest}; wait for it to finish");
                return Err(Failure::new(Reason::Busy, message));
            }
            Err(err) => return Err(Failure::new(Reason::LocalState, chain(&err))),
        }
    }
}

/// Removes the lock file. The caller must hold the lock.
pub fn remove(layout: &Layout, forest: &ForestId) -> Result<(), Failure> {
    let path = layout.lock(forest);
    std::fs::remove_file(&path).map_err(|err| Failure::state("remove", &path, &err))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_command_fails_with_the_pid_of_the_lock_holder() {
        let dir = tempfile::tempdir().unwrap();
        let (layout, grove) = (Layout::new(dir.path().to_owned()), "grove".parse().unwrap());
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

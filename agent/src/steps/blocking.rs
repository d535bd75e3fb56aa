//! Runs local disk I/O off the async threads, so that a stalled disk blocks neither the reconciler nor HTTP responses.
//! The reconciler sets the timeout for a check.

use std::path::Path;

use forest_core::reason::Reason;
use rustix::fs::Access;
use tokio::task::spawn_blocking;

use crate::fault::{Fault, SUDO_REMEDY};

/// Runs `work` on the blocking thread pool.
pub async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Fault> + Send + 'static,
) -> Result<T, Fault> {
    let join_result = spawn_blocking(work).await;
    join_result.unwrap_or_else(|err| {
        Err(Fault::new(Reason::StateDir, format!("a background task panicked or was cancelled: {err}")))
    })
}

/// Checks that files can be created in `dir`. If `dir` does not exist, its nearest existing ancestor is checked.
///
/// # Errors
/// Fails with `reason` and the path that is not a writable directory.
pub fn ensure_dir_creatable(dir: &Path, reason: Reason) -> Result<(), Fault> {
    let existing = dir.ancestors().find(|path| path.symlink_metadata().is_ok()).unwrap_or(Path::new("/"));
    let path = existing.display();
    if !existing.is_dir() {
        return Err(Fault::new(
            reason,
            format!("{path} is not a directory, so {} cannot be created", dir.display()),
        ));
    }
    rustix::fs::access(existing, Access::WRITE_OK | Access::EXEC_OK).map_err(|err| {
        let fault = Fault::new(reason, format!("{path} is not writable: {err}"));
        if err == rustix::io::Errno::ACCESS { fault.with_remedy(SUDO_REMEDY) } else { fault }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_creation_check_names_the_regular_file_that_is_in_the_way() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(ensure_dir_creatable(&dir.path().join("a/b/c"), Reason::DataDir), Ok(()));
        std::fs::write(dir.path().join("a"), "").unwrap();
        let fault = ensure_dir_creatable(&dir.path().join("a/b/c"), Reason::DataDir).unwrap_err();
        assert!(fault.message.starts_with(&dir.path().join("a").display().to_string()), "{fault}");
    }
}

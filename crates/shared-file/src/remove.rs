//! Removes files and directory trees on any registry backend.

use crate::backend::{BackendResult, RegistryBackend, ignore_not_found};
use crate::content::join;

/// Maximum depth of recursive removal of leftover directories. A lease directory has only one level.
const MAX_REMOVAL_DEPTH: usize = 4;

/// Removes a file or a directory tree. Backends report different errors when asked to remove a directory as a file, so
/// a successful listing identifies a directory.
pub(super) fn remove_recursively(backend: &dyn RegistryBackend, path: &str) -> BackendResult<()> {
    match ignore_not_found(backend.remove(path)) {
        Err(err) if backend.list(path).is_err() => Err(err),
        Err(_) => remove_dir_tree(backend, path),
        Ok(_) => Ok(()),
    }
}

fn remove_dir_tree(backend: &dyn RegistryBackend, dir: &str) -> BackendResult<()> {
    // Deeper trees were not created by an updater and stay in place.
    let is_deep = dir.matches('/').count() >= MAX_REMOVAL_DEPTH;
    let names = if is_deep { None } else { ignore_not_found(backend.list(dir))? };
    for name in names.unwrap_or_default() {
        remove_recursively(backend, &join(dir, &name))?;
    }
    ignore_not_found(backend.rmdir(dir)).map(drop)
}

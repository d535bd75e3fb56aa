//! Atomic, durable file writes. After a power cut or a kill at any point, a file has either its complete old contents
//! or its complete new contents.

use std::fs::{DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use forest_core::platform::fs::sync_file;
use tempfile::NamedTempFile;

use crate::error::CliError;

/// Atomically replaces the file at `path` with `text` (mode 0600), and syncs it to disk.
pub(crate) fn replace(path: &Path, text: &str) -> Result<(), CliError> {
    replace_bytes(path, text.as_bytes())
}

/// Atomically replaces the file at `path` with `bytes` (mode 0600), and syncs it to disk.
pub(crate) fn replace_bytes(path: &Path, bytes: &[u8]) -> Result<(), CliError> {
    let dir = path.parent().unwrap_or(Path::new("/"));
    let write = || -> io::Result<()> {
        let mut file = NamedTempFile::with_prefix_in(".new.", dir)?;
        file.write_all(bytes)?;
        sync_file(file.as_file())?;
        file.persist(path).map_err(|err| err.error)?;
        sync_file(&File::open(dir)?)
    };
    write().map_err(|err| CliError::local_io("write", path, &err))
}

/// Creates the directory at `path` and any missing parents, with mode 0700.
pub(crate) fn create_private_dir(path: &Path) -> Result<(), CliError> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
        .map_err(|err| CliError::local_io("create the directory", path, &err))
}

/// Removes a directory recursively. A missing directory is not an error.
pub(crate) fn remove_dir_if_exists(path: &Path) -> Result<(), CliError> {
    match std::fs::remove_dir_all(path) {
        Err(err) if err.kind() != io::ErrorKind::NotFound => Err(CliError::local_io("remove", path, &err)),
        _ => Ok(()),
    }
}

//! Atomic, durable file writes. After a power cut or a kill at any point, a file has either its complete old contents
//! or its complete new contents.

use std::fs::{DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use forest_basics::platform::fs::sync_file;
use tempfile::NamedTempFile;

use crate::error::CliError;

/// Atomically replaces the file at `path` with `text` (mode 0600), and syncs it to disk.
pub(crate) fn replace(path: &Path, text: &str) -> Result<(), CliError> {
    replace_with(path, |file| file.write_all(text.as_bytes()))
        .map_err(|err| CliError::local_io("write", path, &err))
}

/// Atomically replaces the file at `path` with a new one (mode 0600) that `fill` has written, and syncs it to disk.
pub(crate) fn replace_with(
    path: &Path,
    fill: impl FnOnce(&mut NamedTempFile) -> io::Result<()>,
) -> io::Result<()> {
    let dir = path.parent().unwrap_or(Path::new("/"));
    let mut file = NamedTempFile::with_prefix_in(".new.", dir)?;
    fill(&mut file)?;
    sync_file(file.as_file())?;
    // Linux refuses to execute a file that is open for writing, so close it before it gets its name.
    file.into_temp_path().persist(path)?;
    sync_file(&File::open(dir)?)
}

/// Like [`replace`], but first creates any missing parent directories, with mode 0700.
pub(crate) fn replace_in_private_dir(path: &Path, text: &str) -> Result<(), CliError> {
    path.parent().map_or(Ok(()), create_private_dir)?;
    replace(path, text)
}

/// Creates the directory at `path` and any missing parents, with mode 0700.
pub(crate) fn create_private_dir(path: &Path) -> Result<(), CliError> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
        .map_err(|err| CliError::local_io("create the directory", path, &err))
}

/// Reads a text file. A missing file is not an error.
pub(crate) fn read_if_exists(path: &Path) -> Result<Option<String>, CliError> {
    match std::fs::read_to_string(path) {
        Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some).map_err(|err| CliError::local_io("read", path, &err)),
    }
}

/// Removes a file. A missing file is not an error.
pub(crate) fn remove_file_if_exists(path: &Path) -> Result<(), CliError> {
    match std::fs::remove_file(path) {
        Err(err) if err.kind() != io::ErrorKind::NotFound => Err(CliError::local_io("remove", path, &err)),
        _ => Ok(()),
    }
}

/// Removes a directory recursively. A missing directory is not an error.
pub(crate) fn remove_dir_if_exists(path: &Path) -> Result<(), CliError> {
    match std::fs::remove_dir_all(path) {
        Err(err) if err.kind() != io::ErrorKind::NotFound => Err(CliError::local_io("remove", path, &err)),
        _ => Ok(()),
    }
}

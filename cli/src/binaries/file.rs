//! Reads the file of a binary.

use std::path::Path;

use crate::binaries::download::MAX_DOWNLOAD_BYTES;
use crate::error::CliError;

/// Reads a binary into memory.
///
/// # Errors
/// Fails with `local_state` if the file cannot be read, and with `usage` if it is larger than any download may be.
pub(crate) fn read_binary(path: &Path) -> Result<Vec<u8>, CliError> {
    let read_error = |err| CliError::local_io("read", path, &err);
    let metadata = std::fs::metadata(path).map_err(read_error)?;
    let problem = if !metadata.is_file() {
        "is not a regular file".to_owned()
    } else if metadata.len() > MAX_DOWNLOAD_BYTES as u64 {
        format!("exceeds the limit of {} MiB for a binary", MAX_DOWNLOAD_BYTES >> 20)
    } else {
        return std::fs::read(path).map_err(read_error);
    };
    Err(CliError::usage(format!("{} {problem}", path.display()))
        .with_next("check that this is the right file"))
}

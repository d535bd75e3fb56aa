//! Checks the [format version](forest_basics::format_version) of the files on the share. The registry's `version` key is not
//! used for this, because other programs write it too.
//!
//! A file in another format is not corrupt. It must never be quarantined, restored from a copy or updated, so it is
//! reported as a failed read before it is parsed.

use forest_basics::format_version;

use crate::backend::{
    BackendResult, RegistryBackend, RegistryBackendError, RegistryBackendErrorKind, RegistryBackendOp,
};

/// Fails with [`RegistryBackendErrorKind::UnknownFormat`] if `bytes`, the content of the file `path`, have a format newer
/// than `newest_format`.
pub(super) fn check_format_version(
    backend: &dyn RegistryBackend,
    path: &str,
    bytes: &[u8],
    newest_format: u64,
) -> BackendResult<()> {
    format_version::check_json(bytes, newest_format).map_err(|err| RegistryBackendError {
        op: RegistryBackendOp::Read,
        path: backend.display_path(path),
        kind: RegistryBackendErrorKind::UnknownFormat,
        source: err.into(),
    })
}

//! The format version of the documents on the share: the registry and each forest's cluster record.
//!
//! A document declares its format with the integer `format_version` in its root object. Without that key it has format
//! 1, which is also what the Go tool writes. The registry's `version` key is not used for this, because other programs
//! write it too.
//!
//! A document in another format is not corrupt. It must never be quarantined, restored from a copy or updated, so it is
//! reported as a failed read before it is parsed.

use serde::Deserialize;

use super::door::{Door, DoorError, Kind, Op};

/// The only format that this build reads and writes.
const SUPPORTED_VERSION: u64 = 1;

#[derive(Deserialize)]
struct Header {
    format_version: u64,
}

/// Checks the format that `bytes`, the content of the file `path`, declare.
///
/// # Errors
/// [`Kind::UnknownFormat`] for another version. Invalid JSON passes, and is left to the document's own parser.
pub(super) fn check(door: &dyn Door, path: &str, bytes: &[u8]) -> Result<(), DoorError> {
    // serde would also read the array `[2]` as a `Header`.
    let is_object = bytes.trim_ascii_start().starts_with(b"{");
    match serde_json::from_slice(bytes) {
        Ok(Header { format_version }) if is_object && format_version != SUPPORTED_VERSION => Err(DoorError {
            op: Op::Read,
            path: door.shown(path),
            kind: Kind::UnknownFormat,
            source: format!(
                "it has format {format_version}, but this build reads only format {SUPPORTED_VERSION}"
            )
            .into(),
        }),
        _ => Ok(()),
    }
}

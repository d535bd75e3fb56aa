//! The format version of the documents on the share: the registry and each forest's cluster record.
//!
//! A document declares its format with the integer `format_version` in its root object. Without that key it has format
//! 1, which is also what the Go tool writes. The registry's `version` key is not used for this, because other programs
//! write it too.
//!
//! A document in another format is not corrupt. It must never be quarantined, restored from a copy or updated, so it is
//! reported as a failed read before it is parsed.

use std::fmt;

use serde::Deserializer as _;
use serde::de::{IgnoredAny, MapAccess, Visitor};
use serde_json::Value;

use super::backend::{RegistryBackend, RegistryBackendError, RegistryBackendErrorKind, RegistryBackendOp};

/// The only format version of shared documents that this build reads and writes.
const SUPPORTED_VERSION: u64 = 1;

/// Finds a `format_version` other than [`SUPPORTED_VERSION`] in the root object.
///
/// A derived `Deserialize` would fail on a repeated key, and the document would then pass as invalid JSON.
struct FormatVersionVisitor;

impl<'de> Visitor<'de> for FormatVersionVisitor {
    type Value = Option<Value>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a JSON object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut root: A) -> Result<Self::Value, A::Error> {
        let mut unsupported = None;
        while let Some(key) = root.next_key::<String>()? {
            if key == "format_version" {
                let version: Value = root.next_value()?;
                if version != SUPPORTED_VERSION {
                    unsupported = Some(version);
                }
            } else {
                root.next_value::<IgnoredAny>()?;
            }
        }
        Ok(unsupported)
    }
}

/// Checks the format that `bytes`, the content of the file `path`, declare.
///
/// # Errors
/// [`RegistryBackendErrorKind::UnknownFormat`] if `format_version` is present and is not the integer 1. Invalid JSON passes,
/// and is left to the document's own parser.
pub(super) fn check_format_version(
    backend: &dyn RegistryBackend,
    path: &str,
    bytes: &[u8],
) -> Result<(), RegistryBackendError> {
    let mut parser = serde_json::Deserializer::from_slice(bytes);
    let (Ok(Some(version)), Ok(())) = (parser.deserialize_map(FormatVersionVisitor), parser.end()) else {
        return Ok(());
    };
    // Any node can write the value, so the message limits its length.
    let version = version.to_string();
    let message =
        format!("the file has format {version:.40}, but this build reads only format {SUPPORTED_VERSION}");
    Err(RegistryBackendError {
        op: RegistryBackendOp::Read,
        path: backend.display_path(path),
        kind: RegistryBackendErrorKind::UnknownFormat,
        source: message.into(),
    })
}

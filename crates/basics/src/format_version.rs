//! The key with which a JSON or YAML file declares its format. A file without it has format 1.
//!
//! A reader checks the version before it parses anything else. Otherwise the work of a later release would look damaged,
//! and might be repaired. `docs/reference/compatibility.md` lists all formats.

use std::fmt;

use memchr::memmem;
use serde::Deserializer as _;
use serde::de::{IgnoredAny, MapAccess, Visitor};
use serde_json::Value;

/// The top-level key that holds the version.
pub const KEY: &str = "format_version";
/// The version of every file that has only one.
pub const SUPPORTED_VERSION: u64 = 1;

/// Error returned for a file that declares another format. Any node can write the value, so the message limits its
/// length.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the file has format {found:.40}, but this build reads only format {}", describe_supported(*.newest))]
pub struct UnsupportedFormat {
    found: String,
    newest: u64,
}

fn describe_supported(newest: u64) -> String {
    if newest == SUPPORTED_VERSION { newest.to_string() } else { format!("{newest} and earlier ones") }
}

/// Checks a `version` as it is written in a file.
///
/// # Errors
/// Fails for any version other than the supported one.
pub fn check(version: &str) -> Result<(), UnsupportedFormat> {
    if version.parse() == Ok(SUPPORTED_VERSION) {
        return Ok(());
    }
    Err(UnsupportedFormat { found: version.to_owned(), newest: SUPPORTED_VERSION })
}

/// Checks the format that a JSON file declares. Invalid JSON passes, and is left to the file's own parser.
///
/// # Errors
/// Fails if [`KEY`] is present and is not an integer from 1 to `newest`.
pub fn check_json(bytes: &[u8], newest: u64) -> Result<(), UnsupportedFormat> {
    // Most files lack the key, which JSON can spell only literally or with Unicode escapes. They are read very often.
    if [KEY, "\\u"].iter().all(|text| memmem::find(bytes, text.as_bytes()).is_none()) {
        return Ok(());
    }
    let mut parser = serde_json::Deserializer::from_slice(bytes);
    match (parser.deserialize_map(FormatVersionVisitor { newest }), parser.end()) {
        (Ok(Some(version)), Ok(())) => Err(UnsupportedFormat { found: version.to_string(), newest }),
        _ => Ok(()),
    }
}

/// Finds a `format_version` that is not supported in the root object.
///
/// A derived `Deserialize` would fail on a repeated key, and the file would then pass as invalid JSON.
struct FormatVersionVisitor {
    newest: u64,
}

impl<'de> Visitor<'de> for FormatVersionVisitor {
    type Value = Option<Value>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a JSON object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut root: A) -> Result<Self::Value, A::Error> {
        let mut unsupported = None;
        while let Some(key) = root.next_key::<String>()? {
            if key == KEY {
                let version: Value = root.next_value()?;
                if !version.as_u64().is_some_and(|version| (1..=self.newest).contains(&version)) {
                    unsupported = Some(version);
                }
            } else {
                root.next_value::<IgnoredAny>()?;
            }
        }
        Ok(unsupported)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_format_is_found_however_its_key_is_spelled() {
        assert!(check_json(br#"{"format_version": 2}"#, 1).is_err());
        assert!(check_json(br#"{"format\u005fversion": 2}"#, 1).is_err());
    }
}

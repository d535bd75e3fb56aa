//! Prepares and reads the disposable copy of a standalone store. It never touches the original.
//!
//! Each stream is moved into an account of its own, where its sources and its mirror find no origin. The temporary
//! server therefore moves no messages between streams, and all snapshots show the same moment: when the old server
//! stopped.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use forest_core::reason::Reason;
use serde_json::Value;

use crate::fault::Fault;
use crate::store_import::preflight::IMPORTABLE_ACCOUNT;

/// The file in which nats-server 2.15 records how far a stream has read its sources. No API reports these positions.
const SOURCE_RECORD_FILE_NAME: &str = "sources.db";
const SOURCE_RECORD_VERSION: u8 = 1;

/// A stream in the copy of the store.
#[derive(Debug, Clone)]
pub struct IsolatedStream {
    /// The account that holds only this stream.
    pub account: String,
    dir: PathBuf,
    /// Whether it is an interest stream that other streams read. See [`remove_sourcing_consumers`].
    pub is_sourced_interest_stream: bool,
}

/// Moves each of the streams `names` into its own account, in the copy whose `store_dir` is `copy`.
///
/// # Errors
/// Fails with `data_dir` if a directory cannot be moved.
pub fn isolate_streams<'a>(
    copy: &Path,
    names: impl Iterator<Item = &'a String>,
) -> Result<BTreeMap<String, IsolatedStream>, Fault> {
    let streams_dir = |account: &str| copy.join("jetstream").join(account).join("streams");
    let mut streams = BTreeMap::new();
    for (index, name) in names.enumerate() {
        let account = format!("store-import-{index}");
        let dir = streams_dir(&account).join(name);
        let is_sourced_interest_stream = fs::create_dir_all(streams_dir(&account))
            .and_then(|()| fs::rename(streams_dir(IMPORTABLE_ACCOUNT).join(name), &dir))
            .and_then(|()| remove_sourcing_consumers(&dir))
            .map_err(|err| {
                Fault::new(Reason::DataDir, format!("failed to prepare {}: {err}", dir.display()))
            })?;
        streams.insert(name.clone(), IsolatedStream { account, dir, is_sourced_interest_stream });
    }
    Ok(streams)
}

/// Removes the consumers through which other streams read an interest stream, if it also has ordinary consumers.
/// Returns whether it is an interest stream that other streams read.
///
/// When a standalone nats-server 2.15.1 loads such a consumer, it deletes the messages that this consumer has
/// acknowledged, although consumers that it loads later still need them. The forest creates these consumers again.
fn remove_sourcing_consumers(stream_dir: &Path) -> io::Result<bool> {
    let metadata = |dir: &Path| -> Value {
        serde_json::from_slice(&fs::read(dir.join("meta.inf")).unwrap_or_default()).unwrap_or_default()
    };
    if metadata(stream_dir)["retention"] != "interest" {
        return Ok(false);
    }
    let consumers = fs::read_dir(stream_dir.join("obs")).into_iter().flatten().flatten();
    let (sourcing, ordinary): (Vec<PathBuf>, Vec<PathBuf>) =
        consumers.map(|entry| entry.path()).partition(|dir| metadata(dir)["sourcing"] == true);
    if !ordinary.is_empty() {
        sourcing.iter().try_for_each(fs::remove_dir_all)?;
    }
    Ok(!sourcing.is_empty())
}

impl IsolatedStream {
    /// Returns the last sourced sequence of each source that the server has a record of, by [`source_key`]. The
    /// temporary server must have stopped, because it completes the record on exit.
    ///
    /// # Errors
    /// Fails with `store_import_refused` if the record exists and cannot be read.
    pub fn read_source_record(&self) -> Result<BTreeMap<String, u64>, Fault> {
        let path = self.dir.join(SOURCE_RECORD_FILE_NAME);
        let refusal = |cause: String| {
            let message = format!("failed to read the source positions in {}: {cause}", path.display());
            Fault::new(Reason::StoreImportRefused, message)
        };
        match fs::read(&path) {
            Ok(bytes) => parse_source_record(&bytes).ok_or_else(|| refusal("unknown format".to_owned())),
            Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(BTreeMap::new()),
            Err(err) => Err(refusal(err.to_string())),
        }
    }
}

/// Returns the text by which the server identifies a source of the same account, in its record and in the
/// `Nats-Stream-Source` header: the origin, the filters and the destinations, separated by spaces.
pub fn source_key(source: &Value) -> String {
    fn subject(value: &Value) -> &str {
        value.as_str().filter(|subject| !subject.is_empty()).unwrap_or(">")
    }
    let name = source["name"].as_str().unwrap_or_default();
    match source["subject_transforms"].as_array().filter(|transforms| !transforms.is_empty()) {
        Some(transforms) => {
            let join = |key: &str| {
                transforms.iter().map(|transform| subject(&transform[key])).collect::<Vec<_>>().join("\x0c")
            };
            format!("{name} {} {}", join("src"), join("dest"))
        }
        None => format!("{name} {} >", subject(&source["filter_subject"])),
    }
}

/// Parses a version byte, an entry count and a stream sequence (eight bytes each, little-endian), and then each entry's
/// key, sequence and origin identity. Sequences and string lengths in entries are LEB128 numbers.
fn parse_source_record(bytes: &[u8]) -> Option<BTreeMap<String, u64>> {
    let mut rest = bytes.strip_prefix(&[SOURCE_RECORD_VERSION])?.get(16..)?;
    let mut positions = BTreeMap::new();
    while !rest.is_empty() {
        let key = take_string(&mut rest)?;
        let sequence = take_number(&mut rest)?;
        take_string(&mut rest)?;
        // The server writes 0 for a source of which it has seen no message.
        if sequence > 0 {
            positions.insert(key, sequence);
        }
    }
    Some(positions)
}

fn take_number(bytes: &mut &[u8]) -> Option<u64> {
    let length = bytes.iter().take(10).position(|byte| byte & 0x80 == 0)? + 1;
    let (number, rest) = bytes.split_at_checked(length)?;
    *bytes = rest;
    Some(number.iter().rev().fold(0, |value, byte| (value << 7) | u64::from(byte & 0x7f)))
}

fn take_string(bytes: &mut &[u8]) -> Option<String> {
    let length = usize::try_from(take_number(bytes)?).ok()?;
    let (text, rest) = bytes.split_at_checked(length)?;
    *bytes = rest;
    Some(String::from_utf8_lossy(text).into_owned())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn source_record_of_nats_server_2_15_is_keyed_like_the_configured_sources() {
        let record = b"\x01\x02\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0\
            \x11O O.0\x0cO.1 t.0\x0ct.1\x06\x083CudiC5t\x07O O.0 >\xac\x02\x00";
        let transforms = json!([{"src": "O.0", "dest": "t.0"}, {"src": "O.1", "dest": "t.1"}]);
        let expected = [
            (source_key(&json!({"name": "O", "subject_transforms": transforms})), 6),
            (source_key(&json!({"name": "O", "filter_subject": "O.0"})), 300),
        ];
        assert_eq!(parse_source_record(record), Some(expected.into()));
        assert_eq!(parse_source_record(&record[..record.len() - 1]), None);
    }
}

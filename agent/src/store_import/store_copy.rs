//! Prepares and reads the disposable copy of a standalone store. It never touches the original.
//!
//! Each stream is moved into an account of its own, where its sources and its mirror find no origin. The temporary
//! server therefore moves no messages between streams, and all snapshots show the same moment: when the old server
//! stopped.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use forest_core::reason::Reason;
use serde_json::Value;

use crate::backup::data::format::varint::take_unsigned;
use crate::engine::store::STORE_SUBDIR;
use crate::engine_dir::{EngineOwnedDir, if_exists};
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
    /// The copy's `store_dir`.
    copy: Arc<EngineOwnedDir>,
    /// The stream's directory, relative to the copy.
    path: String,
    /// Whether it is an interest stream that other streams read. See [`remove_sourcing_consumers`].
    pub is_sourced_interest_stream: bool,
}

/// Moves each of the streams `names` into its own account, in the copy whose `store_dir` is `copy`.
///
/// # Errors
/// Fails with `data_dir` if a directory cannot be moved.
pub fn isolate_streams<'a>(
    copy: &Arc<EngineOwnedDir>,
    names: impl Iterator<Item = &'a String>,
) -> Result<BTreeMap<String, IsolatedStream>, Fault> {
    let move_stream = |name: &str, account: &str| {
        let accounts = copy.subdir(STORE_SUBDIR)?;
        let target = accounts.create_subdir(account)?.create_subdir("streams")?;
        accounts.subdir(&format!("{IMPORTABLE_ACCOUNT}/streams"))?.rename(name, &target, name)?;
        if_exists(target.subdir(name))?.map_or(Ok(false), |dir| remove_sourcing_consumers(&dir))
    };
    let mut streams = BTreeMap::new();
    for (index, name) in names.enumerate() {
        let account = format!("store-import-{index}");
        let path = format!("{STORE_SUBDIR}/{account}/streams/{name}");
        let is_sourced_interest_stream = move_stream(name, &account).map_err(|err| {
            let dir = copy.untrusted_path().join(&path);
            Fault::new(Reason::DataDir, format!("failed to prepare {}: {err}", dir.display()))
        })?;
        let stream = IsolatedStream { account, copy: Arc::clone(copy), path, is_sourced_interest_stream };
        streams.insert(name.clone(), stream);
    }
    Ok(streams)
}

/// Removes the consumers through which other streams read an interest stream, if it also has ordinary consumers.
/// Returns whether it is an interest stream that other streams read.
///
/// When a standalone nats-server 2.15.1 loads such a consumer, it deletes the messages that this consumer has
/// acknowledged, although consumers that it loads later still need them. The forest creates these consumers again.
fn remove_sourcing_consumers(stream_dir: &EngineOwnedDir) -> io::Result<bool> {
    let metadata = |path: &str| -> Value {
        serde_json::from_slice(&stream_dir.read(path).unwrap_or_default()).unwrap_or_default()
    };
    if metadata("meta.inf")["retention"] != "interest" {
        return Ok(false);
    }
    let Some(consumers) = if_exists(stream_dir.subdir("obs"))? else { return Ok(false) };
    let is_sourcing = |name: &String| metadata(&format!("obs/{name}/meta.inf"))["sourcing"] == true;
    let (sourcing, ordinary): (Vec<String>, Vec<String>) =
        consumers.list()?.into_iter().partition(is_sourcing);
    if !ordinary.is_empty() {
        sourcing.iter().try_for_each(|name| consumers.remove(name))?;
    }
    Ok(!sourcing.is_empty())
}

impl IsolatedStream {
    /// Returns the last sourced sequence of each source that the server has a record of, by [`crate::backup::data::sources::source_key`]. The
    /// temporary server must have stopped, because it completes the record on exit.
    ///
    /// # Errors
    /// Fails with `store_import_refused` if the record exists and cannot be read.
    pub fn read_source_record(&self) -> Result<BTreeMap<String, u64>, Fault> {
        let file = format!("{}/{SOURCE_RECORD_FILE_NAME}", self.path);
        let path = self.copy.untrusted_path().join(&file);
        let refusal = |cause: String| {
            let message = format!("failed to read the source positions in {}: {cause}", path.display());
            Fault::new(Reason::StoreImportRefused, message)
        };
        match self.copy.read(&file) {
            Ok(bytes) => parse_source_record(&bytes).ok_or_else(|| refusal("unknown format".to_owned())),
            Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(BTreeMap::new()),
            Err(err) => Err(refusal(err.to_string())),
        }
    }
}

/// Parses a version byte, an entry count and a stream sequence (eight bytes each, little-endian), and then each entry's
/// key, sequence and origin identity. Sequences and string lengths in entries are LEB128 numbers.
fn parse_source_record(bytes: &[u8]) -> Option<BTreeMap<String, u64>> {
    let mut rest = bytes.strip_prefix(&[SOURCE_RECORD_VERSION])?.get(16..)?;
    let mut positions = BTreeMap::new();
    while !rest.is_empty() {
        let key = take_string(&mut rest)?;
        let sequence = take_unsigned(&mut rest)?;
        take_string(&mut rest)?;
        // The server writes 0 for a source of which it has seen no message.
        if sequence > 0 {
            positions.insert(key, sequence);
        }
    }
    Some(positions)
}

fn take_string(bytes: &mut &[u8]) -> Option<String> {
    let length = usize::try_from(take_unsigned(bytes)?).ok()?;
    let (text, rest) = bytes.split_at_checked(length)?;
    *bytes = rest;
    Some(String::from_utf8_lossy(text).into_owned())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::backup::data::sources::source_key;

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

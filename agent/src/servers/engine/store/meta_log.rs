//! Recognizes transient consumers whose only server is dead. It only reads files.
//!
//! The JetStream API gives no more than the name of such a consumer, but every server has its configuration in the log
//! of the meta group. That format is internal (checked with 2.12.8 and 2.15.1). A consumer that is not found there, as in
//! an encrypted store, stays unknown and therefore counts as data.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use forest_core::nats::account::unqualified;
use forest_core::nats::monitor::ConsumerInfo;
use forest_core::streams::{ConsumerSettings, StreamInventory};
use forest_host::engine_dir::EngineOwnedDir;
use memchr::memmem;
use serde_json::{Deserializer, json};

/// Limit for the log blocks, and again for the snapshot. The engine chooses their sizes.
const MAX_BYTES: usize = 32 << 20;
/// Starts a compressed entry, with which a restore assigns a consumer.
const COMPRESSED_ENTRY_MARKER: &[u8] = b"\xff\x06\x00\x00S2sTwO";
/// Size of the term and the index with which a snapshot starts.
const SNAPSHOT_POSITION_BYTES: usize = 16;
const SNAPSHOT_CHECKSUM_BYTES: usize = 8;

/// The meta group's snapshot and its later entries. Each consumer assignment in them is a JSON object.
#[derive(Debug)]
pub struct MetaGroupLog(Vec<u8>);

impl MetaGroupLog {
    /// Reads the log of the server whose `store_dir` is given. It blocks on the disk.
    ///
    /// # Errors
    /// Fails if a file cannot be read, as when the server has just compacted the log.
    pub fn read(store_dir: &Path) -> io::Result<Self> {
        let dir = EngineOwnedDir::open(store_dir)?.subdir(super::META_GROUP_SUBDIR)?;
        // Entries move from the blocks into a snapshot, so none is missed if the blocks are read first.
        let blocks = read_numbered_files(&dir.subdir("msgs")?, |name| name.strip_suffix(".blk"))?;
        let snapshots = read_numbered_files(&dir.subdir("snapshots")?, |name| name.rsplit('.').next())?;
        let snapshot = snapshots.last().and_then(|file| decode_snapshot(file));
        Ok(Self::new(snapshot.into_iter().chain(blocks).collect::<Vec<_>>().concat()))
    }

    fn new(mut bytes: Vec<u8>) -> Self {
        // A compressed entry is not searched, and may have given an earlier name to a durable consumer.
        bytes.drain(..memmem::rfind(&bytes, COMPRESSED_ENTRY_MARKER).unwrap_or_default());
        Self(bytes)
    }

    /// Adds the settings of the offline consumers that are certain to be transient.
    pub fn identify_transient_consumers(&self, inventory: &mut StreamInventory) {
        for stream in &mut inventory.streams {
            for consumer in stream.consumers.iter_mut().filter(|consumer| consumer.settings.is_none()) {
                consumer.settings = self.transient_settings(&stream.name, &consumer.name);
            }
        }
    }

    /// Returns a consumer's settings if every assignment with its name is transient, at any time and in any account.
    fn transient_settings(&self, stream: &str, name: &str) -> Option<ConsumerSettings> {
        let prefix = format!(r#""name":{},"stream":{},"consumer":"#, json!(name), json!(unqualified(stream)));
        let mut latest = None;
        for start in memmem::find_iter(&self.0, &prefix) {
            let config =
                Deserializer::from_slice(&self.0[start + prefix.len()..]).into_iter().next()?.ok()?;
            let info = ConsumerInfo { name: name.to_owned(), config, ..ConsumerInfo::default() };
            let settings = ConsumerSettings::from_info(&info, Some(stream));
            if !settings.is_transient() {
                return None;
            }
            latest = Some(settings);
        }
        latest
    }
}

/// Reads the files of `dir` in whose names `number_in` finds a number, in the order of those numbers.
fn read_numbered_files(
    dir: &EngineOwnedDir,
    number_in: fn(&str) -> Option<&str>,
) -> io::Result<Vec<Vec<u8>>> {
    let numbered =
        dir.list()?.into_iter().filter_map(|name| Some((number_in(&name)?.parse::<u64>().ok()?, name)));
    let mut files = Vec::new();
    let mut remaining_bytes = MAX_BYTES;
    for (_, name) in numbered.collect::<BTreeSet<_>>() {
        let file = dir.read(&name)?;
        remaining_bytes = remaining_bytes.checked_sub(file.len()).ok_or(io::ErrorKind::FileTooLarge)?;
        files.push(file);
    }
    Ok(files)
}

/// Returns the assignments in a snapshot file. They are one S2 block between the list of peers and the checksum.
fn decode_snapshot(file: &[u8]) -> Option<Vec<u8>> {
    let (peers_length, rest) = file.get(SNAPSHOT_POSITION_BYTES..)?.split_first_chunk()?;
    let start = usize::try_from(u32::from_le_bytes(*peers_length)).ok()?;
    let block = rest.get(start..rest.len().checked_sub(SNAPSHOT_CHECKSUM_BYTES)?)?;
    let (decoded_bytes, _) = minlz::decode_len(block).ok()?;
    if decoded_bytes <= MAX_BYTES { minlz::decode(block).ok() } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_that_may_also_belong_to_a_durable_consumer_is_not_transient() {
        let ephemeral = &br#"{"name":"c","stream":"S","consumer":{"ack_policy":"none"},"group":{}}"#[..];
        let durable = &br#"{"name":"c","stream":"S","consumer":{"durable_name":"c"},"group":{}}"#[..];
        let is_transient =
            |entries: &[&[u8]]| MetaGroupLog::new(entries.concat()).transient_settings("S", "c").is_some();

        assert!(is_transient(&[COMPRESSED_ENTRY_MARKER, ephemeral]));
        assert!(!is_transient(&[]));
        assert!(!is_transient(&[durable, ephemeral]));
        assert!(!is_transient(&[ephemeral, &durable[..40]]));
        assert!(!is_transient(&[ephemeral, COMPRESSED_ENTRY_MARKER]));
    }
}

//! Infers from the files of a JetStream store which server versions wrote it and which can read it. This module only
//! reads.

use std::io::{ErrorKind, Read as _};
use std::path::Path;

use forest_basics::fault::Fault;
use forest_basics::version::NatsVersion;
use forest_core::nats::account::qualify;
use forest_core::nats::monitor::StorageType;
use forest_host::engine_dir::{EngineOwnedDir, ListingBudget};
use serde_json::Value;

use crate::servers::engine::store;

/// JSON pointer to the JetStream API level that a stream or consumer requires, in its metadata file.
const REQUIRED_LEVEL_POINTER: &str = "/metadata/_nats.req.level";
/// First byte of an unencrypted JetStream index file. The format version follows it (measured up to 2.15.1).
const INDEX_MAGIC_BYTE: u8 = 11;

/// The facts in the metadata file of a stream or consumer. The file itself is not kept, because it may be large.
#[derive(Debug, Clone, Copy)]
struct StoredAssetFacts {
    /// The required JetStream API level. It is 0 if none is recorded, and the maximum if it is not a number.
    required_level: u32,
    /// The bytes that a file stream reserves with `max_bytes`.
    reserved_bytes: u64,
}

impl StoredAssetFacts {
    fn read(asset_dir: &EngineOwnedDir) -> Option<Self> {
        let metadata: Value = serde_json::from_slice(&asset_dir.read("meta.inf").ok()?).ok()?;
        let level = metadata.pointer(REQUIRED_LEVEL_POINTER).and_then(Value::as_str);
        // A consumer's metadata has a `max_bytes` too, which limits a pull request. Only a stream's has `storage`.
        let is_file_stream = metadata["storage"] == serde_json::json!(StorageType::File);
        let max_bytes = if is_file_stream { metadata["max_bytes"].as_u64() } else { None };
        Some(Self {
            required_level: level.map_or(0, |level| level.parse().unwrap_or(u32::MAX)),
            reserved_bytes: max_bytes.unwrap_or_default(),
        })
    }
}

/// Returns a lower bound for the newest nats-server version that wrote the store.
///
/// Returns `None` if nothing shows a writer of 2.12 or newer. Every supported server can read such a store.
pub fn min_writer_version(dir: &Path) -> Result<Option<NatsVersion>, Fault> {
    let writer_from_level = |facts: StoredAssetFacts| match facts.required_level {
        0 | 1 | u32::MAX => None,
        2 | 3 => Some(NatsVersion::new(2, 12, 0)),
        4 => Some(NatsVersion::new(2, 14, 0)),
        _ => Some(NatsVersion::new(2, 15, 0)),
    };
    let from_metadata =
        read_metadata(dir)?.into_iter().filter_map(|(_, facts)| writer_from_level(facts?)).max();
    let from_indexes = message_dirs(dir)?.filter_map(|msgs_dir| writer_from_index(dir, &msgs_dir)).max();
    Ok(from_metadata.max(from_indexes))
}

/// Returns the message directories of all streams and Raft groups, relative to `dir`.
fn message_dirs(dir: &Path) -> Result<impl Iterator<Item = String>, Fault> {
    let mut budget = ListingBudget::default();
    let streams = store::list_streams(dir, &mut budget)?.into_iter().flat_map(|(account, streams)| {
        streams.into_iter().map(move |stream| format!("jetstream/{account}/streams/{stream}/msgs"))
    });
    let groups = store::list_subdir(dir, "jetstream/$SYS/_js_", &mut budget)?;
    Ok(streams.chain(groups.into_iter().map(|group| format!("jetstream/$SYS/_js_/{group}/msgs"))))
}

/// Infers which nats-server version wrote a stream from the format of its index file. A server rewrites it every few
/// minutes for all streams.
fn writer_from_index(dir: &Path, msgs_dir: &str) -> Option<NatsVersion> {
    let mut header = [0; 2];
    store::open_subdir(dir, msgs_dir).ok()??.open_file("index.db").ok()?.read_exact(&mut header).ok()?;
    match header {
        [INDEX_MAGIC_BYTE, 3] => Some(NatsVersion::new(2, 12, 0)),
        [INDEX_MAGIC_BYTE, format] if format > 3 => Some(NatsVersion::new(2, 14, 0)),
        // An older format, or an encrypted index.
        _ => None,
    }
}

/// Returns the streams that a server with the JetStream API `level` cannot read, because they or their consumers
/// require a higher level. That includes those whose level is unknown, because their metadata is damaged or encrypted.
pub fn unreadable_streams(dir: &Path, level: u32) -> Result<Vec<String>, Fault> {
    let assets = read_metadata(dir)?.into_iter();
    let matching = assets.filter(|(_, facts)| facts.is_none_or(|facts| facts.required_level > level));
    let mut names: Vec<String> = matching.map(|(name, _)| name).collect();
    names.dedup();
    Ok(names)
}

/// Returns the bytes that the file streams in the store `dir` reserve with `max_bytes`. A stream whose metadata cannot
/// be read is not counted.
///
/// # Errors
/// Fails with `data_dir` if the store cannot be listed.
pub fn reserved_bytes(dir: &Path) -> Result<u64, Fault> {
    let assets = read_metadata(dir)?.into_iter().filter_map(|(_, facts)| facts);
    Ok(assets.map(|facts| facts.reserved_bytes).fold(0, u64::saturating_add))
}

/// Returns the metadata of every stream and consumer with the stream's name, or `None` for unreadable metadata. Names
/// are [qualified](forest_core::nats::account).
fn read_metadata(dir: &Path) -> Result<Vec<(String, Option<StoredAssetFacts>)>, Fault> {
    let mut entries = Vec::new();
    let mut budget = ListingBudget::default();
    let to_fault = |err| store::unreadable_fault(dir, &err);

    for (account, streams) in store::list_streams(dir, &mut budget)? {
        for stream in streams {
            let path = format!("jetstream/{account}/streams/{stream}");
            let name = qualify(&account, &stream);
            let stream_dir = store::open_subdir(dir, &path).ok().flatten();
            budget.charge(&name).map_err(to_fault)?;
            entries.push((name.clone(), stream_dir.as_ref().and_then(StoredAssetFacts::read)));

            let Some(consumers) = stream_dir.and_then(|stream_dir| stream_dir.subdir("obs").ok()) else {
                continue;
            };
            let consumer_names = match consumers.list_within(&mut budget) {
                Err(err) if err.kind() == ErrorKind::OutOfMemory => return Err(to_fault(err)),
                names => names.unwrap_or_default(),
            };

            for consumer in consumer_names {
                budget.charge(&name).map_err(to_fault)?;
                // Skip consumers that have been deleted since the directory was listed.
                let consumer_dir = consumers.subdir(&consumer).ok().filter(|dir| dir.contains("meta.inf"));
                entries.extend(consumer_dir.map(|dir| (name.clone(), StoredAssetFacts::read(&dir))));
            }
        }
    }
    Ok(entries)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn on_disk_stream_metadata_gives_the_writing_server_version_and_required_api_level() {
        let dir = tempfile::tempdir().unwrap();
        let put = |path: &str, text: &str| {
            let path = dir.path().join("jetstream").join(path).join("meta.inf");
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        assert_eq!(
            (min_writer_version(dir.path()), unreadable_streams(dir.path(), 0)),
            (Ok(None), Ok(Vec::new()))
        );
        // Abridged metadata as the servers write it.
        put("$G/streams/OLD", r#"{"name":"OLD","num_replicas":1}"#);
        assert_eq!(min_writer_version(dir.path()), Ok(None));
        put("$G/streams/NEW", r#"{"name":"NEW","compression":"none","metadata":{"_nats.req.level":"0"}}"#);
        assert_eq!(min_writer_version(dir.path()), Ok(None));
        assert_eq!(unreadable_streams(dir.path(), 0), Ok(Vec::new()));
        put("$G/streams/NEW/obs/D", r#"{"metadata":{"_nats.req.level":"1"}}"#);
        put("APP/streams/TTL", r#"{"metadata":{"_nats.req.level":"4"}}"#);
        assert_eq!(unreadable_streams(dir.path(), 0), Ok(vec!["NEW".into(), "APP/TTL".into()]));
        assert_eq!(unreadable_streams(dir.path(), 3), Ok(vec!["APP/TTL".into()]));
        put("APP/streams/SECRET", "encrypted");
        assert_eq!(unreadable_streams(dir.path(), 4), Ok(vec!["APP/SECRET".into()]));
        assert_eq!(min_writer_version(dir.path()), Ok(Some(NatsVersion::new(2, 14, 0))));
    }

    #[test]
    fn stream_index_db_format_version_reveals_that_a_newer_nats_server_opened_the_store() {
        for (log, header, writer) in [
            ("$G/streams/OLD", [11, 1], None),
            ("$G/streams/OLD", [11, 3], Some(NatsVersion::new(2, 12, 0))),
            ("$SYS/_js_/_meta_", [11, 4], Some(NatsVersion::new(2, 14, 0))),
            ("$SYS/_js_/_meta_", [94, 4], None),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let log = dir.path().join("jetstream").join(log).join("msgs");
            fs::create_dir_all(&log).unwrap();
            assert_eq!(min_writer_version(dir.path()), Ok(None));
            fs::write(log.join("index.db"), [&header[..], b"more"].concat()).unwrap();
            assert_eq!(min_writer_version(dir.path()), Ok(writer));
        }
    }
}

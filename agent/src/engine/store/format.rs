//! Infers from the files of a JetStream store which server versions wrote it and which can read it. This module only
//! reads.

use std::fs::{self, File};
use std::io::Read as _;
use std::path::{Path, PathBuf};

use forest_core::version::NatsVersion;
use serde_json::Value;

use crate::engine::store;
use crate::fault::Fault;

/// JSON pointer to the JetStream API level that a stream or consumer requires, in its metadata file.
const REQUIRED_LEVEL_POINTER: &str = "/metadata/_nats.req.level";
/// First byte of an unencrypted JetStream index file. The format version follows it (measured up to 2.15.1).
const INDEX_MAGIC_BYTE: u8 = 11;

/// Returns a lower bound for the newest nats-server version that wrote the store.
///
/// Returns `None` if nothing shows a writer of 2.12 or newer. Every supported server can read such a store.
pub fn min_writer_version(dir: &Path) -> Result<Option<NatsVersion>, Fault> {
    let writer_from_level =
        |metadata: &Value| match metadata.pointer(REQUIRED_LEVEL_POINTER)?.as_str()?.parse::<u32>().ok()? {
            0 | 1 => None,
            2 | 3 => Some(NatsVersion::new(2, 12, 0)),
            4 => Some(NatsVersion::new(2, 14, 0)),
            _ => Some(NatsVersion::new(2, 15, 0)),
        };
    let from_metadata =
        read_metadata(dir)?.iter().filter_map(|(_, metadata)| writer_from_level(metadata.as_ref()?)).max();
    Ok(from_metadata.max(message_dirs(dir)?.iter().filter_map(|msgs_dir| writer_from_index(msgs_dir)).max()))
}

/// Returns the message directories of all streams and Raft groups.
fn message_dirs(dir: &Path) -> Result<Vec<PathBuf>, Fault> {
    let accounts = dir.join("jetstream");
    let streams = store::streams_by_account(dir)?.into_iter().flat_map(|(account, streams)| {
        let streams_dir = accounts.join(account).join("streams");
        streams.into_iter().map(move |stream| streams_dir.join(stream))
    });
    let groups = fs::read_dir(accounts.join("$SYS/_js_")).into_iter().flatten().flatten();
    Ok(streams.chain(groups.map(|group| group.path())).map(|owner_dir| owner_dir.join("msgs")).collect())
}

/// Infers which nats-server version wrote a stream from the format of its index file. A server rewrites it every few
/// minutes for all streams.
fn writer_from_index(msgs_dir: &Path) -> Option<NatsVersion> {
    let mut header = [0; 2];
    File::open(msgs_dir.join("index.db")).ok()?.read_exact(&mut header).ok()?;
    match header {
        [INDEX_MAGIC_BYTE, 3] => Some(NatsVersion::new(2, 12, 0)),
        [INDEX_MAGIC_BYTE, format] if format > 3 => Some(NatsVersion::new(2, 14, 0)),
        // An older format, or an encrypted index.
        _ => None,
    }
}

/// Returns the streams that a server with the JetStream API `level` cannot read, because they or their consumers
/// require a higher level.
pub fn streams_above_level(dir: &Path, level: u32) -> Result<Vec<String>, Fault> {
    streams_matching(dir, |metadata| {
        let required = metadata?.pointer(REQUIRED_LEVEL_POINTER)?.as_str()?;
        Some(required.parse::<u32>().map_or(true, |required| required > level))
    })
}

/// Returns the streams whose required JetStream API level is unknown, because their metadata is damaged or encrypted.
pub fn streams_with_unknown_level(dir: &Path) -> Result<Vec<String>, Fault> {
    streams_matching(dir, |metadata| Some(metadata.is_none()))
}

/// Returns the names of the streams with a metadata file that satisfies `predicate`, without duplicates.
fn streams_matching(
    dir: &Path,
    predicate: impl Fn(Option<&Value>) -> Option<bool>,
) -> Result<Vec<String>, Fault> {
    let matching =
        read_metadata(dir)?.into_iter().filter(|(_, metadata)| predicate(metadata.as_ref()) == Some(true));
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
    // A consumer's metadata has a `max_bytes` too, which limits a pull request. Only a stream's has `storage`.
    let streams = read_metadata(dir)?.into_iter().filter_map(|(_, metadata)| metadata);
    let file_streams = streams.filter(|metadata| metadata["storage"] == "file");
    Ok(file_streams.filter_map(|metadata| metadata["max_bytes"].as_u64()).fold(0, u64::saturating_add))
}

/// Returns the metadata of every stream and consumer with the stream's name, or `None` for unreadable metadata. Names
/// are prefixed with the account unless it is `$G`.
fn read_metadata(dir: &Path) -> Result<Vec<(String, Option<Value>)>, Fault> {
    let read = |path: &Path| serde_json::from_slice(&fs::read(path).ok()?).ok();
    let mut entries = Vec::new();
    for (account, streams) in store::streams_by_account(dir)? {
        for stream in streams {
            let stream_dir = dir.join("jetstream").join(&account).join("streams").join(&stream);
            let name = if account == "$G" { stream } else { format!("{account}/{stream}") };
            entries.push((name.clone(), read(&stream_dir.join("meta.inf"))));
            let consumers = fs::read_dir(stream_dir.join("obs")).into_iter().flatten().flatten();
            // Skip consumers that have been deleted since the directory was listed.
            let consumers = consumers.map(|consumer| consumer.path().join("meta.inf"));
            entries.extend(consumers.filter(|path| path.exists()).map(|path| (name.clone(), read(&path))));
        }
    }
    Ok(entries)
}

#[cfg(test)]
mod tests {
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
            (min_writer_version(dir.path()), streams_above_level(dir.path(), 0)),
            (Ok(None), Ok(Vec::new()))
        );
        // Abridged metadata as the servers write it.
        put("$G/streams/OLD", r#"{"name":"OLD","num_replicas":1}"#);
        assert_eq!(min_writer_version(dir.path()), Ok(None));
        put("$G/streams/NEW", r#"{"name":"NEW","compression":"none","metadata":{"_nats.req.level":"0"}}"#);
        assert_eq!(min_writer_version(dir.path()), Ok(None));
        assert_eq!(streams_above_level(dir.path(), 0), Ok(Vec::new()));
        put("$G/streams/NEW/obs/D", r#"{"metadata":{"_nats.req.level":"1"}}"#);
        put("APP/streams/TTL", r#"{"metadata":{"_nats.req.level":"4"}}"#);
        put("APP/streams/SECRET", "encrypted");
        assert_eq!(streams_above_level(dir.path(), 0), Ok(vec!["NEW".into(), "APP/TTL".into()]));
        assert_eq!(streams_above_level(dir.path(), 3), Ok(vec!["APP/TTL".into()]));
        assert_eq!(streams_with_unknown_level(dir.path()), Ok(vec!["APP/SECRET".into()]));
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

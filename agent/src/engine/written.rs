//! Infers from the files of a JetStream store which server versions wrote it and which can read it. This module only
//! reads.

use std::fs::{self, File};
use std::io::Read as _;
use std::path::{Path, PathBuf};

use forest_core::version::Version;
use serde_json::Value;

use crate::engine::store;
use crate::fault::Fault;

/// JSON pointer to the API level that a stream or consumer requires, in its metadata file.
const LEVEL: &str = "/metadata/_nats.req.level";
/// First byte of an unencrypted index file. The format version follows it (measured up to 2.15.1).
const INDEX: u8 = 11;

/// Returns a lower bound for the newest version that wrote the store.
///
/// Returns `None` if nothing shows a writer of 2.12 or newer. Every supported server can read such a store.
pub fn at_least(dir: &Path) -> Result<Option<Version>, Fault> {
    let told = |note: &Value| match note.pointer(LEVEL)?.as_str()?.parse::<u32>().ok()? {
        0 | 1 => None,
        2 | 3 => Some(Version::new(2, 12, 0)),
        4 => Some(Version::new(2, 14, 0)),
        _ => Some(Version::new(2, 15, 0)),
    };
    let by_notes = notes(dir)?.iter().filter_map(|(_, note)| told(note.as_ref()?)).max();
    Ok(by_notes.max(logs(dir)?.iter().filter_map(|log| of_index(log)).max()))
}

/// Returns the message directories of all streams and Raft groups.
fn logs(dir: &Path) -> Result<Vec<PathBuf>, Fault> {
    let accounts = dir.join("jetstream");
    let streams = store::streams(dir)?.into_iter().flat_map(|(account, streams)| {
        let at = accounts.join(account).join("streams");
        streams.into_iter().map(move |stream| at.join(stream))
    });
    let groups = fs::read_dir(accounts.join("$SYS/_js_")).into_iter().flatten().flatten();
    Ok(streams.chain(groups.map(|group| group.path())).map(|log| log.join("msgs")).collect())
}

/// Derives the writer from the format of the index file. A server rewrites it every few minutes for all streams.
fn of_index(log: &Path) -> Option<Version> {
    let mut head = [0; 2];
    File::open(log.join("index.db")).ok()?.read_exact(&mut head).ok()?;
    match head {
        [INDEX, 3] => Some(Version::new(2, 12, 0)),
        [INDEX, format] if format > 3 => Some(Version::new(2, 14, 0)),
        // An older format, or an encrypted index.
        _ => None,
    }
}

/// Returns the streams that a server with the JetStream API `level` cannot read, because they or their consumers
/// require a higher level.
pub fn above(dir: &Path, level: u32) -> Result<Vec<String>, Fault> {
    of_notes(dir, |note| {
        let needs = note?.pointer(LEVEL)?.as_str()?;
        Some(needs.parse::<u32>().map_or(true, |needs| needs > level))
    })
}

/// Returns the streams whose required API level is unknown, because their metadata is damaged or encrypted.
pub fn untold(dir: &Path) -> Result<Vec<String>, Fault> {
    of_notes(dir, |note| Some(note.is_none()))
}

/// Returns the names of the streams with a metadata file that satisfies `predicate`, without duplicates.
fn of_notes(dir: &Path, is_meant: impl Fn(Option<&Value>) -> Option<bool>) -> Result<Vec<String>, Fault> {
    let meant = notes(dir)?.into_iter().filter(|(_, note)| is_meant(note.as_ref()) == Some(true));
    let mut names: Vec<String> = meant.map(|(name, _)| name).collect();
    names.dedup();
    Ok(names)
}

/// Returns the metadata of every stream and consumer with the stream's name, or `None` for unreadable metadata. Names
/// are prefixed with the account unless it is `$G`.
fn notes(dir: &Path) -> Result<Vec<(String, Option<Value>)>, Fault> {
    let read = |path: &Path| serde_json::from_slice(&fs::read(path).ok()?).ok();
    let mut notes = Vec::new();
    for (account, streams) in store::streams(dir)? {
        for stream in streams {
            let at = dir.join("jetstream").join(&account).join("streams").join(&stream);
            let name = if account == "$G" { stream } else { format!("{account}/{stream}") };
            notes.push((name.clone(), read(&at.join("meta.inf"))));
            let consumers = fs::read_dir(at.join("obs")).into_iter().flatten().flatten();
            // Skip consumers that have been deleted since the directory was listed.
            let consumers = consumers.map(|consumer| consumer.path().join("meta.inf"));
            notes.extend(consumers.filter(|note| note.exists()).map(|note| (name.clone(), read(&note))));
        }
    }
    Ok(notes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stream_metadata_gives_the_writer_version_and_required_api_level() {
        let dir = tempfile::tempdir().unwrap();
        let put = |path: &str, text: &str| {
            let path = dir.path().join("jetstream").join(path).join("meta.inf");
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        assert_eq!((at_least(dir.path()), above(dir.path(), 0)), (Ok(None), Ok(Vec::new())));
        // Abridged metadata as the servers write it.
        put("$G/streams/OLD", r#"{"name":"OLD","num_replicas":1}"#);
        assert_eq!(at_least(dir.path()), Ok(None));
        put("$G/streams/NEW", r#"{"name":"NEW","compression":"none","metadata":{"_nats.req.level":"0"}}"#);
        assert_eq!(at_least(dir.path()), Ok(None));
        assert_eq!(above(dir.path(), 0), Ok(Vec::new()));
        put("$G/streams/NEW/obs/D", r#"{"metadata":{"_nats.req.level":"1"}}"#);
        put("APP/streams/TTL", r#"{"metadata":{"_nats.req.level":"4"}}"#);
        put("APP/streams/SECRET", "encrypted");
        assert_eq!(above(dir.path(), 0), Ok(vec!["NEW".into(), "APP/TTL".into()]));
        assert_eq!(above(dir.path(), 3), Ok(vec!["APP/TTL".into()]));
        assert_eq!(untold(dir.path()), Ok(vec!["APP/SECRET".into()]));
        assert_eq!(at_least(dir.path()), Ok(Some(Version::new(2, 14, 0))));
    }

    #[test]
    fn index_format_shows_that_a_newer_server_opened_the_stream() {
        for (log, head, writer) in [
            ("$G/streams/OLD", [11, 1], None),
            ("$G/streams/OLD", [11, 3], Some(Version::new(2, 12, 0))),
            ("$SYS/_js_/_meta_", [11, 4], Some(Version::new(2, 14, 0))),
            ("$SYS/_js_/_meta_", [94, 4], None),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let log = dir.path().join("jetstream").join(log).join("msgs");
            fs::create_dir_all(&log).unwrap();
            assert_eq!(at_least(dir.path()), Ok(None));
            fs::write(log.join("index.db"), [&head[..], b"more"].concat()).unwrap();
            assert_eq!(at_least(dir.path()), Ok(writer));
        }
    }
}

//! Inspects a JetStream store on disk, and moves it aside when a new one is needed. A store is never deleted.

pub mod downgrade_guard;
pub mod format;
pub(super) mod log_versions;
pub mod options;
pub mod options_file;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use forest_core::reason::Reason;

use crate::fault::Fault;

/// Subdirectory that a nats-server creates in its `store_dir`.
const STORE_SUBDIR: &str = "jetstream";
/// Location of the meta group's data, relative to `store_dir`.
const META_GROUP_SUBDIR: &str = "jetstream/$SYS/_js_/_meta_";

/// The kind of data in a JetStream store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JetStreamStoreContentKind {
    /// The JetStream store has no streams and no meta group data.
    Empty,
    /// The store was initialized by a server in cluster mode, but with no meta group log or snapshot. The server never
    /// joined, or a power cut lost its last writes.
    NeverJoined,
    /// The store of a meta group member.
    Clustered,
    /// The store holds the streams of a standalone server. A clustered server would delete them.
    Standalone,
}

/// Classifies the store in `dir`, which is a server's `store_dir`.
///
/// # Errors
/// Fails with `data_dir` if the store cannot be read, because it must not be mistaken for an empty one.
pub fn classify(dir: &Path) -> Result<JetStreamStoreContentKind, Fault> {
    let root = dir.join(STORE_SUBDIR);
    let meta = dir.join(META_GROUP_SUBDIR);
    if fs::exists(&meta).map_err(|err| unreadable_fault(&root, &err))? {
        let joined = has_raft_data(&meta.join("msgs"))? || has_raft_data(&meta.join("snapshots"))?;
        return Ok(if joined {
            JetStreamStoreContentKind::Clustered
        } else {
            JetStreamStoreContentKind::NeverJoined
        });
    }
    Ok(if streams_by_account(dir)?.is_empty() {
        JetStreamStoreContentKind::Empty
    } else {
        JetStreamStoreContentKind::Standalone
    })
}

/// Renames the store of a stopped server to an unused name that contains `label`. Returns the new path, or `None` if
/// there was nothing to move.
pub fn move_aside(dir: &Path, label: &str) -> Result<Option<PathBuf>, Fault> {
    if list_dir(&dir.join(STORE_SUBDIR))?.is_empty() {
        return Ok(None);
    }
    let destination = unused_path(dir, label);
    move_to(dir, &destination)?;
    Ok(Some(destination))
}

/// Returns an unused path to which a JetStream store can be moved.
pub fn unused_path(dir: &Path, label: &str) -> PathBuf {
    let names = (0..).map(|n| dir.join(format!("{STORE_SUBDIR}.{label}-{n}")));
    names.into_iter().find(|path| !path.exists()).unwrap_or_default()
}

/// Durably renames the store of a stopped server to `destination`, which must be in the same directory.
pub fn move_to(dir: &Path, destination: &Path) -> Result<(), Fault> {
    let root = dir.join(STORE_SUBDIR);
    let to_fault = |err: io::Error| {
        let message = format!("failed to move {} to {}: {err}", root.display(), destination.display());
        Fault::new(Reason::DataDir, message)
    };
    fs::rename(&root, destination).map_err(to_fault)?;
    fs::File::open(dir).and_then(|dir| dir.sync_all()).map_err(to_fault)
}

/// Returns the names of the streams in a store, by account. The system account `$SYS` is excluded.
pub fn streams_by_account(dir: &Path) -> Result<BTreeMap<String, BTreeSet<String>>, Fault> {
    let name = |path: &Path| path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let mut by_account = BTreeMap::new();
    for account in list_dir(&dir.join(STORE_SUBDIR))? {
        let streams: BTreeSet<String> =
            list_dir(&account.join("streams"))?.iter().map(|stream| name(stream)).collect();
        if name(&account) != "$SYS" && !streams.is_empty() {
            by_account.insert(name(&account), streams);
        }
    }
    Ok(by_account)
}

/// Returns the free bytes on the file system of the store in `dir`.
///
/// # Errors
/// Fails with `data_dir` if the file system cannot be queried.
pub fn free_space(dir: &Path) -> Result<u64, Fault> {
    file_system_stats(dir).map(|stats| stats.f_bavail.saturating_mul(stats.f_frsize))
}

/// Returns the size in bytes of the file system of the store in `dir`.
///
/// # Errors
/// Fails with `data_dir` if the file system cannot be queried.
pub fn file_system_size(dir: &Path) -> Result<u64, Fault> {
    file_system_stats(dir).map(|stats| stats.f_blocks.saturating_mul(stats.f_frsize))
}

fn file_system_stats(dir: &Path) -> Result<rustix::fs::StatVfs, Fault> {
    rustix::fs::statvfs(dir).map_err(|err| {
        Fault::new(Reason::DataDir, format!("failed to measure the file system of {}: {err}", dir.display()))
    })
}

/// Returns whether `dir` contains a non-empty Raft log block or snapshot.
fn has_raft_data(dir: &Path) -> Result<bool, Fault> {
    for path in list_dir(dir)? {
        let is_raft_file =
            path.extension().is_some_and(|extension| extension == "blk") || dir.ends_with("snapshots");
        // Ignore a file that has been deleted since the directory was listed.
        if is_raft_file && fs::metadata(&path).is_ok_and(|metadata| metadata.len() > 0) {
            return Ok(true);
        }
    }
    Ok(false)
}

fn list_dir(dir: &Path) -> Result<Vec<PathBuf>, Fault> {
    match fs::read_dir(dir) {
        Ok(entries) => {
            let paths = entries.map(|entry| entry.map(|entry| entry.path()));
            paths.collect::<Result<_, _>>().map_err(|err| unreadable_fault(dir, &err))
        }
        Err(err) if matches!(err.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            Ok(Vec::new())
        }
        Err(err) => Err(unreadable_fault(dir, &err)),
    }
}

fn unreadable_fault(path: &Path, err: &io::Error) -> Fault {
    Fault::new(Reason::DataDir, format!("failed to read the store directory {}: {err}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jetstream_store_is_classified_as_empty_standalone_never_joined_or_clustered() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(classify(&dir.path().join("nothing")), Ok(JetStreamStoreContentKind::Empty));
        fs::create_dir_all(dir.path().join("jetstream/$G/streams")).unwrap();
        assert_eq!(classify(dir.path()), Ok(JetStreamStoreContentKind::Empty), "an account without streams");
        fs::create_dir(dir.path().join("jetstream/$G/streams/ORDERS")).unwrap();
        assert_eq!(classify(dir.path()), Ok(JetStreamStoreContentKind::Standalone));
        let by_account = streams_by_account(dir.path()).unwrap();
        assert_eq!(by_account, [("$G".to_owned(), ["ORDERS".to_owned()].into())].into());
        let log = dir.path().join(META_GROUP_SUBDIR).join("msgs");
        fs::create_dir_all(&log).unwrap();
        fs::write(log.join("1.blk"), "").unwrap();
        fs::write(log.join("index.db"), "x").unwrap();
        assert_eq!(classify(dir.path()), Ok(JetStreamStoreContentKind::NeverJoined));
        fs::write(log.join("1.blk"), "x").unwrap();
        assert_eq!(classify(dir.path()), Ok(JetStreamStoreContentKind::Clustered));
    }
}

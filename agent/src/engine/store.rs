//! Inspects a JetStream store on disk, and moves it aside when a new one is needed. A store is never deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use forest_core::reason::Reason;

use crate::fault::Fault;

/// Subdirectory that a server creates in its `store_dir`.
const ROOT: &str = "jetstream";
/// Location of the meta group's data, relative to `store_dir`.
const META: &str = "jetstream/$SYS/_js_/_meta_";

/// The kind of data in a store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Store {
    /// No streams and no meta group data.
    Empty,
    /// Initialized by a server in cluster mode, but with no meta group log or snapshot. The server never joined, or a
    /// power cut lost its last writes.
    Begun,
    /// The store of a meta group member.
    Clustered,
    /// Streams of a standalone server. A clustered server would delete them.
    Standalone,
}

/// Classifies the store in the `store_dir` `dir`.
///
/// # Errors
/// Fails with `data_dir` if the store cannot be read, because it must not be mistaken for an empty one.
pub fn look(dir: &Path) -> Result<Store, Fault> {
    let root = dir.join(ROOT);
    let meta = dir.join(META);
    if fs::exists(&meta).map_err(|err| unreadable(&root, &err))? {
        let joined = holds_bytes(&meta.join("msgs"))? || holds_bytes(&meta.join("snapshots"))?;
        return Ok(if joined { Store::Clustered } else { Store::Begun });
    }
    Ok(if streams(dir)?.is_empty() { Store::Empty } else { Store::Standalone })
}

/// Renames the store of a stopped server to an unused name that contains `label`. Returns the new path, or `None` if
/// there was nothing to move.
pub fn set_aside(dir: &Path, why: &str) -> Result<Option<PathBuf>, Fault> {
    if children(&dir.join(ROOT))?.is_empty() {
        return Ok(None);
    }
    let aside = free_name(dir, why);
    move_to(dir, &aside)?;
    Ok(Some(aside))
}

/// Returns an unused path to which a store can be moved.
pub fn free_name(dir: &Path, why: &str) -> PathBuf {
    let names = (0..).map(|n| dir.join(format!("{ROOT}.{why}-{n}")));
    names.into_iter().find(|path| !path.exists()).unwrap_or_default()
}

/// Durably renames the store of a stopped server to `destination`, which must be in the same directory.
pub fn move_to(dir: &Path, aside: &Path) -> Result<(), Fault> {
    let root = dir.join(ROOT);
    let failed = |err: io::Error| {
        let message = format!("failed to move {} to {}: {err}", root.display(), aside.display());
        Fault::new(Reason::DataDir, message)
    };
    fs::rename(&root, aside).map_err(failed)?;
    fs::File::open(dir).and_then(|dir| dir.sync_all()).map_err(failed)
}

/// Returns the names of the streams in a store, by account. The system account `$SYS` is excluded.
pub fn streams(dir: &Path) -> Result<BTreeMap<String, BTreeSet<String>>, Fault> {
    let name = |path: &Path| path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let mut found = BTreeMap::new();
    for account in children(&dir.join(ROOT))? {
        let streams: BTreeSet<String> =
            children(&account.join("streams"))?.iter().map(|stream| name(stream)).collect();
        if name(&account) != "$SYS" && !streams.is_empty() {
            found.insert(name(&account), streams);
        }
    }
    Ok(found)
}

/// Returns the disk usage of a store, in bytes.
pub fn size(dir: &Path) -> Result<u64, Fault> {
    let (mut bytes, mut due) = (0, vec![dir.join(ROOT)]);
    while let Some(dir) = due.pop() {
        for path in children(&dir)? {
            match fs::symlink_metadata(&path) {
                Ok(found) if found.is_dir() => due.push(path),
                Ok(found) => bytes += found.blocks() * 512,
                // A running server may delete files at any time.
                Err(_) => {}
            }
        }
    }
    Ok(bytes)
}

/// Returns whether `dir` contains a non-empty log block or snapshot.
fn holds_bytes(dir: &Path) -> Result<bool, Fault> {
    for path in children(dir)? {
        let named =
            path.extension().is_some_and(|extension| extension == "blk") || dir.ends_with("snapshots");
        // Ignore a file that has been deleted since the directory was listed.
        if named && fs::metadata(&path).is_ok_and(|metadata| metadata.len() > 0) {
            return Ok(true);
        }
    }
    Ok(false)
}

fn children(dir: &Path) -> Result<Vec<PathBuf>, Fault> {
    match fs::read_dir(dir) {
        Ok(entries) => {
            let paths = entries.map(|entry| entry.map(|entry| entry.path()));
            paths.collect::<Result<_, _>>().map_err(|err| unreadable(dir, &err))
        }
        Err(err) if matches!(err.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            Ok(Vec::new())
        }
        Err(err) => Err(unreadable(dir, &err)),
    }
}

fn unreadable(path: &Path, err: &io::Error) -> Fault {
    Fault::new(Reason::DataDir, format!("failed to read the store directory {}: {err}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn store_is_classified_as_empty_standalone_initialized_or_clustered() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(look(&dir.path().join("nothing")), Ok(Store::Empty));
        fs::create_dir_all(dir.path().join("jetstream/$G/streams")).unwrap();
        assert_eq!(look(dir.path()), Ok(Store::Empty), "an account without streams");
        fs::create_dir(dir.path().join("jetstream/$G/streams/ORDERS")).unwrap();
        assert_eq!(look(dir.path()), Ok(Store::Standalone));
        let found = streams(dir.path()).unwrap();
        assert_eq!(found, [("$G".to_owned(), ["ORDERS".to_owned()].into())].into());
        let log = dir.path().join(META).join("msgs");
        fs::create_dir_all(&log).unwrap();
        fs::write(log.join("1.blk"), "").unwrap();
        fs::write(log.join("index.db"), "x").unwrap();
        assert_eq!(look(dir.path()), Ok(Store::Begun));
        fs::write(log.join("1.blk"), "x").unwrap();
        assert_eq!(look(dir.path()), Ok(Store::Clustered));
        fs::write(log.join("2.blk"), vec![1; 1 << 20]).unwrap();
        assert!((1 << 20..2 << 20).contains(&size(dir.path()).unwrap()));
    }
}

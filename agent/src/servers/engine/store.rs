//! Inspects a JetStream store on disk, and moves it aside when a new one is needed. It can delete a group's Raft log
//! and NimsForest's observers, but never a store.

pub mod encryption;
pub mod format;
pub(super) mod log_versions;
pub mod meta_log;
pub mod options;
pub mod options_file;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::nats::account::qualify;
use forest_core::streams::{RIVER, is_observer_name};
use forest_host::engine_dir::{EngineOwnedDir, ListingBudget, if_exists};

/// Subdirectory that a nats-server creates in its `store_dir`.
pub const STORE_SUBDIR: &str = "jetstream";
/// Location of the meta group's data, relative to `store_dir`.
pub const META_GROUP_SUBDIR: &str = "jetstream/$SYS/_js_/_meta_";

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
    if let Some(meta) = open_subdir(dir, META_GROUP_SUBDIR)? {
        let has_data = |subdir| has_raft_data(&meta, subdir).map_err(|err| unreadable_fault(dir, &err));
        let joined = has_data("msgs")? || has_data("snapshots")?;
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

/// Durably renames the store of a stopped server to an unused name that contains `label`. Returns the new path, or
/// `None` if there was nothing to move.
pub fn move_aside(dir: &Path, label: &str) -> Result<Option<PathBuf>, Fault> {
    if list_subdir(dir, STORE_SUBDIR, &mut ListingBudget::default())?.is_empty() {
        return Ok(None);
    }
    let rename = |top_dir: EngineOwnedDir| {
        let mut names = (0..).map(|n| format!("{STORE_SUBDIR}.{label}-{n}"));
        let name = names.find(|name| !top_dir.contains(name)).unwrap_or_default();
        top_dir.rename(STORE_SUBDIR, &name)?;
        top_dir.sync()?;
        Ok(Some(dir.join(name)))
    };
    EngineOwnedDir::open(dir).and_then(rename).map_err(|err| {
        Fault::new(
            Reason::DataDir,
            format!("failed to move {} aside: {err}", dir.join(STORE_SUBDIR).display()),
        )
    })
}

/// Deletes NimsForest's observers from the store of a stopped server, which creates those again that still exist. One that
/// was deleted meanwhile would keep its successor off this node
/// (`findings/nats-server-keeps-a-deleted-consumer-after-a-kill.sh`).
pub fn remove_observers(dir: &Path) -> Result<(), Fault> {
    let Some(consumers) = open_subdir(dir, &format!("{STORE_SUBDIR}/$G/streams/{RIVER}/obs"))? else {
        return Ok(());
    };
    let remove = |names: Vec<String>| {
        names.iter().filter(|name| is_observer_name(name)).try_for_each(|name| consumers.remove(name))
    };
    consumers.list().and_then(remove).map_err(|err| {
        let path = consumers.untrusted_path().display();
        Fault::new(Reason::DataDir, format!("failed to delete NimsForest's consumers in {path}: {err}"))
    })
}

/// Returns the names of the streams in a store, by account. The system account `$SYS` is excluded.
pub fn streams_by_account(dir: &Path) -> Result<BTreeMap<String, BTreeSet<String>>, Fault> {
    list_streams(dir, &mut ListingBudget::default())
}

/// Returns whether a server has used the store for `account`. That leaves a directory even without a stream.
///
/// # Errors
/// Fails with `data_dir` if the store cannot be read.
pub fn has_account(dir: &Path, account: &str) -> Result<bool, Fault> {
    Ok(open_subdir(dir, &format!("{STORE_SUBDIR}/{account}"))?.is_some())
}

fn list_streams(dir: &Path, budget: &mut ListingBudget) -> Result<BTreeMap<String, BTreeSet<String>>, Fault> {
    let mut by_account = BTreeMap::new();
    for account in list_subdir(dir, STORE_SUBDIR, budget)? {
        let streams = list_subdir(dir, &format!("{STORE_SUBDIR}/{account}/streams"), budget)?;
        if account != "$SYS" && !streams.is_empty() {
            by_account.insert(account, streams.into_iter().collect());
        }
    }
    Ok(by_account)
}

/// The size of a store's file system, and the space that the engine's user has left on it.
#[derive(Debug, Clone, Copy)]
pub struct FileSystemSpace {
    pub total_bytes: u64,
    pub free_bytes: u64,
}

/// Measures the file system of the store in `dir`.
///
/// # Errors
/// Fails with `data_dir` if the file system cannot be queried.
pub fn file_system_space(dir: &Path) -> Result<FileSystemSpace, Fault> {
    let stats = rustix::fs::statvfs(dir).map_err(|err| {
        Fault::new(Reason::DataDir, format!("failed to measure the file system of {}: {err}", dir.display()))
    })?;
    Ok(FileSystemSpace {
        total_bytes: stats.f_blocks.saturating_mul(stats.f_frsize),
        free_bytes: stats.f_bavail.saturating_mul(stats.f_frsize),
    })
}

/// Returns the size of the message blocks in the store in `dir`. A stream that cannot be read does not count.
///
/// # Errors
/// Fails with `data_dir` if the streams cannot be listed.
pub fn stored_bytes(dir: &Path) -> Result<u64, Fault> {
    let mut total = 0_u64;
    for (account, streams) in streams_by_account(dir)? {
        for stream in streams {
            let bytes = stream_bytes(dir, &account, &stream, &mut ListingBudget::default());
            total = total.saturating_add(bytes.ok().flatten().unwrap_or(0));
        }
    }
    Ok(total)
}

/// Returns the size of a stream's message blocks, or `None` if it has no directory for them.
fn stream_bytes(
    dir: &Path,
    account: &str,
    stream: &str,
    budget: &mut ListingBudget,
) -> Result<Option<u64>, Fault> {
    let path = format!("{STORE_SUBDIR}/{account}/streams/{stream}/msgs");
    let Some(blocks) = open_subdir(dir, &path)? else { return Ok(None) };
    let names = blocks.list_within(budget).map_err(|err| unreadable_fault(dir, &err))?;
    Ok(Some(names.iter().filter_map(|name| blocks.size_of(name).ok()).fold(0, u64::saturating_add)))
}

/// Returns the qualified names of up to `count` streams that take the most space in the store in `dir`, the largest first.
/// It reads only the sizes of files, so it works while the server is stopped.
///
/// # Errors
/// Fails with `data_dir` if the store cannot be read.
pub fn largest_streams(dir: &Path, count: usize) -> Result<Vec<String>, Fault> {
    let mut budget = ListingBudget::default();
    let mut sizes = Vec::new();
    for (account, streams) in list_streams(dir, &mut budget)? {
        for stream in streams {
            let Some(bytes) = stream_bytes(dir, &account, &stream, &mut budget)? else { continue };
            sizes.push((Reverse(bytes), qualify(&account, &stream)));
        }
    }

    sizes.sort();
    Ok(sizes.into_iter().take(count).map(|(_, name)| name).collect())
}

/// Returns whether the directory `subdir` of a Raft group contains a non-empty log block or snapshot.
fn has_raft_data(group: &EngineOwnedDir, subdir: &str) -> io::Result<bool> {
    let Some(files) = if_exists(group.subdir(subdir))? else { return Ok(false) };
    let is_raft_file = |name: &&String| subdir == "snapshots" || name.ends_with(".blk");
    // Ignore a file that has been deleted since the directory was listed.
    Ok(files.list()?.iter().filter(is_raft_file).any(|name| files.size_of(name).is_ok_and(|size| size > 0)))
}

/// Opens the directory at `path` inside the `store_dir` `dir`. Returns `None` if it does not exist.
fn open_subdir(dir: &Path, path: &str) -> Result<Option<EngineOwnedDir>, Fault> {
    let subdir = EngineOwnedDir::open(dir).and_then(|top_dir| top_dir.subdir(path));
    if_exists(subdir).map_err(|err| unreadable_fault(&dir.join(path), &err))
}

/// Lists the directory at `path` inside the `store_dir` `dir`. A missing directory counts as empty.
fn list_subdir(dir: &Path, path: &str, budget: &mut ListingBudget) -> Result<Vec<String>, Fault> {
    let names = open_subdir(dir, path)?.map_or(Ok(Vec::new()), |subdir| subdir.list_within(budget));
    names.map_err(|err| unreadable_fault(&dir.join(path), &err))
}

fn unreadable_fault(path: &Path, err: &io::Error) -> Fault {
    Fault::new(Reason::DataDir, format!("failed to read the store directory {}: {err}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn store_behind_a_symbolic_link_is_an_error_and_not_an_empty_store() {
        for link in ["jetstream", "jetstream/$G", "jetstream/$G/streams"] {
            let dir = tempfile::tempdir().unwrap();
            let link = dir.path().join(link);
            fs::create_dir_all(link.parent().unwrap()).unwrap();
            std::os::unix::fs::symlink(dir.path(), link).unwrap();
            let fault = classify(dir.path()).unwrap_err();
            assert!(fault.message.contains("is a symbolic link"), "{fault}");
        }
    }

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

    #[test]
    fn only_the_observers_of_river_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        remove_observers(dir.path()).unwrap();
        let paths = ["RIVER/obs/observer-1", "RIVER/obs/audit", "ORDERS/obs/observer-1"]
            .map(|path| dir.path().join("jetstream/$G/streams").join(path));
        paths.iter().try_for_each(fs::create_dir_all).unwrap();

        remove_observers(dir.path()).unwrap();

        assert_eq!(paths.map(|path| path.exists()), [false, true, true]);
    }

    #[test]
    fn accounts_of_a_store_share_one_listing_budget() {
        let dir = tempfile::tempdir().unwrap();
        let add_account_and_list = |account: &str| {
            fs::create_dir_all(dir.path().join(format!("jetstream/{account}/streams/{}", "S".repeat(200))))
                .unwrap();
            list_streams(dir.path(), &mut ListingBudget(400))
        };
        assert!(add_account_and_list("A").is_ok());
        assert!(add_account_and_list("B").unwrap_err().message.contains("too many entries"));
    }
}

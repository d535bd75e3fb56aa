//! Store identity: verifies that the JetStream store belongs to this node.
//!
//! An unmounted volume leaves an empty directory in its place, and another node's volume looks like any other. A server
//! started on the wrong store acknowledges messages that disappear when the right store is back.
//!
//! The store therefore has a marker, `forest-store.json` in `engine.data_dir`, and `state_dir` has a matching record,
//! `store.json`. Both are written before each engine start and count the starts, which exposes an old copy hidden under
//! a mount point. Device numbers change on reboot and are never compared with earlier ones. The check uses only whether
//! the store is on a separate file system.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use forest_core::id::{ForestId, NodeId};
use forest_core::reason::Reason;
use jiff::Timestamp;
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};

use crate::child::Gate;
use crate::cluster::door::Door;
use crate::cluster::marker::{MarkerFile, Phase};
use crate::engine::nats_server;
use crate::engine::plain::Inside;
use crate::engine::program::Versions;
use crate::engine::store::{self, Store};
use crate::engine::writer::Written;
use crate::fault::{Fault, chain};
use crate::files;
use crate::jetstream::sys::peer_id;
use crate::jetstream::version::needs_door;
use crate::settings::{EngineKind, Settings};
use crate::share::mountinfo;
use crate::state::{self, Kept, StateFile};

mod judge;

pub use judge::Wrong;
use judge::{Found, judge};

/// Name of the store marker in `engine.data_dir`.
const MARK: &str = "forest-store.json";
/// Path of the meta group's peer list, relative to a `store_dir`.
const PEERS: &str = "jetstream/$SYS/_js_/_meta_/peers.idx";
/// Maximum size of the store marker in bytes.
const MOST: u64 = 64 << 10;

/// The identity marker inside a store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Mark {
    id: String,
    forest_id: String,
    node_id: String,
    starts: u64,
}

/// The node's record of its store, kept in `state_dir`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Twin {
    id: String,
    /// Number of engine starts. It is 0 after the operator has accepted an empty store and before the next start.
    starts: u64,
    data_dir: PathBuf,
    /// The store's file system, if it was not the root file system.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    volume: Option<Volume>,
    /// Time at which the operator accepted the loss of the previous store.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    accepted: Option<Timestamp>,
}

impl Kept for Twin {
    const FILE: state::File = state::File::Store;
}

/// A file system other than the root file system, as described by `mountinfo`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Volume {
    mountpoint: PathBuf,
    source: String,
}

/// The store of this node's engine.
#[derive(Debug, Clone)]
pub struct OwnStore {
    data_dir: PathBuf,
    twin: StateFile<Twin>,
    marker: MarkerFile,
    forest: ForestId,
    node: NodeId,
    kind: EngineKind,
}

/// Returns the hook that runs before each engine start.
///
/// The hook checks that the store belongs to this node and that the binary may use it, including as NimsForest's
/// standby server. It then closes the client gate if the version needs that, and counts the start.
pub fn engine_gate(settings: &Settings, versions: &Versions) -> Gate {
    let (own, written) = (OwnStore::new(settings), Written::by_engine(settings, versions));
    let inside = (settings.engine.kind == EngineKind::Nimsforest).then(|| Inside::new(settings, versions));
    let (config, door) = (settings.runtime_dir.join(nats_server::FILE_NAME), Door::new(settings));
    let versions = versions.clone();
    Gate::new(move |command| {
        own.check()?;
        let by_server = command.args.iter().any(|arg| *arg == *config);
        if let Some(inside) = inside.as_ref().filter(|_| by_server) {
            inside.admits(&command.program)?;
        }
        let written = if by_server { written.by_server() } else { written.clone() };
        written.begins(&command.program)?;
        if by_server && versions.of(&command.program, EngineKind::NatsServer)?.is_some_and(needs_door) {
            door.shut()?;
        }
        own.begins()
    })
}

impl OwnStore {
    pub fn new(settings: &Settings) -> Self {
        Self {
            data_dir: settings.engine.data_dir.clone(),
            twin: StateFile::new(settings),
            marker: MarkerFile::new(settings),
            forest: settings.forest.clone(),
            node: settings.node.clone(),
            kind: settings.engine.kind,
        }
    }

    /// Checks that `engine.data_dir` holds this node's store or may become it. Returns `false` if the store is
    /// acceptable but the marker or `store.json` still has to be written.
    ///
    /// # Errors
    /// Fails with `store_missing` or `store_mismatch` for the wrong store, and with `data_dir` if it cannot be inspected.
    pub fn check(&self) -> Result<bool, Fault> {
        let twin = self.twin.read();
        let wrong = match self.judge(twin.as_ref())? {
            Ok(marked) => return Ok(marked),
            Err(wrong) => wrong,
        };
        Err(self.fault(&wrong, twin.as_ref()))
    }

    fn judge(&self, twin: Option<&Twin>) -> Result<Result<bool, Wrong>, Fault> {
        let mark = self.mark()?;
        let store = store::look(&self.data_dir)?;
        Ok(judge(&Found {
            twin,
            mark: mark.as_ref(),
            store,
            me: (self.forest.as_str(), self.node.as_str()),
            was_member: self.marker.read().is_some_and(|marker| marker.phase == Phase::Member),
            counted: store == Store::Empty || self.is_counted(),
            apart: volume(&self.data_dir).is_some(),
        }))
    }

    /// Counts an engine start in the marker and in `store.json`. Both are durable when this returns.
    ///
    /// # Errors
    /// Fails with `data_dir` or `state_dir` if a file cannot be written.
    pub fn begins(&self) -> Result<(), Fault> {
        self.write(1)
    }

    /// Restores a lost store marker or `store.json` while the server runs, without counting a start.
    pub fn runs(&self) -> Result<(), Fault> {
        self.write(0)
    }

    fn write(&self, more: u64) -> Result<(), Fault> {
        let (mark, twin) = (self.mark()?, self.twin.read());
        let mine = mark.filter(|mark| self.is_mine(mark));
        let known = twin.as_ref().map(|twin| (twin.id.clone(), twin.starts));
        let known = known.into_iter().chain(mine.map(|mark| (mark.id, mark.starts)));
        // If the old store returns after an empty one was accepted in its place, it keeps its own id.
        let (id, starts) = known.max_by_key(|(_, starts)| *starts).unwrap_or_else(|| (fresh_id(), 0));
        let starts = starts.saturating_add(more).max(1);
        let mark = Mark {
            id: id.clone(),
            forest_id: self.forest.to_string(),
            node_id: self.node.to_string(),
            starts,
        };
        let twin = Twin {
            id,
            starts,
            data_dir: self.data_dir.clone(),
            volume: volume(&self.data_dir),
            accepted: twin.and_then(|twin| twin.accepted),
        };
        // Write the marker first, because `store.json` without it would indicate a missing store.
        put(&self.data_dir.join(MARK), &mark)?;
        self.twin.write(&twin)
    }

    /// Records that the operator has accepted the permanent loss of the store. The node then joins like a new one.
    pub fn accept_loss(&self) -> Result<(), Fault> {
        let twin = Twin {
            id: fresh_id(),
            starts: 0,
            data_dir: self.data_dir.clone(),
            volume: None,
            accepted: Some(Timestamp::now()),
        };
        // Remove the join marker last, so that the store still counts as missing if the process is killed in between.
        self.twin.write(&twin)?;
        self.marker.remove()
    }

    /// Returns when the operator accepted the loss of the previous store, as long as the losses have not been reported
    /// yet.
    pub fn accepted(&self) -> Option<Timestamp> {
        self.twin.read()?.accepted
    }

    /// Records that the losses have been reported to the operator.
    pub fn settle(&self) -> Result<(), Fault> {
        let Some(twin) = self.twin.read() else { return Ok(()) };
        self.twin.write(&Twin { accepted: None, ..twin })
    }

    /// Deletes the record of the store after the store was removed on purpose.
    pub fn forget(&self) -> Result<(), Fault> {
        self.twin.remove()
    }

    fn mark(&self) -> Result<Option<Mark>, Fault> {
        let path = self.data_dir.join(MARK);
        read(&path)
            .map_err(|err| Fault::new(Reason::DataDir, format!("failed to read {}: {err}", path.display())))
    }

    fn is_mine(&self, mark: &Mark) -> bool {
        (mark.forest_id.as_str(), mark.node_id.as_str()) == (self.forest.as_str(), self.node.as_str())
    }

    /// Returns whether the store's meta group lists this node. Returns `true` if that cannot be determined.
    fn is_counted(&self) -> bool {
        let Ok(peers) = fs::read(self.data_dir.join(PEERS)) else { return true };
        // The file has the expected and actual peer counts, 4 bytes each, followed by the peer ids.
        let ids = peers.get(8..).unwrap_or_default().chunks_exact(8);
        self.kind == EngineKind::Nimsforest
            || peers.len() < 16
            || ids.into_iter().any(|id| id == peer_id(self.node.as_str()).as_bytes())
    }

    fn fault(&self, wrong: &Wrong, twin: Option<&Twin>) -> Fault {
        let dir = self.data_dir.display();
        let moved = twin.filter(|twin| twin.data_dir != self.data_dir);
        let lay = twin.and_then(|twin| twin.volume.as_ref()).map_or(String::new(), |volume| {
            format!("; this node's store was on {}, mounted at {}", volume.source, volume.mountpoint.display())
        });
        let by_hand = format!(
            "mount the correct volume and the agent continues automatically; if this is the correct store \
             (for example, restored from a backup), delete {}",
            self.twin.path().display()
        );
        match (wrong, moved) {
            (Wrong::Gone | Wrong::Emptied, Some(twin)) => {
                let old = twin.data_dir.display();
                let message = format!(
                    "no store in {dir}, which agent.yaml now specifies; this node's store was in {old}"
                );
                Fault::new(Reason::StoreMissing, message)
                    .advise(format!("move the contents of {old} to {dir}; {LOST}"))
            }
            (Wrong::Gone, None) => {
                let message = format!("this node's store is missing from {dir}{lay}");
                Fault::new(Reason::StoreMissing, message)
            }
            (Wrong::Emptied, None) => {
                let message = format!("this node's store in {dir} was emptied: only its marker file remains");
                Fault::new(Reason::StoreMissing, message)
                    .advise(format!("restore the jetstream/ directory in {dir}; {LOST}"))
            }
            (Wrong::Of { node, forest }, _) => {
                let message = format!("the store in {dir} belongs to node {node} of forest {forest}{lay}");
                Fault::new(Reason::StoreOther, message)
            }
            (Wrong::Older, _) => {
                let message = format!("the store in {dir} is an outdated copy of this node's store{lay}");
                Fault::new(Reason::StoreOther, message).advise(by_hand)
            }
            (Wrong::Stranger, _) => {
                let message = format!("the store in {dir} is not the one this node used before{lay}");
                Fault::new(Reason::StoreOther, message).advise(by_hand)
            }
        }
    }
}

/// Remedy for a disk that is really lost.
const LOST: &str = "if the store is permanently lost, run: forest-agent restart --accept-empty-store";

fn fresh_id() -> String {
    format!("{:016x}", rand::random::<u64>())
}

fn put(path: &Path, mark: &Mark) -> Result<(), Fault> {
    let fault = |err: &dyn std::error::Error| Fault::new(Reason::DataDir, chain(err));
    let text = serde_json::to_string(mark).map_err(|err| fault(&err))?;
    files::put(path, text.as_bytes(), 0o600).map_err(|err| fault(&err))
}

/// Reads the store marker, or returns `None` if it is missing or damaged. The engine's user can write to the directory,
/// so this neither follows symlinks nor blocks on special files.
fn read(path: &Path) -> io::Result<Option<Mark>> {
    let flags = (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits().cast_signed();
    let file: File = match OpenOptions::new().read(true).custom_flags(flags).open(path) {
        Ok(file) => file,
        Err(err) if matches!(err.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            return Ok(None);
        }
        Err(err) if err.raw_os_error() == Some(rustix::io::Errno::LOOP.raw_os_error()) => return Ok(None),
        Err(err) => return Err(err),
    };
    if !file.metadata()?.is_file() {
        return Ok(None);
    }
    let mut text = Vec::new();
    file.take(MOST).read_to_end(&mut text)?;
    Ok(serde_json::from_slice(&text).ok())
}

/// Returns the file system that contains or would contain `dir`, unless it is the root file system.
fn volume(dir: &Path) -> Option<Volume> {
    let there = dir.ancestors().find_map(|path| path.canonicalize().ok())?;
    let device = |path: &Path| fs::metadata(path).map(|metadata| metadata.dev()).ok();
    if device(&there) == device(Path::new("/")) {
        return None;
    }
    let mounts = mountinfo::parse(&fs::read("/proc/self/mountinfo").unwrap_or_default());
    let mount = there.ancestors().find_map(|path| mountinfo::topmost(&mounts, path));
    Some(mount.map_or_else(
        || Volume { mountpoint: there.clone(), source: "a separate file system".to_owned() },
        |mount| Volume { mountpoint: mount.mountpoint.clone(), source: mount.source.clone() },
    ))
}

#[cfg(test)]
mod tests;

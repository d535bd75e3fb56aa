//! Which store is this node's own. A volume that is not mounted leaves an empty directory in its place, and another
//! node's volume looks like any other: a server that is started there acknowledges messages that vanish as soon as the
//! right one is back.
//!
//! So the store bears a mark, `forest-store.json` in engine.data_dir, and state_dir keeps its twin, `store.json`. Both
//! are written before each start of the engine and count the starts, by which an old copy is told that lies below a
//! mountpoint. Numbers of devices change with a reboot, and are compared with none of before: what counts is whether
//! the store lies on a file system of its own.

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

/// Name of the mark, in engine.data_dir.
const MARK: &str = "forest-store.json";
/// Where a group's log begins to tell who is in it, below a store_dir.
const PEERS: &str = "jetstream/$SYS/_js_/_meta_/peers.idx";
/// No file of ours is longer.
const MOST: u64 = 64 << 10;

/// What a store says of itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Mark {
    id: String,
    forest_id: String,
    node_id: String,
    starts: u64,
}

/// What the node remembers of its store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Twin {
    id: String,
    /// 0: a person accepted an empty one, and nothing has been started on it yet.
    starts: u64,
    data_dir: PathBuf,
    /// Where it lay on a file system of its own: which.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    volume: Option<Volume>,
    /// When a person accepted that the store of before is lost.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    accepted: Option<Timestamp>,
}

impl Kept for Twin {
    const FILE: state::File = state::File::Store;
}

/// A file system that is not the root's, in the words of mountinfo.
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

/// Asked before each start of the engine: is this its store, and may this program serve it, and in NimsForest's place?
/// Then the start is counted.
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

    /// Is what lies in engine.data_dir this node's store, or may it become that? `false`: mark or twin are missing.
    ///
    /// # Errors
    /// `store_missing`, `store_other`; `data_dir` where nobody can tell.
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

    /// A start is about to write into it; durable when this returns.
    ///
    /// # Errors
    /// `data_dir`, `state_dir` where it cannot be noted.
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
        // A store that came back while another was accepted in its place keeps its own.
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
        // First the mark: a twin without it would speak of a store that is missing.
        put(&self.data_dir.join(MARK), &mark)?;
        self.twin.write(&twin)
    }

    /// The store is gone, and a person says that it is so for good: the node begins anew, as one that joins.
    pub fn accept_loss(&self) -> Result<(), Fault> {
        let twin = Twin {
            id: fresh_id(),
            starts: 0,
            data_dir: self.data_dir.clone(),
            volume: None,
            accepted: Some(Timestamp::now()),
        };
        // The marker last: killed in between, the store is missing still.
        self.twin.write(&twin)?;
        self.marker.remove()
    }

    /// When a person accepted the loss of the store of before, until he was told what was lost.
    pub fn accepted(&self) -> Option<Timestamp> {
        self.twin.read()?.accepted
    }

    /// He was told.
    pub fn settle(&self) -> Result<(), Fault> {
        let Some(twin) = self.twin.read() else { return Ok(()) };
        self.twin.write(&Twin { accepted: None, ..twin })
    }

    /// The node has no store any more, on purpose.
    pub fn forget(&self) -> Result<(), Fault> {
        self.twin.remove()
    }

    fn mark(&self) -> Result<Option<Mark>, Fault> {
        let path = self.data_dir.join(MARK);
        read(&path)
            .map_err(|err| Fault::new(Reason::DataDir, format!("cannot read {}: {err}", path.display())))
    }

    fn is_mine(&self, mark: &Mark) -> bool {
        (mark.forest_id.as_str(), mark.node_id.as_str()) == (self.forest.as_str(), self.node.as_str())
    }

    /// Is this node a member of the group whose log lies here? Where nothing tells, it is.
    fn is_counted(&self) -> bool {
        let Ok(peers) = fs::read(self.data_dir.join(PEERS)) else { return true };
        // How many are expected and how many follow, 4 bytes each; then their ids.
        let ids = peers.get(8..).unwrap_or_default().chunks_exact(8);
        self.kind == EngineKind::Nimsforest
            || peers.len() < 16
            || ids.into_iter().any(|id| id == peer_id(self.node.as_str()).as_bytes())
    }

    fn fault(&self, wrong: &Wrong, twin: Option<&Twin>) -> Fault {
        let dir = self.data_dir.display();
        let moved = twin.filter(|twin| twin.data_dir != self.data_dir);
        let lay = twin.and_then(|twin| twin.volume.as_ref()).map_or(String::new(), |volume| {
            format!("; it lay on {}, mounted at {}", volume.source, volume.mountpoint.display())
        });
        let by_hand = format!(
            "is the right volume mounted? Mount it, and the agent goes on by itself; if this is the node's store all the \
             same, put back from a backup, say: delete {}",
            self.twin.path().display()
        );
        match (wrong, moved) {
            (Wrong::Gone | Wrong::Emptied, Some(twin)) => {
                let old = twin.data_dir.display();
                let message = format!(
                    "this node had its store in {old}; agent.yaml names {dir} now, where there is none"
                );
                Fault::new(Reason::StoreMissing, message)
                    .advise(format!("move what is in {old} there: the agent goes on by itself; {LOST}"))
            }
            (Wrong::Gone, None) => {
                let message = format!("this node had a store in {dir}, and there is none now{lay}");
                Fault::new(Reason::StoreMissing, message)
            }
            (Wrong::Emptied, None) => {
                let message = format!("this node's store in {dir} was emptied: only its mark is there");
                Fault::new(Reason::StoreMissing, message)
                    .advise(format!("put jetstream/ back there: the agent goes on by itself; {LOST}"))
            }
            (Wrong::Of { node, forest }, _) => {
                let message = format!("the store in {dir} is that of {node} of forest {forest}{lay}");
                Fault::new(Reason::StoreOther, message)
            }
            (Wrong::Older, _) => {
                let message = format!("what lies in {dir} is an old copy of this node's store{lay}");
                Fault::new(Reason::StoreOther, message).advise(by_hand)
            }
            (Wrong::Stranger, _) => {
                let message = format!("the store in {dir} is not the one that this node had{lay}");
                Fault::new(Reason::StoreOther, message).advise(by_hand)
            }
        }
    }
}

/// What who really lost the disk can do.
const LOST: &str = "if it is lost for good: forest-agent restart --accept-empty-store";

fn fresh_id() -> String {
    format!("{:016x}", rand::random::<u64>())
}

fn put(path: &Path, mark: &Mark) -> Result<(), Fault> {
    let fault = |err: &dyn std::error::Error| Fault::new(Reason::DataDir, chain(err));
    let text = serde_json::to_string(mark).map_err(|err| fault(&err))?;
    files::put(path, text.as_bytes(), 0o600).map_err(|err| fault(&err))
}

/// `None`: there is no such file, or it is damaged. The engine's user may write beside it, so nothing is followed or
/// waited for.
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

/// The file system that `dir` lies on, or would, if that is not the root's.
fn volume(dir: &Path) -> Option<Volume> {
    let there = dir.ancestors().find_map(|path| path.canonicalize().ok())?;
    let device = |path: &Path| fs::metadata(path).map(|metadata| metadata.dev()).ok();
    if device(&there) == device(Path::new("/")) {
        return None;
    }
    let mounts = mountinfo::parse(&fs::read("/proc/self/mountinfo").unwrap_or_default());
    let mount = there.ancestors().find_map(|path| mountinfo::topmost(&mounts, path));
    Some(mount.map_or_else(
        || Volume { mountpoint: there.clone(), source: "a file system of its own".to_owned() },
        |mount| Volume { mountpoint: mount.mountpoint.clone(), source: mount.source.clone() },
    ))
}

#[cfg(test)]
mod tests;

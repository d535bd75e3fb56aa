//! Store identity: verifies that the JetStream store belongs to this node.
//!
//! An unmounted volume leaves an empty directory in its place, and another node's volume looks like any other. A server
//! started on the wrong store acknowledges messages that disappear when the right store is back.
//!
//! The store therefore has a marker, `forest-store.json` in `engine.data_dir`, and `state_dir` has a matching record,
//! `store.json`. Both are written before each engine start and count the starts, which exposes an old copy hidden under
//! a mount point. Device numbers change on reboot and are never compared with earlier ones. The check uses only whether
//! the store is on a separate file system.

use std::io;
use std::path::{Path, PathBuf};

use forest_basics::error::format_chain;
use forest_basics::fault::Fault;
use forest_basics::id::{ForestId, NodeId};
use forest_basics::reason::Reason;
use forest_core::nats::quirks::needs_client_gate;
use forest_host::atomic_file::device_and_inode;
use forest_host::engine_dir::{self, EngineOwnedDir, if_exists};
use forest_host::share::mountinfo;
use forest_host::supervisor::PreStartHook;
use forest_jetstream::system::peer_id;
use forest_shared_file::safe_open::FileReadRefusalReason;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use self::verify::{NodeStoreIdentityEvidence, verify_store};
use crate::config::AgentSettings;
use crate::host::state_file::{AgentStateFile, AgentStateFileContents, StateFileKind};
use crate::membership::client_gate::ClientAdmissionGate;
use crate::membership::join_marker::{JoinMarkerFile, MetaGroupJoinPhase};
use crate::servers::engine::downgrade_guard::StoreDowngradeGuard;
use crate::servers::engine::nats_server::NatsServerEngine;
use crate::servers::engine::store::options_file::StoreOptionsFile;
use crate::servers::engine::store::{self, JetStreamStoreContentKind};
use crate::servers::engine::version::BinaryVersionCache;
use crate::servers::engine::{EngineProperties, configured_engine};

mod verify;

pub use verify::{StoreIdentityFiles, StoreIdentityMismatch};

/// Name of the marker file in `engine.data_dir` that says which node the JetStream store belongs to.
const STORE_MARKER_FILE: &str = "forest-store.json";
/// Path of the meta group's peer list, relative to a `store_dir`.
const META_PEERS_PATH: &str = "jetstream/$SYS/_js_/_meta_/peers.idx";

/// The file inside a JetStream store that says which node the store belongs to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct NodeStoreIdentityMarker {
    id: String,
    forest_id: String,
    node_id: String,
    starts: u64,
}

/// The node's record of which JetStream store it uses, kept in `state_dir`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ExpectedStoreIdentity {
    id: String,
    /// Number of engine starts. It is 0 after the operator has accepted an empty store and before the next start.
    starts: u64,
    data_dir: PathBuf,
    /// The store's file system, if it was not the root file system.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    volume: Option<StoreFilesystemMount>,
    /// Time at which the operator accepted the loss of the previous store.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    loss_accepted_at: Option<Timestamp>,
}

impl AgentStateFileContents for ExpectedStoreIdentity {
    const KIND: StateFileKind = StateFileKind::StoreIdentity;
}

/// A file system other than the root file system, as described by `mountinfo`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct StoreFilesystemMount {
    mountpoint: PathBuf,
    source: String,
}

/// Verifies and records that the JetStream store in the data directory belongs to this node.
#[derive(Debug, Clone)]
pub struct NodeStoreIdentityChecker {
    data_dir: PathBuf,
    record_file: AgentStateFile<ExpectedStoreIdentity>,
    join_marker: JoinMarkerFile,
    forest: ForestId,
    node: NodeId,
    /// Whether the agent names the server after the node. A server that configures itself may have used another name.
    is_named_after_node: bool,
}

/// Returns the hook that runs before each engine start.
///
/// The hook checks that the store belongs to this node and that the binary may use it.
/// It then chooses the sync policy and the store limits, closes the client gate if the version needs
/// that, and counts the start.
pub fn engine_pre_start_hook(settings: &AgentSettings, versions: &BinaryVersionCache) -> PreStartHook {
    let identity = NodeStoreIdentityChecker::new(settings);
    let downgrade_guard = StoreDowngradeGuard::for_engine(settings, versions);
    let config = StateFileKind::EngineConfig.path(settings);
    let gate = ClientAdmissionGate::new(settings);
    let settings = settings.clone();
    let versions = versions.clone();

    PreStartHook::new(move |command| {
        identity.check()?;

        let binary = &command.binary;
        let is_nats_server = command.args.iter().any(|arg| *arg == *config);
        if is_nats_server {
            configured_engine(&settings).check_server_compatible(&settings, &versions, binary)?;
            downgrade_guard.for_nats_server().check_and_record(binary)?;
            StoreOptionsFile::new(&settings).write_for_next_start()?;
            if versions.version_of(binary, &NatsServerEngine)?.is_some_and(needs_client_gate) {
                gate.close()?;
            }
        } else {
            downgrade_guard.check_and_record(binary)?;
            store::remove_observers(&settings.engine.data_dir)?;
        }

        identity.record_start()
    })
}

impl NodeStoreIdentityChecker {
    pub fn new(settings: &AgentSettings) -> Self {
        Self {
            data_dir: settings.engine.data_dir.clone(),
            record_file: AgentStateFile::new(settings),
            join_marker: JoinMarkerFile::new(settings),
            forest: settings.forest.clone(),
            node: settings.node.clone(),
            is_named_after_node: EngineProperties::of(settings).reads_generated_config,
        }
    }

    /// Checks that `engine.data_dir` holds this node's store or may become it.
    ///
    /// # Errors
    /// Fails with `store_missing` or `store_mismatch` for the wrong store, and with `data_dir` if it cannot be
    /// inspected.
    pub fn check(&self) -> Result<StoreIdentityFiles, Fault> {
        let record = self.record_file.read();
        let store_marker = self.read_marker()?;
        let store = store::classify(&self.data_dir)?;
        let evidence = NodeStoreIdentityEvidence {
            record: record.as_ref(),
            marker: store_marker.as_ref(),
            store,
            local_ids: (self.forest.as_str(), self.node.as_str()),
            was_member: self
                .join_marker
                .read()
                .is_some_and(|marker| marker.phase == MetaGroupJoinPhase::Member),
            listed_in_meta_group: store == JetStreamStoreContentKind::Empty || self.is_listed_in_meta_group(),
            on_separate_volume: separate_volume(&self.data_dir).is_some(),
        };
        verify_store(&evidence).map_err(|mismatch| self.mismatch_fault(&mismatch, record.as_ref()))
    }

    /// Counts an engine start in the store's identity marker file and in `store.json`. Both are durable when this
    /// returns, except that the count in `store.json` may stay behind.
    ///
    /// # Errors
    /// Fails with `data_dir` or `state_dir` if a file cannot be written.
    pub fn record_start(&self) -> Result<(), Fault> {
        self.write_identity_files(1)
    }

    /// Restores a lost identity marker file in the store or `store.json` while the server runs, without counting a
    /// start.
    pub fn restore_identity_files(&self) -> Result<(), Fault> {
        self.write_identity_files(0)
    }

    fn write_identity_files(&self, new_starts: u64) -> Result<(), Fault> {
        let marker = self.read_marker()?;
        let record = self.record_file.read();
        let own_marker = marker.filter(|marker| self.is_own_marker(marker));

        let candidates = record.as_ref().map(|record| (record.id.clone(), record.starts));
        let candidates = candidates.into_iter().chain(own_marker.map(|marker| (marker.id, marker.starts)));
        // If the old store returns after an empty one was accepted in its place, it keeps its own id.
        let (id, starts) =
            candidates.max_by_key(|(_, starts)| *starts).unwrap_or_else(|| (new_store_id(), 0));
        let starts = starts.saturating_add(new_starts).max(1);

        let marker = NodeStoreIdentityMarker {
            id: id.clone(),
            forest_id: self.forest.to_string(),
            node_id: self.node.to_string(),
            starts,
        };
        let updated = ExpectedStoreIdentity {
            id,
            starts,
            data_dir: self.data_dir.clone(),
            volume: separate_volume(&self.data_dir),
            loss_accepted_at: record.as_ref().and_then(|record| record.loss_accepted_at),
        };

        // Write the marker first, because `store.json` without it would indicate a missing store.
        write_marker_file(&self.data_dir, &marker)?;

        // A record whose count is behind still identifies the store, so a full `state_dir` need not prevent a start.
        let is_identified = record.is_some_and(|record| {
            record.starts > 0 && record.id == updated.id && record.volume == updated.volume
        });
        match self.record_file.write(&updated) {
            Err(fault) if is_identified => {
                tracing::warn!("failed to count the start of the engine: {fault}");
                Ok(())
            }
            result => result,
        }
    }

    /// Records that the operator has accepted the permanent loss of the store. The node then joins like a new one.
    pub fn accept_loss(&self) -> Result<(), Fault> {
        // These are the files that the server wrote after its store had vanished.
        if store::classify(&self.data_dir)? == JetStreamStoreContentKind::Standalone {
            store::move_aside(&self.data_dir, "lost")?;
        }

        let record = ExpectedStoreIdentity {
            id: new_store_id(),
            starts: 0,
            data_dir: self.data_dir.clone(),
            volume: None,
            loss_accepted_at: Some(Timestamp::now()),
        };
        // Remove the join marker last, so that the store still counts as missing if the process is killed in between.
        self.record_file.write(&record)?;
        self.join_marker.remove()
    }

    /// Returns when the operator accepted the loss of the previous store, as long as the resulting data loss has not
    /// been reported yet.
    pub fn loss_accepted_at(&self) -> Option<Timestamp> {
        self.record_file.read()?.loss_accepted_at
    }

    /// Records that the data lost with the previous store has been reported to the operator.
    pub fn mark_loss_reported(&self) -> Result<(), Fault> {
        let Some(record) = self.record_file.read() else { return Ok(()) };
        self.record_file.write(&ExpectedStoreIdentity { loss_accepted_at: None, ..record })
    }

    /// Moves the store of a node that has left aside, and returns its new path if there was one. A returning node needs
    /// an empty store, because the meta group no longer knows this one.
    pub fn retire_store(&self) -> Result<Option<PathBuf>, Fault> {
        self.record_file.remove()?;
        let moved_to = store::move_aside(&self.data_dir, "left")?;
        self.join_marker.remove()?;
        Ok(moved_to)
    }

    fn read_marker(&self) -> Result<Option<NodeStoreIdentityMarker>, Fault> {
        let path = self.data_dir.join(STORE_MARKER_FILE);
        read_marker_file(&self.data_dir)
            .map_err(|err| Fault::new(Reason::DataDir, format!("failed to read {}: {err}", path.display())))
    }

    fn is_own_marker(&self, marker: &NodeStoreIdentityMarker) -> bool {
        (marker.forest_id.as_str(), marker.node_id.as_str()) == (self.forest.as_str(), self.node.as_str())
    }

    /// Returns whether the store's meta group lists this node. Returns `true` if that cannot be determined.
    fn is_listed_in_meta_group(&self) -> bool {
        let peers = EngineOwnedDir::open(&self.data_dir).and_then(|dir| dir.read(META_PEERS_PATH));
        let Ok(peers) = peers else { return true };
        // The file has the expected and actual peer counts, 4 bytes each, followed by the peer ids.
        let (ids, _) = peers.get(8..).unwrap_or_default().as_chunks::<8>();
        !self.is_named_after_node
            || peers.len() < 16
            || ids.iter().any(|id| id == peer_id(self.node.as_str()).as_bytes())
    }

    fn mismatch_fault(
        &self,
        mismatch: &StoreIdentityMismatch,
        record: Option<&ExpectedStoreIdentity>,
    ) -> Fault {
        let dir = self.data_dir.display();
        let moved_record = record.filter(|record| record.data_dir != self.data_dir);
        let volume_note = record.and_then(|record| record.volume.as_ref()).map_or(String::new(), |volume| {
            format!(
                "; this node's store was on {}, mounted at {}",
                volume.source,
                volume.mountpoint.display()
            )
        });
        let remedy = format!(
            "mount the correct volume and the agent continues automatically; if this is the correct store \
             (for example, restored from a backup), delete {}",
            self.record_file.path().display()
        );

        match (mismatch, moved_record) {
            (StoreIdentityMismatch::Missing | StoreIdentityMismatch::Emptied, Some(record)) => {
                let old = record.data_dir.display();
                let message = format!(
                    "no store in {dir}, which agent.yaml now specifies; this node's store was in {old}"
                );
                Fault::new(Reason::StoreMissing, message)
                    .with_remedy(format!("move the contents of {old} to {dir}; {LOST_STORE_REMEDY}"))
            }
            (StoreIdentityMismatch::Missing, None) => {
                let message = format!("this node's store is missing from {dir}{volume_note}");
                Fault::new(Reason::StoreMissing, message)
            }
            (StoreIdentityMismatch::Emptied, None) => {
                let message = format!("this node's store in {dir} was emptied");
                Fault::new(Reason::StoreMissing, message)
                    .with_remedy(format!("restore the jetstream/ directory in {dir}; {LOST_STORE_REMEDY}"))
            }
            (StoreIdentityMismatch::OtherNode { node, forest }, _) => {
                let message =
                    format!("the store in {dir} belongs to node {node} of forest {forest}{volume_note}");
                Fault::new(Reason::StoreMismatch, message)
            }
            (StoreIdentityMismatch::OutdatedCopy, _) => {
                let message =
                    format!("the store in {dir} is an outdated copy of this node's store{volume_note}");
                Fault::new(Reason::StoreMismatch, message).with_remedy(remedy)
            }
            (StoreIdentityMismatch::Unrecognized, _) => {
                let message = format!("the store in {dir} is not the one this node used before{volume_note}");
                Fault::new(Reason::StoreMismatch, message).with_remedy(remedy)
            }
        }
    }
}

/// Advice shown to the operator in case the disk with the JetStream store is permanently lost.
const LOST_STORE_REMEDY: &str =
    "if the store is permanently lost, run `forest-agent restart --accept-empty-store`";

/// Advice for a node whose server runs without its store, because the quorum needs it.
pub const RUNNING_WITHOUT_STORE_REMEDY: &str = "restart no server, and put the store back if you can; otherwise start the nodes that are down, after which this \
     server stops; if most nodes have lost their stores, follow \"The quorum is lost\" in docs/guides/runbook.md, and \
     \"Everything is lost\" only if all have";

fn new_store_id() -> String {
    format!("{:016x}", rand::random::<u64>())
}

fn write_marker_file(dir: &Path, marker: &NodeStoreIdentityMarker) -> Result<(), Fault> {
    let to_fault = |err: &dyn std::error::Error| Fault::new(Reason::DataDir, format_chain(err));
    let text = serde_json::to_string(marker).map_err(|err| to_fault(&err))?;
    engine_dir::replace_file(dir, STORE_MARKER_FILE, text.as_bytes()).map_err(|err| to_fault(&err))
}

/// Reads the identity marker file of the store in `dir`. Returns `None` if it is missing, damaged or not a small
/// regular file.
fn read_marker_file(dir: &Path) -> io::Result<Option<NodeStoreIdentityMarker>> {
    match if_exists(EngineOwnedDir::open(dir).and_then(|dir| dir.read(STORE_MARKER_FILE))) {
        Ok(text) => Ok(text.and_then(|text| serde_json::from_slice(&text).ok())),
        Err(err) if FileReadRefusalReason::from_io_error(&err).is_some() => Ok(None),
        Err(err) if err.kind() == io::ErrorKind::FileTooLarge => Ok(None),
        Err(err) => Err(err),
    }
}

/// Returns the file system that contains or would contain `dir`, unless it is the root file system.
fn separate_volume(dir: &Path) -> Option<StoreFilesystemMount> {
    let existing_ancestor = dir.ancestors().find_map(|path| path.canonicalize().ok())?;
    let device = |path: &Path| device_and_inode(path).map(|(device, _)| device);
    if device(&existing_ancestor) == device(Path::new("/")) {
        return None;
    }
    let mounts = mountinfo::parse(&std::fs::read("/proc/self/mountinfo").unwrap_or_default());
    let mount = existing_ancestor.ancestors().find_map(|path| mountinfo::topmost(&mounts, path));
    Some(StoreFilesystemMount {
        mountpoint: mount.map_or(&existing_ancestor, |mount| &mount.mountpoint).clone(),
        source: mount.map_or("a separate file system", |mount| mount.source.as_str()).to_owned(),
    })
}

#[cfg(test)]
mod tests;

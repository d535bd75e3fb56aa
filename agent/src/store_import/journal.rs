//! The store import journal: a file in `state_dir` that records progress. It is written before each action that it
//! describes.

use std::path::{Path, PathBuf};

use forest_core::reason::Reason;
use forest_core::time::rfc3339;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::backup::data::restore::adjustments::{self, RestoreAdjustment};
use crate::config::AgentSettings;
use crate::engine_dir::EngineOwnedDir;
use crate::fault::Fault;
use crate::state_file::{AgentStateFile, AgentStateFileContents, StateFileKind};

/// Name of the directory for a store import's stream snapshots. It is in `engine.data_dir`, because that disk is sized
/// for the store.
pub const SNAPSHOT_DIR_NAME: &str = "store-import";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StoreImportStage {
    /// Stream snapshots are being taken. The standalone store being imported is still in its original place.
    Reading,
    /// The stream snapshots are complete, and the standalone store is being moved to `old_store_path`.
    Moving,
    /// The standalone store has been moved aside, and its streams are being restored into the forest.
    Restoring,
    Done,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StreamRestoreStage {
    /// No restore of the stream from its snapshot has been requested yet.
    Pending,
    /// A restore of the stream from its snapshot has been requested.
    Started,
    Restored,
    /// The stream was restored with wrong consumer positions. It is being deleted so that it can be restored again.
    RollingBack,
}

/// The position of a durable consumer in the standalone store that is being imported.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportedConsumerPosition {
    pub name: String,
    /// All messages up to this stream sequence are acknowledged.
    pub ack_floor: u64,
    /// The last stream sequence that was delivered.
    pub delivered: u64,
}

/// The range of messages in a stream, from the stream's state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MessageRange {
    pub messages: u64,
    pub bytes: u64,
    pub first_seq: u64,
    /// Timestamp of the stream's first message.
    pub first_ts: String,
    /// Sequence number of the last message, even if that message has been deleted.
    pub last_seq: u64,
    /// Timestamp of the stream's last message.
    pub last_ts: String,
}

impl MessageRange {
    /// Returns whether this message range is a strict prefix of `full`. A message published since then would be newer
    /// than all of `full`.
    pub fn is_prefix_of(&self, full: &Self) -> bool {
        let last_time = |range: &Self| range.last_ts.parse::<Timestamp>().ok();
        let is_old = last_time(self).zip(last_time(full)).is_some_and(|(own, full)| own <= full);
        (self.first_seq, &self.first_ts) == (full.first_seq, &full.first_ts)
            && self.last_seq < full.last_seq
            && is_old
    }

    /// Returns whether this is the same stream as `original`, allowing for messages published or consumed since.
    /// Timestamps distinguish it from a stream with the same name that another client created.
    pub fn is_continuation_of(&self, original: &Self) -> bool {
        if self.last_seq == original.last_seq {
            return self.messages == 0 || self.last_ts == original.last_ts;
        }
        self.last_seq > original.last_seq
            && (original.messages == 0
                || self.first_seq > original.first_seq
                || (self.first_seq == original.first_seq && self.first_ts == original.first_ts))
    }
}

/// A stream that is being imported from a standalone store into the forest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamBeingImported {
    pub name: String,
    /// Name of the snapshot file in the snapshot directory.
    pub snapshot: String,
    /// The stream configuration reported by the server on the standalone store being imported.
    pub config: Value,
    /// The stream state reported by the server on the standalone store being imported.
    pub state: Value,
    pub range: MessageRange,
    /// Positions of the stream's durable consumers.
    pub consumers: Vec<ImportedConsumerPosition>,
    /// How the restore differs from a plain one.
    #[serde(default)]
    pub adjustments: Vec<RestoreAdjustment>,
    pub progress: StreamRestoreStage,
}

impl StreamBeingImported {
    /// Returns the configuration for the stream's restore request, which the import sends on `node`.
    pub fn request_config(&self, node: &str) -> Value {
        adjustments::request_config(&self.config, &self.adjustments, node)
    }

    /// Returns the configuration that the stream has after the import.
    pub fn final_config(&self) -> Value {
        adjustments::final_config(&self.config, &self.adjustments)
    }

    /// Returns whether the stream's restore from its snapshot was never seen to finish and cannot be verified now.
    ///
    /// If a restore lacks only its final message, nats-server 2.15 keeps all the stream's messages but never serves
    /// them. A stream with consumers can be verified through them. A sealed stream is excluded because it cannot be
    /// deleted safely.
    pub fn is_unconfirmed(&self) -> bool {
        self.progress == StreamRestoreStage::Started
            && self.consumers.is_empty()
            && self.config["sealed"] != true
    }
}

/// The state of a store import, as stored in the journal file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreImportJournal {
    pub forest_id: String,
    pub node_id: String,
    /// Time at which the streams became unavailable because of the store import.
    pub started_at: Timestamp,
    /// Time at which the streams became available again after the store import.
    pub finished_at: Option<Timestamp>,
    pub stage: StoreImportStage,
    /// The path that the standalone store is moved to during its import.
    pub old_store_path: PathBuf,
    /// The streams, in the order in which they are restored.
    pub streams: Vec<StreamBeingImported>,
    /// Streams that the operator chose not to import. They remain in the old store.
    pub left_behind: Vec<String>,
}

impl StoreImportJournal {
    /// Returns the downtime of the streams during the store import, in seconds, or `None` if it has not ended.
    pub fn downtime_secs(&self) -> Option<f64> {
        Some(self.finished_at?.duration_since(self.started_at).as_secs_f64())
    }

    /// Returns the `max_payload` in bytes that this node's engine needs until the import is done, or `None` if the
    /// default is enough.
    pub fn required_max_payload(&self) -> Option<u64> {
        let adjustments = self.streams.iter().flat_map(|stream| &stream.adjustments);
        let sizes = adjustments.filter_map(|adjustment| match adjustment {
            RestoreAdjustment::LiftMaxPayload { message_bytes } => Some(*message_bytes),
            _ => None,
        });
        sizes.max().filter(|_| self.stage != StoreImportStage::Done)
    }

    /// Marks restored streams for verification, because a power cut may have lost data that the server had not flushed.
    pub fn mark_for_verification(&mut self) {
        if self.stage == StoreImportStage::Restoring {
            let restored =
                |stream: &&mut StreamBeingImported| stream.progress == StreamRestoreStage::Restored;
            self.streams
                .iter_mut()
                .filter(restored)
                .for_each(|stream| stream.progress = StreamRestoreStage::Started);
        }
    }

    /// Returns a description of the store import's progress for `/health`, or `None` if the import is done.
    pub fn describe_progress(&self) -> Option<String> {
        let restored =
            self.streams.iter().filter(|stream| stream.progress == StreamRestoreStage::Restored).count();
        let progress = match self.stage {
            StoreImportStage::Reading => "taking stream snapshots".to_owned(),
            StoreImportStage::Moving => "moving the old store aside".to_owned(),
            StoreImportStage::Restoring => format!("{restored} of {} streams restored", self.streams.len()),
            StoreImportStage::Done => return None,
        };
        Some(format!(
            "import of a standalone store in progress since {}: {progress}",
            rfc3339(self.started_at)
        ))
    }
}

impl AgentStateFileContents for StoreImportJournal {
    const KIND: StateFileKind = StateFileKind::StoreImport;

    fn owner_ids(&self) -> Option<(&str, &str)> {
        Some((&self.forest_id, &self.node_id))
    }
}

/// The file that records a store import's progress, and the location of the snapshots that it refers to.
#[derive(Debug, Clone)]
pub struct StoreImportJournalFile {
    file: AgentStateFile<StoreImportJournal>,
    data_dir: PathBuf,
}

impl StoreImportJournalFile {
    pub fn new(settings: &AgentSettings) -> Self {
        Self { file: AgentStateFile::new(settings), data_dir: settings.engine.data_dir.clone() }
    }

    pub fn path(&self) -> &Path {
        self.file.path()
    }

    /// Builds a journal for a store import that starts now. It is not written yet.
    pub fn new_journal(&self, left_behind: Vec<String>) -> StoreImportJournal {
        let (forest_id, node_id) = self.file.owner_ids();
        StoreImportJournal {
            forest_id,
            node_id,
            started_at: Timestamp::now(),
            finished_at: None,
            stage: StoreImportStage::Reading,
            old_store_path: PathBuf::new(),
            streams: Vec::new(),
            left_behind,
        }
    }

    /// Deletes the journal. A missing file is not an error.
    pub fn remove(&self) -> Result<(), Fault> {
        self.file.remove()
    }

    /// Reads the store import's progress journal. Returns `None` if it is missing, belongs to a node that previously
    /// used this `state_dir`, or is damaged while no import is in progress.
    ///
    /// # Errors
    /// Fails with `state_dir` if the file cannot be read, or is damaged during an import.
    pub fn read(&self) -> Result<Option<StoreImportJournal>, Fault> {
        // The snapshot directory exists from before the first change until the import is done.
        if self.file.is_damaged()
            && EngineOwnedDir::open(&self.data_dir).is_ok_and(|dir| dir.contains(SNAPSHOT_DIR_NAME))
        {
            let path = self.path().display();
            let dir = self.data_dir.display();
            let message = format!("{path} is corrupt while a store import is in progress");
            return Err(Fault::new(Reason::StateDir, message).with_remedy(format!(
                "check for {dir}/jetstream.standalone-0, which holds the intact streams; if it does not \
                 exist, delete {path} and run `forest-agent import-store` again"
            )));
        }
        self.file.try_read()
    }

    /// Writes the store import's progress journal. It is durable when this returns.
    pub fn write(&self, journal: &StoreImportJournal) -> Result<(), Fault> {
        self.file.write(journal)
    }
}

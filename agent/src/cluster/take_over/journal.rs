//! The store import journal: a file in `state_dir` that records progress. It is written before each action that it
//! describes.

use std::path::{Path, PathBuf};

use forest_core::reason::Reason;
use forest_core::time::rfc3339;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::fault::Fault;
use crate::settings::Settings;
use crate::state::{File, Kept, StateFile};

/// Name of the snapshot directory. It is in `engine.data_dir`, because that disk is sized for the store.
pub const SNAPSHOTS: &str = "store-import";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stage {
    /// Snapshots are being taken. The store is still in its original place.
    Reading,
    /// The snapshots are complete, and the store is being moved to `old_store_path`.
    Moving,
    /// The store has been moved, and streams are being restored.
    Restoring,
    Done,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Progress {
    /// No restore has been requested yet.
    Waiting,
    /// A restore has been requested.
    Begun,
    Restored,
    /// The stream was restored with wrong consumer positions. It is being deleted so that it can be restored again.
    Undoing,
}

/// The position of a durable consumer in the old store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    pub name: String,
    /// All messages up to this stream sequence are acknowledged.
    pub ack_floor: u64,
    /// The last stream sequence that was delivered.
    pub delivered: u64,
}

/// The range of messages in a stream, from the stream's state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Extent {
    pub messages: u64,
    pub bytes: u64,
    pub first_seq: u64,
    /// Timestamp of the first message.
    pub first_ts: String,
    /// Sequence number of the last message, even if that message has been deleted.
    pub last_seq: u64,
    /// Timestamp of the last message.
    pub last_ts: String,
}

impl Extent {
    /// Returns whether this is a strict prefix of `full`. A message published since then would be newer than all of
    /// `full`.
    pub fn begins(&self, whole: &Self) -> bool {
        let last = |extent: &Self| extent.last_ts.parse::<Timestamp>().ok();
        let is_old = last(self).zip(last(whole)).is_some_and(|(own, whole)| own <= whole);
        (self.first_seq, &self.first_ts) == (whole.first_seq, &whole.first_ts)
            && self.last_seq < whole.last_seq
            && is_old
    }

    /// Returns whether this is the same stream as `original`, allowing for messages published or consumed since.
    /// Timestamps distinguish it from a stream with the same name that another client created.
    pub fn continues(&self, before: &Self) -> bool {
        if self.last_seq == before.last_seq {
            return self.messages == 0 || self.last_ts == before.last_ts;
        }
        self.last_seq > before.last_seq
            && (before.messages == 0
                || self.first_seq > before.first_seq
                || (self.first_seq == before.first_seq && self.first_ts == before.first_ts))
    }
}

/// A stream that is being imported.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Carried {
    pub name: String,
    /// Name of the snapshot file in the snapshot directory.
    pub snapshot: String,
    /// The stream configuration reported by the old server.
    pub config: Value,
    /// The stream state reported by the old server.
    pub state: Value,
    pub extent: Extent,
    /// Positions of the stream's durable consumers.
    pub consumers: Vec<Position>,
    pub progress: Progress,
}

impl Carried {
    /// Returns whether the restore was never seen to finish and cannot be verified now.
    ///
    /// If a restore lacks only its final message, nats-server 2.15 keeps all the stream's messages but never serves
    /// them. A stream with consumers can be verified through them. A sealed stream is excluded because it cannot be
    /// deleted safely.
    pub fn is_unconfirmed(&self) -> bool {
        self.progress == Progress::Begun && self.consumers.is_empty() && self.config["sealed"] != true
    }
}

/// The state of a store import, as stored in the journal file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Journal {
    pub forest_id: String,
    pub node_id: String,
    /// Time at which the streams became unavailable.
    pub begun: Timestamp,
    /// Time at which the streams became available again.
    pub ended: Option<Timestamp>,
    pub stage: Stage,
    /// The path that the old store is moved to.
    pub aside: PathBuf,
    pub streams: Vec<Carried>,
    /// Streams that the operator chose not to import. They remain in the old store.
    pub left_behind: Vec<String>,
}

impl Journal {
    /// Returns the downtime of the streams in seconds, or `None` if it has not ended.
    pub fn outage(&self) -> Option<f64> {
        Some(self.ended?.duration_since(self.begun).as_secs_f64())
    }

    /// Marks restored streams for verification, because a power cut may have lost data that the server had not flushed.
    pub fn doubt(&mut self) {
        if self.stage == Stage::Restoring {
            let restored = |stream: &&mut Carried| stream.progress == Progress::Restored;
            self.streams.iter_mut().filter(restored).for_each(|stream| stream.progress = Progress::Begun);
        }
    }

    /// Returns a progress description for `/health`, or `None` if the import is done.
    pub fn unfinished(&self) -> Option<String> {
        let restored = self.streams.iter().filter(|stream| stream.progress == Progress::Restored).count();
        let what = match self.stage {
            Stage::Reading => "taking stream snapshots".to_owned(),
            Stage::Moving => "moving the old store aside".to_owned(),
            Stage::Restoring => format!("{restored} of {} streams restored", self.streams.len()),
            Stage::Done => return None,
        };
        Some(format!(
            "import of a standalone store in progress since {}: {what}",
            rfc3339(self.begun)
        ))
    }
}

impl Kept for Journal {
    const FILE: File = File::TakeOver;

    fn names(&self) -> Option<(&str, &str)> {
        Some((&self.forest_id, &self.node_id))
    }
}

/// The journal file and the location of the snapshots that it refers to.
#[derive(Debug, Clone)]
pub struct JournalFile {
    file: StateFile<Journal>,
    data_dir: PathBuf,
}

impl JournalFile {
    pub fn new(settings: &Settings) -> Self {
        Self { file: StateFile::new(settings), data_dir: settings.engine.data_dir.clone() }
    }

    pub fn path(&self) -> &Path {
        self.file.path()
    }

    /// Builds a journal for an import that starts now. It is not written yet.
    pub fn begin(&self, left_behind: Vec<String>) -> Journal {
        let (forest_id, node_id) = self.file.whose();
        Journal {
            forest_id,
            node_id,
            begun: Timestamp::now(),
            ended: None,
            stage: Stage::Reading,
            aside: PathBuf::new(),
            streams: Vec::new(),
            left_behind,
        }
    }

    /// Reads the journal. Returns `None` if it is missing, belongs to a node that previously used this `state_dir`, or
    /// is damaged while no import is in progress.
    ///
    /// # Errors
    /// Fails with `state_dir` if the file cannot be read, or is damaged during an import.
    pub fn read(&self) -> Result<Option<Journal>, Fault> {
        // The snapshot directory exists from before the first change until the import is done.
        if self.file.is_damaged() && self.data_dir.join(SNAPSHOTS).exists() {
            let (path, dir) = (self.path().display(), self.data_dir.display());
            let message = format!("{path} is corrupt while a store import is in progress");
            return Err(Fault::new(Reason::StateDir, message).advise(format!(
                "check for {dir}/jetstream.standalone-0, which holds the intact streams; if it does not \
                 exist, delete {path} and run forest-agent import-store again"
            )));
        }
        self.file.look()
    }

    /// Writes the journal. It is durable when this returns.
    pub fn write(&self, journal: &Journal) -> Result<(), Fault> {
        self.file.write(journal)
    }
}

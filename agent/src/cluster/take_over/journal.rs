//! How far a take-over is: a file in state_dir, written before each deed that it speaks of.

use std::path::{Path, PathBuf};

use forest_core::reason::Reason;
use forest_core::time::rfc3339;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::fault::Fault;
use crate::settings::Settings;
use crate::state::{File, Kept, StateFile};

/// Where the snapshots lie, in `engine.data_dir`: on the disk that has room for the store.
pub const SNAPSHOTS: &str = "take-over";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stage {
    /// Snapshots are being made of the store, which is where it was.
    Reading,
    /// They are whole; the store is being moved to `aside`.
    Moving,
    /// It is there; streams are being restored.
    Restoring,
    Done,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Progress {
    /// Nothing of it was asked of the forest.
    Waiting,
    /// It was asked to restore it.
    Begun,
    Restored,
    /// It had it, with consumers that were not where they were: it is taken away, to be restored once more.
    Undoing,
}

/// A durable consumer as it stood in the old store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    pub name: String,
    /// All messages up to this stream sequence are acknowledged.
    pub ack_floor: u64,
    /// The last stream sequence that was delivered.
    pub delivered: u64,
}

/// What is in a stream, as its state tells.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Extent {
    pub messages: u64,
    pub bytes: u64,
    pub first_seq: u64,
    /// When it was stored.
    pub first_ts: String,
    /// The last one's sequence number, also where that is gone by now.
    pub last_seq: u64,
    /// When it was stored.
    pub last_ts: String,
}

impl Extent {
    /// Is this the beginning of `whole`, and nothing else? Whatever somebody wrote since is younger than all of that.
    pub fn begins(&self, whole: &Self) -> bool {
        let last = |extent: &Self| extent.last_ts.parse::<Timestamp>().ok();
        let is_old = last(self).zip(last(whole)).is_some_and(|(own, whole)| own <= whole);
        (self.first_seq, &self.first_ts) == (whole.first_seq, &whole.first_ts)
            && self.last_seq < whole.last_seq
            && is_old
    }

    /// Is this what `before` has come to be, with or without what was written and consumed since? Times tell it from a
    /// stream of the same name that somebody else began.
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

/// A stream that is carried over.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Carried {
    pub name: String,
    /// Its snapshot's file, in the directory of snapshots.
    pub snapshot: String,
    /// Its configuration, as the old server told.
    pub config: Value,
    /// Its state, as the old server told.
    pub state: Value,
    pub extent: Extent,
    /// Its durable consumers.
    pub consumers: Vec<Position>,
    pub progress: Progress,
}

impl Carried {
    /// Was its restore never seen to end, and could nothing tell by now? nats-server 2.15 keeps all messages of one that lacks only
    /// its last word, and never serves them. Of a stream with consumers those tell; a sealed one cannot be taken away safely.
    pub fn is_unconfirmed(&self) -> bool {
        self.progress == Progress::Begun && self.consumers.is_empty() && self.config["sealed"] != true
    }
}

/// The file's content.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Journal {
    pub forest_id: String,
    pub node_id: String,
    /// Since when the streams are away.
    pub begun: Timestamp,
    /// Until when they were.
    pub ended: Option<Timestamp>,
    pub stage: Stage,
    /// Where the store is moved to.
    pub aside: PathBuf,
    pub streams: Vec<Carried>,
    /// What is not, as a person wants it; it stays in the store that was moved aside.
    pub left_behind: Vec<String>,
}

impl Journal {
    /// For how long the streams were away, in seconds; `None`: they are still.
    pub fn outage(&self) -> Option<f64> {
        Some(self.ended?.duration_since(self.begun).as_secs_f64())
    }

    /// What was restored before is looked at once more: a power cut may have taken what a server had not written out.
    pub fn doubt(&mut self) {
        if self.stage == Stage::Restoring {
            let restored = |stream: &&mut Carried| stream.progress == Progress::Restored;
            self.streams.iter_mut().filter(restored).for_each(|stream| stream.progress = Progress::Begun);
        }
    }

    /// In words, for /health; `None`: there is nothing to say any more.
    pub fn unfinished(&self) -> Option<String> {
        let restored = self.streams.iter().filter(|stream| stream.progress == Progress::Restored).count();
        let what = match self.stage {
            Stage::Reading => "its streams are being read".to_owned(),
            Stage::Moving => "it is being moved aside".to_owned(),
            Stage::Restoring => format!("{restored} of {} streams are restored", self.streams.len()),
            Stage::Done => return None,
        };
        Some(format!(
            "the store of a standalone server is being taken over since {}: {what}",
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

/// The file, and where the snapshots are that it speaks of.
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

    /// A new one, which begins now.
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

    /// What it says; `None`: there is none, it is of another node, which had this state_dir before, or it is damaged and no
    /// take-over is under way.
    ///
    /// # Errors
    /// `state_dir` where there is one and nobody can tell what it says.
    pub fn read(&self) -> Result<Option<Journal>, Fault> {
        // Snapshots are there from before anything is changed until all is done.
        if self.file.is_damaged() && self.data_dir.join(SNAPSHOTS).exists() {
            let (path, dir) = (self.path().display(), self.data_dir.display());
            let message = format!("{path} is damaged, and a take-over is under way");
            return Err(Fault::new(Reason::StateDir, message).advise(format!(
                "the streams are whole in {dir}/jetstream.standalone-0, if that is there; else delete {path} and run \
                 forest-agent take-over again"
            )));
        }
        self.file.look()
    }

    /// Writes it; durable when this returns.
    pub fn write(&self, journal: &Journal) -> Result<(), Fault> {
        self.file.write(journal)
    }
}

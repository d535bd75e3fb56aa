//! The file in `state_dir` that describes the snapshots of a store import, and later its result. The progress of the
//! restore is recorded in the streams themselves.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use forest_core::reason::Reason;
use forest_core::streams::restore::RestoreReport;
use forest_core::time::rfc3339;
use forest_jetstream::snapshot::StreamBackupRecord;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::config::AgentSettings;
use crate::fault::Fault;
use crate::host::engine_dir::EngineOwnedDir;
use crate::host::state_file::{AgentStateFile, AgentStateFileContents, StateFileKind};
use crate::servers::engine::store;

/// Name of the directory for a store import's stream snapshots. It is in `engine.data_dir`, because that disk is sized
/// for the store.
pub const SNAPSHOT_DIR_NAME: &str = "store-import";

/// A store import whose snapshots are complete.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreImportManifest {
    pub forest_id: String,
    pub node_id: String,
    /// Time at which the streams became unavailable because of the store import.
    pub started_at: Timestamp,
    /// Time at which the streams became available again after the store import.
    pub finished_at: Option<Timestamp>,
    /// The path that the standalone store is moved to during its import.
    pub old_store_path: PathBuf,
    /// The description of each snapshot, in the order of their files. It is emptied when the import finishes.
    pub snapshots: Vec<StreamBackupRecord>,
    /// The result of the restore, once that has succeeded.
    pub report: Option<RestoreReport>,
    /// Streams that the operator chose not to import. They remain in the old store.
    pub left_behind: BTreeSet<String>,
}

impl StoreImportManifest {
    /// Returns the downtime of the streams during the store import, in seconds, or `None` if it has not ended.
    pub fn downtime_secs(&self) -> Option<f64> {
        Some(self.finished_at?.duration_since(self.started_at).as_secs_f64())
    }

    /// Returns the snapshots of the streams that are not left behind.
    pub fn selected_snapshots(&self) -> Vec<StreamBackupRecord> {
        let mut records = self.snapshots.clone();
        records.retain(|record| !self.left_behind.contains(&record.name));
        for StreamBackupRecord { sources, config, .. } in &mut records {
            // A position in a skipped stream does not apply to a later stream of that name.
            sources.retain(|index, _| !self.left_behind.contains(&config.sources[*index].name));
        }
        records
    }

    /// Returns a description of the store import's progress for `/health`, or `None` if the import is done.
    pub fn describe_progress(&self) -> Option<String> {
        let since = rfc3339(self.started_at);
        self.finished_at.is_none().then(|| format!("import of a standalone store in progress since {since}"))
    }
}

impl AgentStateFileContents for StoreImportManifest {
    const KIND: StateFileKind = StateFileKind::StoreImport;

    fn owner_ids(&self) -> Option<(&str, &str)> {
        Some((&self.forest_id, &self.node_id))
    }
}

/// The file with a store import's manifest, and the location of the snapshots that it refers to.
#[derive(Debug, Clone)]
pub struct StoreImportManifestFile {
    file: AgentStateFile<StoreImportManifest>,
    data_dir: PathBuf,
}

impl StoreImportManifestFile {
    pub fn new(settings: &AgentSettings) -> Self {
        Self { file: AgentStateFile::new(settings), data_dir: settings.engine.data_dir.clone() }
    }

    pub fn path(&self) -> &Path {
        self.file.path()
    }

    /// Builds a manifest for a store import that starts now. It is not written yet.
    pub fn new_manifest(&self, left_behind: BTreeSet<String>) -> StoreImportManifest {
        let (forest_id, node_id) = self.file.owner_ids();
        StoreImportManifest {
            forest_id,
            node_id,
            started_at: Timestamp::now(),
            finished_at: None,
            old_store_path: store::unused_path(&self.data_dir, "standalone"),
            snapshots: Vec::new(),
            report: None,
            left_behind,
        }
    }

    /// Deletes the manifest. A missing file is not an error.
    pub fn remove(&self) -> Result<(), Fault> {
        self.file.remove()
    }

    /// Reads the store import's manifest. Returns `None` if it is missing, belongs to a node that previously
    /// used this `state_dir`, or is damaged while no import is in progress.
    ///
    /// # Errors
    /// Fails with `state_dir` if the file cannot be read, or is damaged during an import.
    pub fn read(&self) -> Result<Option<StoreImportManifest>, Fault> {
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

    /// Writes the store import's manifest. It is durable when this returns.
    pub fn write(&self, manifest: &StoreImportManifest) -> Result<(), Fault> {
        self.file.write(manifest)
    }
}

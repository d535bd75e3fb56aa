//! State files: small JSON files that persist across runs of the agent. Each is written atomically with mode 0600. A
//! damaged file is treated as missing. `docs/reference/state.md` describes them for operators.

use std::fs;
use std::io;
use std::marker::PhantomData;
use std::path::{Path, PathBuf};

use forest_basics::error::format_chain;
use forest_basics::fault::Fault;
use forest_basics::id::{ForestId, NodeId};
use forest_basics::reason::Reason;
use forest_host::atomic_file::write_atomic;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::task::{JoinHandle, spawn_blocking};

use crate::config::AgentSettings;

pub mod format;
mod kind;

pub use kind::{StateFileKind, StateFileScope};

/// A value that is persisted in a state file.
pub trait AgentStateFileContents: Serialize + DeserializeOwned {
    const KIND: StateFileKind;

    /// Returns the forest and node ids in the value, if it has them. A file left in `state_dir` by another node is
    /// ignored.
    fn owner_ids(&self) -> Option<(&str, &str)> {
        None
    }
}

#[derive(Debug, Clone)]
pub struct AgentStateFile<T> {
    path: PathBuf,
    forest: ForestId,
    node: NodeId,
    value_type: PhantomData<T>,
}

impl<T: AgentStateFileContents> AgentStateFile<T> {
    pub fn new(settings: &AgentSettings) -> Self {
        let forest = settings.forest.clone();
        let node = settings.node.clone();
        Self { path: T::KIND.path(settings), forest, node, value_type: PhantomData }
    }

    /// Returns this state file with a different path.
    pub fn with_path(self, path: PathBuf) -> Self {
        Self { path, ..self }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the ids of the forest and node that own the file.
    pub(crate) fn owner_ids(&self) -> (String, String) {
        (self.forest.to_string(), self.node.to_string())
    }

    /// Reads the file. Returns `None` if it is missing, unreadable, damaged or belongs to another node.
    pub fn read(&self) -> Option<T> {
        self.try_read().ok().flatten()
    }

    /// Reads the file like `read`, but returns an error for an I/O failure instead of treating the file as missing.
    pub fn try_read(&self) -> Result<Option<T>, Fault> {
        let path = self.path.display();
        let bytes = match fs::read(&self.path) {
            Ok(bytes) => bytes,
            Err(err) if err.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(err) => return Err(Fault::new(Reason::StateDir, format!("cannot read {path}: {err}"))),
        };
        Ok(self.parse(&bytes))
    }

    /// Parses the file's `bytes`. Returns `None` if they are damaged or belong to another node.
    pub(crate) fn parse(&self, bytes: &[u8]) -> Option<T> {
        let path = self.path.display();
        let value = serde_json::from_slice::<T>(bytes);
        let value = value.inspect_err(|err| tracing::debug!(%path, %err, "ignoring corrupt state file")).ok();
        let own_ids = (self.forest.as_str(), self.node.as_str());
        value.filter(|value| value.owner_ids().is_none_or(|ids| ids == own_ids))
    }

    /// Writes the file durably. A file that already has these contents is left untouched.
    pub fn write(&self, value: &T) -> Result<(), Fault> {
        let fault = |err: &dyn std::error::Error| Fault::new(Reason::StateDir, format_chain(err));
        let text = serde_json::to_vec(value).map_err(|err| fault(&err))?;
        if fs::read(&self.path).is_ok_and(|existing| existing == text) {
            return Ok(());
        }
        write_atomic(&self.path, &text, 0o600).map_err(|err| fault(&err))
    }

    /// Deletes the file. A missing file is not an error.
    pub fn remove(&self) -> Result<(), Fault> {
        match fs::remove_file(&self.path) {
            Err(err) if err.kind() != io::ErrorKind::NotFound => {
                Err(Fault::new(Reason::StateDir, format!("cannot delete {}: {err}", self.path.display())))
            }
            _ => Ok(()),
        }
    }
}

/// A value that a periodic task keeps in a state file. A disk that is full or stalled does not hold that task up.
#[derive(Debug)]
pub struct PersistedValue<T> {
    pub value: T,
    file: AgentStateFile<T>,
    last_write: Option<JoinHandle<()>>,
}

impl<T: AgentStateFileContents + Clone + Default + Send + 'static> PersistedValue<T> {
    /// Reads `file`, or starts with the default value.
    pub async fn load(file: AgentStateFile<T>) -> Self {
        let reader = file.clone();
        let value = spawn_blocking(move || reader.read()).await.ok().flatten().unwrap_or_default();
        Self { value, file, last_write: None }
    }

    /// Writes the value in the background, unless the previous write is still running. The next call makes up for a write
    /// that was skipped or has failed.
    pub fn save(&mut self) {
        if self.last_write.as_ref().is_none_or(JoinHandle::is_finished) {
            let file = self.file.clone();
            let value = self.value.clone();
            self.last_write = Some(spawn_blocking(move || {
                if let Err(fault) = file.write(&value) {
                    tracing::warn!("failed to save a state file: {}", fault.message);
                }
            }));
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;

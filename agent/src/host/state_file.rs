//! State files: small JSON files that persist across runs of the agent. Each is written atomically with mode 0600. A
//! damaged file is treated as missing. `docs/reference/state.md` describes them for operators.

use std::fs;
use std::io;
use std::marker::PhantomData;
use std::path::{Path, PathBuf};

use forest_core::id::{ForestId, NodeId};
use forest_core::reason::Reason;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::task::{JoinHandle, spawn_blocking};

use crate::config::AgentSettings;
use crate::fault::{Fault, format_chain};
use crate::host::atomic_file::write_atomic;

pub mod format;

/// All state files. Each variant describes its file and what happens if the file is lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StateFileKind {
    /// Marker that this node has joined its cluster. If it is lost, the store shows whether this node is a member, and
    /// no bootstrap happens without consulting the store.
    JoinMarker,
    /// The memory that the node's memory streams hold or reserve. If it is lost, the running server reports it again,
    /// and a start before that uses the configured limit.
    MemoryStreamDemand,
    /// Identity of this node's JetStream store. If it is lost, the marker inside the store is used.
    StoreIdentity,
    /// Digest of the key of an encrypted store. If it is lost, the running server's key is recorded again.
    StoreEncryption,
    /// Server version that last used the store, kept to prevent downgrades. If it is lost, the server's log and the
    /// store are used.
    EngineVersion,
    /// Version of the server embedded in NimsForest. If it is lost, the next run of NimsForest supplies it.
    NimsforestVersion,
    /// The node's certificate. If it is lost, a new one is issued.
    Certificate,
    /// The newest signed document that the node has accepted. If it is lost, the one on the share is verified against
    /// agent.yaml alone.
    SignedDocument,
    /// Marker that this node was removed from its forest. If it is lost, the tombstone in the registry is used.
    RemovalMarker,
    /// Request for this node to leave the forest. If it is lost, the request is dropped.
    LeaveRequest,
    /// Request to restart the engine. If it is lost, the request is dropped.
    RestartRequest,
    /// The state before a change that has not passed the gate. If it is lost, the change counts as passed.
    Gate,
    /// The highest sequence numbers of the forest's streams. If it is lost, this node cannot report an earlier rollback.
    StreamHistory,
    /// The time of the last good backup. If it is lost, it is read from the share again.
    BackupHistory,
    /// The time and result of the last scheduled verification. If it is lost, the other nodes keep the schedule.
    VerificationHistory,
    /// The notifications that were sent. If it is lost, they are copied from the other nodes.
    Notifications,
    /// Hash of the configuration that the engine was started with, kept until reboot. If it is lost, the process is
    /// assumed to match the current configuration.
    LaunchDigest,
    /// Digest of the binary that the engine was started from, kept until reboot. If it is lost, it is determined again.
    EngineBinary,
    /// Digests of the operator's options that a server cannot reload, kept until reboot. If the file is lost, a server
    /// with such options needs a restart.
    LoadedServerOptions,
    /// Digest of the TLS files that a server has loaded, kept until reboot. If the file is lost, the server is reloaded.
    LoadedTlsFiles,
}

impl StateFileKind {
    fn path(self, AgentSettings { state_dir, runtime_dir, .. }: &AgentSettings) -> PathBuf {
        match self {
            Self::JoinMarker => state_dir.join("cluster.json"),
            Self::MemoryStreamDemand => state_dir.join("memory-streams.json"),
            Self::StoreIdentity => state_dir.join("store.json"),
            Self::StoreEncryption => state_dir.join("store.encryption.json"),
            Self::EngineVersion => state_dir.join("engine-version.json"),
            Self::NimsforestVersion => state_dir.join("nimsforest-version.json"),
            Self::Certificate => state_dir.join("certificate.json"),
            Self::SignedDocument => state_dir.join("signed-document.json"),
            Self::RemovalMarker => state_dir.join("removed"),
            Self::LeaveRequest => state_dir.join("leave.json"),
            Self::RestartRequest => state_dir.join("restart.json"),
            Self::Gate => state_dir.join("gate.json"),
            Self::StreamHistory => state_dir.join("stream-history.json"),
            Self::BackupHistory => state_dir.join("backup-history.json"),
            Self::VerificationHistory => state_dir.join("verification-history.json"),
            Self::Notifications => state_dir.join("notifications.json"),
            Self::EngineBinary => runtime_dir.join("engine-binary.json"),
            Self::LaunchDigest => runtime_dir.join("launch-digest.json"),
            Self::LoadedServerOptions => runtime_dir.join("nats-server.options.json"),
            Self::LoadedTlsFiles => runtime_dir.join("nats-server.tls.json"),
        }
    }
}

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
        let value = serde_json::from_slice::<T>(&bytes);
        let value = value.inspect_err(|err| tracing::debug!(%path, %err, "ignoring corrupt state file")).ok();
        let own_ids = (self.forest.as_str(), self.node.as_str());
        Ok(value.filter(|value| value.owner_ids().is_none_or(|ids| ids == own_ids)))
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

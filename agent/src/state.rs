//! What the agent keeps for its later lives: small files of JSON, each there whole or not at all, and for nobody but its owner.
//! A damaged one is as good as none. `docs/state.md` tells it to people.

use std::fs;
use std::io;
use std::marker::PhantomData;
use std::path::{Path, PathBuf};

use forest_core::id::{ForestId, NodeId};
use forest_core::reason::Reason;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::fault::{Fault, chain};
use crate::files::{FileIdentity, identity, put};
use crate::settings::Settings;

pub mod format;

/// Every such file, with whose it is, and what stands in for one that is lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum File {
    /// `cluster::marker`: the store tells whether this node is a member, and nobody founds without it.
    Cluster,
    /// `engine::limits`: what the running server says of itself; before a start they are derived anew.
    Limits,
    /// `cluster::own_store`: the mark in the store.
    Store,
    /// `engine::writer`: the server's log, and the store.
    EngineVersion,
    /// `engine::plain`: the next NimsForest that runs.
    NimsforestVersion,
    /// `engine::certificate`: a new one is made.
    Certificate,
    /// `removal`: the registry's tombstone.
    Removed,
    /// `cluster::leave::intent`: nobody is asked to leave any more.
    Leave,
    /// `engine::restart`: nor to restart.
    Restart,
    /// `cluster::take_over::journal`: while one is under way, a person.
    TakeOver,
    /// `engine::started`, for as long as the machine is up: the process counts as started by what is configured now.
    EngineStarted,
    /// `engine::behind`, too: the engine is told of its routes once more.
    EngineBehind,
    /// `cluster::witness::note`, too: what runs counts as started by the present credentials.
    WitnessCredentials,
}

impl File {
    fn path(self, Settings { state_dir, runtime_dir, .. }: &Settings) -> PathBuf {
        match self {
            Self::Cluster => state_dir.join("cluster.json"),
            Self::Limits => state_dir.join("limits.json"),
            Self::Store => state_dir.join("store.json"),
            Self::EngineVersion => state_dir.join("engine-version.json"),
            Self::NimsforestVersion => state_dir.join("nimsforest-version.json"),
            Self::Certificate => state_dir.join("certificate.json"),
            Self::Removed => state_dir.join("removed"),
            Self::Leave => state_dir.join("leave.json"),
            Self::Restart => state_dir.join("restart.json"),
            Self::TakeOver => state_dir.join("take-over.json"),
            Self::EngineStarted => runtime_dir.join("engine-started.json"),
            Self::EngineBehind => runtime_dir.join("engine-behind.json"),
            Self::WitnessCredentials => runtime_dir.join("witness-credentials.json"),
        }
    }
}

/// Which files lie now where commands leave word for the agent that runs, and which directory is the store.
pub type Requests = ([Option<FileIdentity>; 4], Option<(u64, u64)>);

/// Looks at them: whether they changed since, and not at what they say.
pub fn requests(settings: &Settings) -> Requests {
    let files = [File::Removed, File::Leave, File::Restart, File::TakeOver];
    let store = identity(&settings.engine.data_dir).map(|(device, inode, _)| (device, inode));
    (files.map(|file| identity(&file.path(settings))), store)
}

/// What is kept in a file.
pub trait Kept: Serialize + DeserializeOwned {
    const FILE: File;

    /// The forest and the node that it names, if it does: that of another node, which had this state_dir before, says nothing.
    fn names(&self) -> Option<(&str, &str)> {
        None
    }
}

#[derive(Debug, Clone)]
pub struct StateFile<T> {
    path: PathBuf,
    forest: ForestId,
    node: NodeId,
    kept: PhantomData<T>,
}

impl<T: Kept> StateFile<T> {
    pub fn new(settings: &Settings) -> Self {
        let (forest, node) = (settings.forest.clone(), settings.node.clone());
        Self { path: T::FILE.path(settings), forest, node, kept: PhantomData }
    }

    /// The same elsewhere.
    pub fn at(self, path: PathBuf) -> Self {
        Self { path, ..self }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The forest and the node that it is of.
    pub(crate) fn whose(&self) -> (String, String) {
        (self.forest.to_string(), self.node.to_string())
    }

    /// What it says.
    pub fn read(&self) -> Option<T> {
        self.look().ok().flatten()
    }

    /// The same where one that cannot be read must not be taken for none.
    pub fn look(&self) -> Result<Option<T>, Fault> {
        let path = self.path.display();
        let bytes = match fs::read(&self.path) {
            Ok(bytes) => bytes,
            Err(err) if err.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(err) => return Err(Fault::new(Reason::StateDir, format!("cannot read {path}: {err}"))),
        };
        let said = serde_json::from_slice::<T>(&bytes);
        let said = said.inspect_err(|err| tracing::debug!(%path, %err, "damaged, and so says nothing")).ok();
        let mine = (self.forest.as_str(), self.node.as_str());
        Ok(said.filter(|said| said.names().is_none_or(|names| names == mine)))
    }

    /// Is there one that says nothing that could be understood?
    pub fn is_damaged(&self) -> bool {
        fs::read(&self.path).is_ok_and(|bytes| serde_json::from_slice::<T>(&bytes).is_err())
    }

    /// Writes it; durable when this returns. One that says so already stays untouched.
    pub fn write(&self, value: &T) -> Result<(), Fault> {
        let fault = |err: &dyn std::error::Error| Fault::new(Reason::StateDir, chain(err));
        let text = serde_json::to_vec(value).map_err(|err| fault(&err))?;
        if fs::read(&self.path).is_ok_and(|found| found == text) {
            return Ok(());
        }
        put(&self.path, &text, 0o600).map_err(|err| fault(&err))
    }

    /// Takes it away.
    pub fn remove(&self) -> Result<(), Fault> {
        match fs::remove_file(&self.path) {
            Err(err) if err.kind() != io::ErrorKind::NotFound => {
                Err(Fault::new(Reason::StateDir, format!("cannot delete {}: {err}", self.path.display())))
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;

//! Keeps an empty mount point from being taken for the share, when the registry is in a directory that the agent does not
//! mount itself.
//!
//! The agent records where the file system of that directory is mounted. If the directory later lies on a file system
//! further up, its own has been unmounted. Device numbers change with each mount, so they are never recorded.

use std::path::{Path, PathBuf};

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_host::atomic_file::device_and_inode;
use serde::{Deserialize, Serialize};

use crate::config::AgentSettings;
use crate::host::state_file::{AgentStateFile, AgentStateFileContents, StateFileKind};

/// The record of the file system on which the registry's directory was last seen.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ShareVolumeRecord {
    /// The registry's directory. The record does not apply once agent.yaml names another.
    dir: PathBuf,
    mountpoint: PathBuf,
}

impl AgentStateFileContents for ShareVolumeRecord {
    const KIND: StateFileKind = StateFileKind::ShareVolume;
}

/// Records and verifies the file system of the registry's directory. Its methods block if that file system hangs.
#[derive(Debug, Clone)]
pub struct ShareVolumeChecker {
    dir: PathBuf,
    record_file: AgentStateFile<ShareVolumeRecord>,
}

impl ShareVolumeChecker {
    pub fn new(settings: &AgentSettings) -> Self {
        let dir = settings.registry.parent().unwrap_or(Path::new("/")).to_owned();
        Self { dir, record_file: AgentStateFile::new(settings) }
    }

    /// Returns the mount point of the file system that contains or would contain the directory, if it can be determined.
    ///
    /// # Errors
    /// Fails with `share_volume_missing` if the recorded file system is no longer mounted.
    pub fn check(&self) -> Result<Option<PathBuf>, Fault> {
        let Some(current) = find_mountpoint(&self.dir) else { return Ok(None) };
        let Some(record) = self.record_file.read().filter(|record| record.dir == self.dir) else {
            return Ok(Some(current));
        };
        if record.mountpoint == current || !record.mountpoint.starts_with(&current) {
            return Ok(Some(current));
        }

        let mountpoint = record.mountpoint.display();
        let message = format!(
            "the file system of {} is no longer mounted at {mountpoint}, so the agent writes nothing there",
            self.dir.display()
        );
        let remedy = format!(
            "mount {mountpoint} on that node, and the agent resumes automatically; if you have moved the directory off \
             that file system on purpose, delete {} there",
            self.record_file.path().display()
        );
        Err(Fault::new(Reason::ShareVolumeMissing, message).with_remedy(remedy))
    }

    /// Records a `mountpoint` that [`Self::check`] has returned. It does not access the share.
    ///
    /// # Errors
    /// Fails with `state_dir` if the record cannot be written.
    pub fn record(&self, mountpoint: PathBuf) -> Result<(), Fault> {
        // The root file system is always there.
        if mountpoint == Path::new("/") {
            return self.record_file.remove();
        }
        self.record_file.write(&ShareVolumeRecord { dir: self.dir.clone(), mountpoint })
    }
}

/// Returns the highest directory on the file system that contains or would contain `dir`. The mount table would not do,
/// because systemd bind-mounts each writable directory of the agent onto itself.
fn find_mountpoint(dir: &Path) -> Option<PathBuf> {
    let existing =
        dir.ancestors().find(|path| !matches!(path.try_exists(), Ok(false)))?.canonicalize().ok()?;
    let device = |path: &Path| device_and_inode(path).map(|(device, _)| device);
    let own_device = device(&existing)?;
    existing.ancestors().take_while(|path| device(path) == Some(own_device)).last().map(Path::to_owned)
}

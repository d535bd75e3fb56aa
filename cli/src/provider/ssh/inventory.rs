//! The CLI host's inventory of which machine hosts which node. It has one local file per forest instance, which no node
//! can write.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::path::PathBuf;

use forest_core::reason::Reason;
use serde::{Deserialize, Serialize};

use super::SshForestRecord;
use crate::atomic_file;
use crate::environment::EnvironmentVariables;
use crate::error::CliError;
use crate::forest::launch_options::StoredEngineLaunchOptions;

/// A machine that hosts a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SshMachine {
    /// SSH destination: `root@host`, or an alias from the SSH configuration.
    pub(super) destination: String,
    /// Address for health queries to the machine's agent.
    pub(super) ip: IpAddr,
}

/// The CLI host's list of the SSH machines that host the nodes of one forest instance.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SshMachineInventory {
    /// The forest's SSH machines, by node ID.
    pub(super) machines: BTreeMap<String, SshMachine>,
    /// Launch options of the engines.
    pub(super) launch_options: StoredEngineLaunchOptions,
}

/// Directory of the files that list each forest's SSH machines.
#[derive(Debug, Clone)]
pub(super) struct SshInventoryStore(PathBuf);

impl SshInventoryStore {
    pub(super) fn new(env: &EnvironmentVariables) -> Result<Self, CliError> {
        Ok(Self(env.state_dir()?.join("machines")))
    }

    pub(super) fn path(&self, record: &SshForestRecord) -> PathBuf {
        self.0.join(format!("{}-{}.json", record.id, record.provisioning_id))
    }

    fn read(path: &std::path::Path) -> io::Result<SshMachineInventory> {
        Ok(serde_json::from_slice(&std::fs::read(path)?)?)
    }

    /// Returns the forest's list of SSH machines, which is empty if another CLI host planted the forest. Fails if the
    /// file is damaged, because saving over it would lose the only record of the machines.
    pub(super) fn load(&self, record: &SshForestRecord) -> Result<SshMachineInventory, CliError> {
        let path = self.path(record);
        match Self::read(&path) {
            Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(SshMachineInventory::default()),
            result => result.map_err(|err| {
                let message = format!(
                    "cannot read the SSH inventory {}: {err}; repair or restore the file, or abandon the \
                     machines with `morpheus teardown {} --force`",
                    path.display(),
                    record.id
                );
                CliError::new(Reason::LocalState, message)
            }),
        }
    }

    pub(super) fn save(
        &self,
        record: &SshForestRecord,
        inventory: &SshMachineInventory,
    ) -> Result<(), CliError> {
        atomic_file::create_private_dir(&self.0)?;
        atomic_file::replace(&self.path(record), &serde_json::to_string_pretty(inventory).unwrap_or_default())
    }

    pub(super) fn delete(&self, record: &SshForestRecord) {
        // The file may not exist.
        let _ = std::fs::remove_file(self.path(record));
    }

    /// Returns whether a node of any forest uses this SSH destination. A damaged inventory is skipped, because the
    /// machine itself is checked for an installed node afterwards.
    pub(super) fn is_in_use(&self, destination: &str) -> bool {
        let files = std::fs::read_dir(&self.0).into_iter().flatten().flatten();
        let inventory = files.filter_map(|file| Self::read(&file.path()).ok());
        inventory
            .flat_map(|inventory| inventory.machines.into_values())
            .any(|machine| machine.destination == destination)
    }
}

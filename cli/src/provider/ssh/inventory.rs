//! The CLI host's inventory of which machine hosts which node. It has one local file per forest instance, which no node
//! can write.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use forest_core::id::{ForestId, NodeId};
use forest_core::reason::Reason;
use serde::{Deserialize, Serialize};

use super::SshForestRecord;
use super::facts::DEFAULT_DATA_DIR;
use super::peer_address::PeerAddress;
use crate::atomic_file;
use crate::environment::EnvironmentVariables;
use crate::error::CliError;
use crate::forest::artifacts::NodeBinariesOnShare;
use crate::forest::launch_options::StoredEngineLaunchOptions;

/// A machine that hosts a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SshMachine {
    /// The SSH destination: `user@host`, with an optional `:port`, or an alias from the SSH configuration.
    pub(super) destination: String,
    /// The address at which `repair` found the machine after the destination's own address had stopped working.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) moved_to: Option<IpAddr>,
    /// The contents of the machine's `/etc/machine-id`.
    pub(super) machine_id: String,
    /// The address at which the other nodes reach the machine.
    pub(super) peer_address: PeerAddress,
    /// The addresses that the machine had when it was installed or repaired, starting with the most likely peer address.
    pub(super) addresses: Vec<IpAddr>,
    /// The node's `engine.data_dir`, unless it is the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) data_dir: Option<PathBuf>,
    /// Whether the data of earlier forests has been moved aside. Any store on the machine is the node's own from then on.
    pub(super) is_installed: bool,
}

impl SshMachine {
    pub(super) fn data_dir(&self) -> &Path {
        self.data_dir.as_deref().unwrap_or(Path::new(DEFAULT_DATA_DIR))
    }
}

/// Returns the error for a node whose machine this CLI host does not know.
pub(super) fn not_in_inventory_error(node: &NodeId) -> CliError {
    let message = format!(
        "{node} is not in this machine's SSH inventory; run the command on the machine that planted the forest, or \
         first name the node's machine with `morpheus repair --machine USER@HOST`"
    );
    CliError::new(Reason::AgentUnreachable, message)
}

/// The CLI host's list of the SSH machines that host the nodes of one forest instance.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SshMachineInventory {
    /// The forest's SSH machines, by node ID.
    pub(super) machines: BTreeMap<NodeId, SshMachine>,
    /// Launch options of the engines.
    pub(super) launch_options: StoredEngineLaunchOptions,
    /// The binaries that this CLI host last gave to the whole forest, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) binaries: Option<NodeBinariesOnShare>,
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

    /// Returns the directory with the copies of the forest's binaries and engine files.
    pub(super) fn artifacts_dir(&self, record: &SshForestRecord) -> PathBuf {
        self.path(record).with_extension("artifacts")
    }

    /// Returns the instance IDs of the forests with this name that have an inventory.
    pub(super) fn instances(&self, forest: &ForestId) -> BTreeSet<String> {
        let files = std::fs::read_dir(&self.0).into_iter().flatten().flatten();
        let instance_of = |file: std::fs::DirEntry| {
            let name = file.file_name().into_string().ok()?;
            let (owner, instance) = name.strip_suffix(".json")?.rsplit_once('-')?;
            (owner == forest.as_str()).then(|| instance.to_owned())
        };
        files.filter_map(instance_of).collect()
    }

    fn read(path: &Path) -> io::Result<SshMachineInventory> {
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
        // Either may not exist.
        let _ = std::fs::remove_dir_all(self.artifacts_dir(record));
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

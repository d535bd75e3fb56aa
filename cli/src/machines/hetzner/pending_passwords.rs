//! Keeps the password of a node's new Storage Box subaccount on the CLI host until the node has it.
//!
//! The API never returns a password, so this is what lets a repeated command reuse the account instead of creating
//! another one and waiting for it again. The password is saved before its account is created, with mode 0600.

use std::path::PathBuf;

use forest_basics::id::NodeId;
use forest_basics::secret::Secret;

use super::labels::ForestCloudLabels;
use super::storage_box::{generate_password, is_generated_password};
use crate::error::CliError;
use crate::host::atomic_file;
use crate::host::environment::EnvironmentVariables;

/// The way in which a node gets a new subaccount. Each has its own password, so that a rotation never reuses the
/// account that an interrupted `plant` has already given to the node.
#[derive(Debug, Clone, Copy)]
pub(super) enum SubaccountDelivery {
    UserData,
    Rotation,
}

/// The passwords that the nodes of one forest instance have not received yet.
pub(super) struct PendingSubaccountPasswords {
    dir: PathBuf,
}

impl PendingSubaccountPasswords {
    pub(super) fn new(
        env: &EnvironmentVariables,
        forest_labels: &ForestCloudLabels,
    ) -> Result<Self, CliError> {
        Ok(Self { dir: env.state_dir()?.join("subaccounts").join(forest_labels.directory_name()) })
    }

    /// Returns the node's saved password, or else generates and saves one.
    pub(super) fn load_or_generate(
        &self,
        node: &NodeId,
        delivery: SubaccountDelivery,
    ) -> Result<Secret, CliError> {
        let path = self.path(node, delivery);
        if let Some(saved) =
            std::fs::read_to_string(&path).ok().map(Secret::from).filter(is_generated_password)
        {
            return Ok(saved);
        }
        let password = generate_password();
        atomic_file::replace_in_private_dir(&path, password.expose())?;
        Ok(password)
    }

    /// Deletes the saved password of a node that has received it.
    pub(super) fn delete(&self, node: &NodeId, delivery: SubaccountDelivery) -> Result<(), CliError> {
        atomic_file::remove_file_if_exists(&self.path(node, delivery))
    }

    /// Deletes the saved passwords of all nodes.
    pub(super) fn delete_all(&self) -> Result<(), CliError> {
        atomic_file::remove_dir_if_exists(&self.dir)
    }

    fn path(&self, node: &NodeId, delivery: SubaccountDelivery) -> PathBuf {
        self.dir.join(match delivery {
            SubaccountDelivery::UserData => format!("{node}.user-data"),
            SubaccountDelivery::Rotation => format!("{node}.rotation"),
        })
    }
}

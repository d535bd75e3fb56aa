//! The existing machines that have left a forest. Cloud servers are not recorded, because their addresses are reused.

use std::collections::BTreeSet;

use forest_basics::id::NodeId;
use serde::{Deserialize, Serialize};

use crate::record::deployment::DeploymentSection;

/// The machine of a node that is no longer a member. All of them are kept, because a node can be revoked after it has left.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FormerMachine {
    /// The name that the node had. A recreated forest uses it again for another one.
    pub(crate) node: NodeId,
    pub(crate) destination: String,
    /// The machine's own keys, as entries of a `known_hosts` file.
    pub(crate) host_keys: BTreeSet<String>,
    pub(crate) is_revoked: bool,
    /// The destination of the member's machine that now has its place, if it was replaced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) replaced_by: Option<String>,
}

/// The section of the signed document that lists them.
pub(crate) type FormerMachines = BTreeSet<FormerMachine>;

impl DeploymentSection for FormerMachines {
    const KEY: &'static str = "former_machines";
}

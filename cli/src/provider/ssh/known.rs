//! The CLI host's inventory of which machine hosts which node. It has one local file per forest instance, which no node
//! can write.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

use forest_core::reason::Reason;
use serde::{Deserialize, Serialize};

use super::Plan;
use crate::environment::Environment;
use crate::failure::Failure;
use crate::files;
use crate::forest::gifts::Gifts;

/// A machine that hosts a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Machine {
    /// SSH destination: `root@host`, or an alias from the SSH configuration.
    pub(super) to: String,
    /// Address for health queries to the machine's agent.
    pub(super) ip: IpAddr,
}

/// Inventory of one forest instance.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Kept {
    /// Machines by node ID.
    pub(super) machines: BTreeMap<String, Machine>,
    /// Launch options of the engines.
    pub(super) gifts: Gifts,
}

/// Directory of the inventory files.
#[derive(Debug, Clone)]
pub(super) struct Known(PathBuf);

impl Known {
    pub(super) fn new(env: &Environment) -> Result<Self, Failure> {
        let state = env.xdg("XDG_STATE_HOME", ".local/state");
        state.map(|state| Self(state.join("morpheus/machines"))).ok_or_else(|| {
            Failure::new(Reason::LocalState, "cannot locate the state directory: set HOME or XDG_STATE_HOME")
        })
    }

    fn path(&self, plan: &Plan) -> PathBuf {
        self.0.join(format!("{}-{}.json", plan.id, plan.planting))
    }

    fn read(path: &std::path::Path) -> Option<Kept> {
        serde_json::from_slice(&std::fs::read(path).ok()?).ok()
    }

    /// Returns the forest's inventory, which is empty if another CLI host planted the forest.
    pub(super) fn of(&self, plan: &Plan) -> Kept {
        Self::read(&self.path(plan)).unwrap_or_default()
    }

    pub(super) fn keep(&self, plan: &Plan, kept: &Kept) -> Result<(), Failure> {
        files::make_dir(&self.0)?;
        files::replace(&self.path(plan), &serde_json::to_string_pretty(kept).unwrap_or_default())
    }

    pub(super) fn forget(&self, plan: &Plan) {
        // The file may not exist.
        let _ = std::fs::remove_file(self.path(plan));
    }

    /// Returns whether a node of any forest uses this SSH destination.
    pub(super) fn is_taken(&self, to: &str) -> bool {
        let files = std::fs::read_dir(&self.0).into_iter().flatten().flatten();
        let kept = files.filter_map(|file| Self::read(&file.path()));
        kept.flat_map(|kept| kept.machines.into_values()).any(|machine| machine.to == to)
    }
}

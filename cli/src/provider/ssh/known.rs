//! Which machine bears which node, as this laptop keeps it: a file a planting, which no node can write.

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

/// A machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Machine {
    /// As ssh is told: `root@host`, or a name of its configuration.
    pub(super) to: String,
    /// Where its agent is asked how it is.
    pub(super) ip: IpAddr,
}

/// What is kept of a planting.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Kept {
    /// By node.
    pub(super) machines: BTreeMap<String, Machine>,
    /// What the engines are given.
    pub(super) gifts: Gifts,
}

/// The directory of these files.
#[derive(Debug, Clone)]
pub(super) struct Known(PathBuf);

impl Known {
    pub(super) fn new(env: &Environment) -> Result<Self, Failure> {
        let state = env.xdg("XDG_STATE_HOME", ".local/state");
        state.map(|state| Self(state.join("morpheus/machines"))).ok_or_else(|| {
            Failure::new(Reason::LocalState, "neither HOME nor XDG_STATE_HOME is set: set one of them")
        })
    }

    fn path(&self, plan: &Plan) -> PathBuf {
        self.0.join(format!("{}-{}.json", plan.id, plan.planting))
    }

    fn read(path: &std::path::Path) -> Option<Kept> {
        serde_json::from_slice(&std::fs::read(path).ok()?).ok()
    }

    /// Nothing, where another laptop planted it.
    pub(super) fn of(&self, plan: &Plan) -> Kept {
        Self::read(&self.path(plan)).unwrap_or_default()
    }

    pub(super) fn keep(&self, plan: &Plan, kept: &Kept) -> Result<(), Failure> {
        files::make_dir(&self.0)?;
        files::replace(&self.path(plan), &serde_json::to_string_pretty(kept).unwrap_or_default())
    }

    pub(super) fn forget(&self, plan: &Plan) {
        // There may never have been one.
        let _ = std::fs::remove_file(self.path(plan));
    }

    /// Does any node have this machine?
    pub(super) fn is_taken(&self, to: &str) -> bool {
        let files = std::fs::read_dir(&self.0).into_iter().flatten().flatten();
        let kept = files.filter_map(|file| Self::read(&file.path()));
        kept.flat_map(|kept| kept.machines.into_values()).any(|machine| machine.to == to)
    }
}

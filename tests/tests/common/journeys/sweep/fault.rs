//! The faults of the sweep, and the physical work with which an operator ends two of them.

use std::fs;

use forest_tests::command::RunningCommand;
use forest_tests::process::signal;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::process::Signal;
use serde_json::Value;

use crate::common::cli_host::kill_matching;
use crate::common::ssh::dir_entry_names;
use crate::journeys::agreement::names;
use crate::journeys::forest::JourneyForest;

/// The directory without which a share is unusable. That of a local forest also holds the nodes, so it cannot go as a whole,
/// and the agents would repair an obstacle in the place of the registry.
const SECRETS_DIR: &str = "secrets";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FaultKind {
    KilledMorpheus,
    KilledAgent,
    KilledServer,
    KilledNode,
    FrozenNode,
    /// The node is killed, and its state and its store are gone.
    LostNode,
    MissingShare,
}

impl FaultKind {
    pub(super) const ALL: [Self; 7] = [
        Self::KilledMorpheus,
        Self::KilledAgent,
        Self::KilledServer,
        Self::KilledNode,
        Self::FrozenNode,
        Self::LostNode,
        Self::MissingShare,
    ];
}

/// A fault that has struck.
#[derive(Debug)]
pub(super) struct InjectedFault {
    pub(super) kind: FaultKind,
    /// The node that the fault has struck, unless it concerns morpheus or the share.
    node: String,
}

impl InjectedFault {
    /// Strikes `command`, the share, or the node at position `victim`, which may be one that is joining or leaving.
    pub(super) fn inject(
        kind: FaultKind,
        victim: usize,
        forest: &JourneyForest,
        command: &mut RunningCommand,
    ) -> Self {
        let nodes_dir = forest.share_dir().join("forests/grove");
        let mut nodes = dir_entry_names(&nodes_dir);
        nodes.retain(|name| nodes_dir.join(name).join("agent.yaml").exists());
        nodes.sort();
        let fault = Self { kind, node: nodes.swap_remove(victim % nodes.len()) };
        let kill_node = || kill_matching(forest.local(), &format!("/{}/", fault.node));
        match kind {
            FaultKind::KilledMorpheus => _ = command.kill(),
            FaultKind::KilledAgent => fault.signal(forest, "agent.yaml", Signal::KILL),
            FaultKind::KilledServer => fault.signal(forest, "nats-server.conf", Signal::KILL),
            FaultKind::KilledNode => kill_node(),
            FaultKind::FrozenNode => {
                fault.signal(forest, "", Signal::STOP);
                // This child of morpheus takes the place of ssh, which exits when its keepalives get no response.
                fault.signal(forest, "forest-agent rpc", Signal::KILL);
            }
            FaultKind::LostNode => {
                kill_node();
                // The command may be deleting the same directory.
                let _ = fs::remove_dir_all(nodes_dir.join(&fault.node));
            }
            FaultKind::MissingShare => swap_share(forest),
        }
        fault
    }

    /// Returns whether `finding` reports this fault, and leaves work to the operator that [`Self::undo`] can do.
    pub(super) fn is_left_to_operator_by(&self, finding: &Value) -> bool {
        let reason = finding["reason"].as_str().unwrap_or_default();
        let is_reported = match self.kind {
            FaultKind::FrozenNode => names(finding, &self.node),
            FaultKind::MissingShare => reason.starts_with("share_") || reason.starts_with("registry_"),
            _ => false,
        };
        is_reported && (finding["command"].is_null() || finding["command"]["precondition"].is_string())
    }

    /// Brings the share or the frozen node back.
    pub(super) fn undo(self, forest: &JourneyForest) {
        match self.kind {
            FaultKind::MissingShare => swap_share(forest),
            _ => self.signal(forest, "", Signal::CONT),
        }
    }

    /// Signals the node's processes whose command lines contain `part`.
    fn signal(&self, forest: &JourneyForest, part: &str, sent: Signal) {
        for (pid, line) in forest.local().processes() {
            if line.contains(&format!("/{}/", self.node)) && line.contains(part) {
                signal(pid, sent);
            }
        }
    }
}

/// Exchanges [`SECRETS_DIR`] with a file, which keeps the agents from creating it again. A second call brings it back.
fn swap_share(forest: &JourneyForest) {
    let obstacle = forest.home().join("swapped-secrets");
    if !obstacle.exists() {
        fs::write(&obstacle, "").unwrap();
    }
    renameat_with(CWD, forest.share_dir().join(SECRETS_DIR), CWD, &obstacle, RenameFlags::EXCHANGE).unwrap();
}

//! The voters that remain after the loss of the quorum, and the ways out that they leave.

use super::{Remedy, RemedyAction};
use crate::diagnosis::node_hosts::NodeHosts;

/// The voters of a forest that has too few stores left for a quorum.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LostQuorum {
    /// The members that run or can be started with their stores.
    pub survivors: Vec<String>,
    /// The members that are silent or have lost their stores.
    pub missing: Vec<String>,
    /// Those of them that are new, and run without being able to join.
    pub stranded: Vec<String>,
    /// The nodes on which a rescue depends, and of whose servers nothing is known yet, as after a reload of the agent.
    pub unread: Vec<String>,
    /// The reason why a rescue cannot work, with the commands that restore a backup instead.
    pub obstacle_to_rescue: Option<String>,
}

impl LostQuorum {
    /// Says what is wrong, and what would make it worse.
    #[must_use]
    pub fn describe(&self) -> String {
        let missing = self.missing.join(", ");
        format!(
            "the forest has no quorum without {missing}, and empty nodes cannot restore it{}",
            self.caution()
        )
    }

    /// Adds the hosts to the nodes whose machines the advice mentions. The missing nodes are arguments of a command.
    pub(super) fn with_hosts(&self, hosts: &NodeHosts) -> Self {
        Self {
            survivors: hosts.labels(&self.survivors),
            stranded: hosts.labels(&self.stranded),
            ..self.clone()
        }
    }

    pub(super) fn caution(&self) -> String {
        match self.survivors.as_slice() {
            [survivor] if self.obstacle_to_rescue.is_none() => {
                format!(
                    "; do not restart {survivor}, the only survivor, because that can make a rescue impossible"
                )
            }
            _ => String::new(),
        }
    }

    /// Returns the ways out for `forest`. A partition looks like a loss, so the choice is the operator's.
    #[must_use]
    pub fn remedy(&self, forest: &str) -> Remedy {
        if !self.unread.is_empty() {
            let instruction = format!(
                "power the missing machines on, or restore their network; remove nothing, because the state of the \
                 server on {} is not known yet; run `morpheus doctor FOREST` again, and if that stays so, see \"The \
                 quorum is lost\" in docs/guides/runbook.md",
                self.unread.join(", ")
            );
            return Remedy::manual(forest, &instruction);
        }

        let mut choice =
            "power the missing machines on, or restore their network; only if they are permanently lost"
                .to_owned();
        if let Some(obstacle) = &self.obstacle_to_rescue {
            return Remedy::manual(forest, &format!("{choice}: {obstacle}"));
        }
        let rescue = Remedy::run(forest, RemedyAction::Rescue(self.missing.clone()));
        choice.extend(self.stranded.iter().map(|node| format!(", power {node} off, which cannot join")));
        if self.stranded.is_empty() { rescue.only(&choice) } else { rescue.after(&choice) }
    }
}

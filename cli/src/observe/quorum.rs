//! Decides whether a forest can regain its quorum with the stores that it has left, and otherwise what saves its data.
//! This module does no I/O.

use std::collections::BTreeSet;

use forest_basics::binary::EngineKind;
use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_core::diagnosis::LostQuorum;
use forest_core::health::{HealthCheckName, HealthReport};
use forest_core::nats::meta_voters::{MetaVoters, Voter, VoterState};
use forest_core::nats::quirks;
use forest_core::signed_document::{ForestLifecycleStatus, MemberState};

use crate::error::CliError;
use crate::machines::{MachineDrift, NodeMachine};
use crate::observe::state::{ObservedForest, is_engine_running, node_names, reports_meta_leader};

impl ObservedForest {
    /// Returns the voters if starting every node that has its store would not restore the quorum.
    pub(crate) fn lost_quorum(&self) -> Option<LostQuorum> {
        let drift = self.drift.as_ref()?;
        let (survivors, missing): (Vec<_>, Vec<_>) =
            self.voters().into_iter().partition(|node| self.is_surviving_voter(node, drift));

        // If no store is left, there is nothing to protect. If all nodes are silent, this machine may be at fault.
        let emptied = missing.iter().filter(|node| drift.without_store.contains(node)).count();
        let is_undecided = survivors.is_empty() && (emptied == missing.len() || emptied == 0);
        if is_undecided || self.has_quorum_without(&missing) {
            return None;
        }

        Some(LostQuorum {
            survivors: node_names(&survivors),
            missing: node_names(&missing),
            stranded: node_names(missing.iter().filter(|node| self.is_stranded_joiner(node))),
            unread: self.unread_survivors(),
            obstacle_to_rescue: self.obstacle_to_rescue(),
        })
    }

    /// Returns whether the voter `node` still has its store, and either runs or can be started.
    fn is_surviving_voter(&self, node: &NodeId, drift: &MachineDrift) -> bool {
        if drift.without_store.contains(node) || self.is_stranded_joiner(node) {
            return false;
        }
        if let Some(report) = &self.node(node).report {
            return !waits_with_empty_store(report);
        }
        if drift.stopped.contains(node) {
            return true;
        }

        // A node that this machine cannot reach may still be reachable for its peers.
        let mut peers = self.reports().flat_map(HealthReport::peers);
        peers.any(|peer| peer.node_id == node.as_str() && (peer.tcp || peer.route))
    }

    /// Returns the refusal of a repair that cannot work without the missing members.
    pub(crate) fn quorum_error(&self, lost: &LostQuorum) -> CliError {
        let remedy = lost.remedy(self.document.forest.as_str());
        CliError::new(Reason::QuorumLost, lost.describe()).with_next(remedy.next)
    }

    /// Returns whether `node` is a new one whose server runs, while a voter is silent and no meta leader can add it.
    fn is_stranded_joiner(&self, node: &NodeId) -> bool {
        let voters = self.voters();
        self.document.membership.state_of(node) == Some(MemberState::Joining)
            && voters.contains(node)
            && voters.iter().any(|voter| self.report(voter).is_none())
            && !self.reports().any(reports_meta_leader)
    }

    /// Returns the members of the meta group. A forest that is being planted may not have one yet.
    pub(crate) fn voters(&self) -> Vec<NodeId> {
        let membership = &self.document.membership;
        if membership.status != ForestLifecycleStatus::Active {
            return Vec::new();
        }
        let voters = membership.members.iter().filter(|member| {
            let node = self.node(&member.id);
            match member.state {
                // A new node registers before it joins, and has to be created again if it never did.
                MemberState::Joining => node.report.as_ref().is_some_and(|report| report.jetstream.is_some()),
                MemberState::Active => node.is_registered || !node.is_departing,
                MemberState::Leaving => node.is_registered,
            }
        });
        voters.map(|member| member.id.clone()).collect()
    }

    /// Returns the node to which the cluster record assigns the witness.
    pub(crate) fn witness_host(&self) -> Option<&NodeId> {
        self.nodes.keys().find(|node| self.node(node).hosts_witness)
    }

    /// Returns whether the voters other than `missing` have most of the votes.
    ///
    /// A new node whose server runs counts as a member. Otherwise a rescue could be allowed next to its empty store.
    pub(crate) fn has_quorum_without(&self, missing: &[NodeId]) -> bool {
        let voters = self.voters();
        if !voters.iter().any(|node| missing.contains(node)) {
            return !voters.is_empty();
        }

        let has_leader = self.reports().any(reports_meta_leader);
        let nodes: BTreeSet<_> = voters.iter().chain(&self.outgoing_voters).collect();
        let mut servers = Vec::new();
        for node in nodes {
            let server = if voters.contains(node) {
                // An outgoing voter takes no part in an election, even if its agent still responds.
                let abstains = !has_leader && self.outgoing_voters.contains(node);
                Voter { state: VoterState::Member, is_up: !abstains && !missing.contains(node) }
            } else {
                Voter { state: VoterState::Leaving, is_up: false }
            };
            servers.push(server);
            if self.node(node).hosts_witness {
                servers.push(server);
            }
        }

        MetaVoters::estimate(&servers, has_leader).has_quorum()
    }

    /// Returns why the forest cannot be rescued, with the commands that restore it instead.
    pub(crate) fn obstacle_to_rescue(&self) -> Option<String> {
        let servers = || self.reports().filter_map(|report| report.jetstream.as_ref());
        let cause = if self.engine_kind() == Some(EngineKind::Nimsforest) {
            "NimsForest does not support it"
        } else if self.server_versions().iter().any(|version| !quirks::rescues_meta_group(*version)) {
            "it needs nats-server 2.15 or newer"
        } else if self.reports().any(is_server_unread) {
            return None;
        } else if servers().next().is_none() {
            "no surviving server is running"
        } else if servers().all(|server| server.started_alone) {
            "the surviving server has restarted since the loss, and holds no election"
        } else {
            return None;
        };

        let forest = &self.document.forest;
        let is_ssh = self.nodes.values().any(|node| matches!(node.machine, Some(NodeMachine::Ssh(_))));
        let (force, machines) =
            if is_ssh { (" --force", ", with --machine for each new machine") } else { ("", "") };
        Some(format!(
            "a rescue cannot work, because {cause}; to go back to a backup, check `morpheus backup list {forest}`, copy \
             the surviving stores elsewhere, run `morpheus teardown {forest}{force}`, and then run `morpheus backup \
             restore {forest} --from latest`{machines}"
        ))
    }

    /// Returns the nodes that have yet to report on their servers, if that decides whether a rescue can work.
    fn unread_survivors(&self) -> Vec<String> {
        let mut servers = self.reports().filter_map(|report| report.jetstream.as_ref());
        if servers.any(|server| !server.started_alone) || self.obstacle_to_rescue().is_some() {
            return Vec::new();
        }

        node_names(self.reports().filter(|report| is_server_unread(report)).map(|report| &report.node_id))
    }

    /// Returns whether a node reports that a rescue has lowered its quorum.
    pub(crate) fn is_quorum_lowered(&self) -> bool {
        self.reports().filter_map(|report| report.jetstream.as_ref()).any(|server| server.quorum_lowered)
    }
}

/// Returns whether the node's server may be running, although the agent has no result of a probe.
fn is_server_unread(report: &HealthReport) -> bool {
    if report.jetstream.is_some() || waits_with_empty_store(report) {
        return false;
    }

    let is_undecided =
        |reason: Reason| reason.is_transient() || reason.may_await_setup() || reason == Reason::Stale;
    is_engine_running(report)
        || report.checks[HealthCheckName::EngineProcess].known_reason().is_none_or(is_undecided)
}

fn waits_with_empty_store(report: &HealthReport) -> bool {
    let reasons = [Reason::StoreMissing, Reason::WaitsForFounder, Reason::FounderLost];
    reasons.into_iter().any(|reason| report.checks[HealthCheckName::EngineProcess].has_reason(reason))
}

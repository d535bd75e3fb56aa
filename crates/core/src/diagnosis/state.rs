//! The input of the diagnosis: what a forest should be, and what was observed of it.

use forest_basics::reason::{HealthStatus, Reason};
use jiff::Timestamp;

use super::{LostQuorum, NodeLiveness, NodeObservation, Problem, ProblemSubject, Remedy, RemedyAction};
use crate::diagnosis::node_hosts::NodeHosts;
use crate::health::{HealthCheckName, HealthReport, PeerConnectivityReport};
use crate::nats::meta_voters::{MetaVoters, Voter, VoterState};
use crate::signed_document::{ForestDocument, Member, MemberState};
use crate::spec::MachineProviderKind;
use crate::streams::StreamHealthReport;

/// The state of the machine of a node. Only morpheus can inspect machines.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MachineState {
    /// The machine was not inspected.
    Uninspected,
    /// A repair would start the node with its store.
    Startable,
    /// A repair would start the node with an empty store.
    WithoutStore,
    /// The machine has another key than the signed document lists.
    KeyLost,
    /// A repair would fail with this error.
    Unrepairable(String),
    /// A repair would do nothing, because the machine does not answer, or its agent is running.
    NothingToStart,
}

/// The observed state of one node.
#[derive(Debug, Clone)]
pub struct NodeState<'a> {
    /// The node id, as commands accept it.
    pub name: &'a str,
    /// The node's response.
    pub observation: NodeObservation<'a>,
    /// The reason why there is no health report, if it is known.
    pub error: Option<String>,
    /// The state of the node's machine.
    pub machine: MachineState,
}

impl<'a> NodeState<'a> {
    /// Returns a node whose machine was not inspected.
    #[must_use]
    pub fn new(name: &'a str, observation: NodeObservation<'a>) -> Self {
        Self { name, observation, error: None, machine: MachineState::Uninspected }
    }
}

/// The desired and the observed state of a forest.
#[derive(Debug, Clone)]
pub struct ForestState<'a> {
    /// The forest id.
    pub forest: &'a str,
    /// The desired state, if the observer can read it. The agents compare the declared streams with it themselves.
    pub document: Option<&'a ForestDocument>,
    /// The provider of the machines, or `None` if the forest is hand-made.
    pub provider: Option<MachineProviderKind>,
    /// Whether a command is working on the document's unfinished operations.
    pub is_command_running: bool,
    /// The nodes, in the order in which to name them.
    pub nodes: Vec<NodeState<'a>>,
    /// The names of the nodes' machines, as far as the reader may know them.
    pub hosts: NodeHosts,
    /// The signed members that have left through their own agents.
    pub departed: Vec<&'a str>,
    /// The node to which the cluster record assigns the witness, if the observer knows it.
    pub witness_host: Option<&'a str>,
    /// The best informed report on the streams.
    pub streams: Option<&'a StreamHealthReport>,
    /// Set if an inspection has shown that starting every node that has its store would not restore the quorum.
    pub lost_quorum: Option<LostQuorum>,
    /// The reason why the forest as a whole does not run, such as a teardown. It explains everything else.
    pub halt: Option<Problem>,
    /// The problems that only the observer can measure, such as a client URL that it cannot reach.
    pub other_problems: Vec<Problem>,
    /// Whether the share contradicts the nodes, so that the observer's list of members may be wrong.
    pub is_view_doubtful: bool,
    /// The name of the observer in messages.
    pub observer: &'a str,
    /// The time of the observation, by the observer's clock.
    pub now: Timestamp,
}

impl<'a> ForestState<'a> {
    /// Returns the state of a forest of which only the responses of its `nodes` are known.
    #[must_use]
    pub fn new(forest: &'a str, provider: Option<MachineProviderKind>, nodes: Vec<NodeState<'a>>) -> Self {
        let reports = nodes.iter().filter_map(|node| node.observation.report());
        Self {
            forest,
            document: None,
            provider,
            is_command_running: false,
            streams: StreamHealthReport::select(reports).map(|(_, health)| health),
            nodes,
            hosts: NodeHosts::default(),
            departed: Vec::new(),
            witness_host: None,
            lost_quorum: None,
            halt: None,
            other_problems: Vec::new(),
            is_view_doubtful: false,
            observer: "this machine",
            now: Timestamp::now(),
        }
    }

    /// Returns the reports of the nodes that respond.
    pub fn reports(&self) -> impl Iterator<Item = &'a HealthReport> + Clone {
        self.nodes.iter().filter_map(|node| node.observation.report())
    }

    /// Returns the signed members, if the observer can read the document.
    pub(super) fn members(&self) -> impl Iterator<Item = &'a Member> {
        self.document.into_iter().flat_map(|document| &document.membership.members)
    }

    /// Returns what the other nodes report about their connections to `node`.
    pub(super) fn sightings(&self, node: &str) -> impl Iterator<Item = &'a PeerConnectivityReport> {
        self.reports().flat_map(HealthReport::peers).filter(move |peer| peer.node_id == node)
    }

    /// Returns whether all peers of `node` that respond say that its machine does not respond at all.
    #[must_use]
    pub fn is_reported_silent(&self, node: &str) -> bool {
        self.sightings(node).map(|peer| peer.silent).min() == Some(true)
    }

    pub(super) fn liveness(&self, node: &NodeState<'_>) -> NodeLiveness {
        NodeLiveness::of(node.name, node.observation, self.reports())
    }

    /// Returns whether the server of `node` seems not to work. A server keeps running if only its agent dies.
    #[must_use]
    pub fn is_down(&self, node: &NodeState<'_>) -> bool {
        let is_routed = self.sightings(node.name).map(|peer| peer.tcp && peer.route && !peer.silent).min();
        // The kernel of a machine whose processes hang still accepts connections, and keeps its routes open.
        let mut behind =
            self.reports().flat_map(|report| &report.checks[HealthCheckName::NatsJetstream].not_current);
        match node.observation {
            NodeObservation::Reported(report) => report.status == HealthStatus::Fail,
            NodeObservation::ServerOnly => false,
            NodeObservation::Unverified => is_routed == Some(false),
            NodeObservation::Silent => is_routed != Some(true) || behind.any(|other| other == node.name),
        }
    }

    /// Returns whether `node` is joining or leaving, so that the forest may not count on it.
    #[must_use]
    pub fn is_in_transition(&self, node: &str) -> bool {
        self.departed.contains(&node)
            || self.members().any(|member| member.id.as_str() == node && member.state != MemberState::Active)
    }

    /// Returns the nodes that are down, although the forest counts on them.
    pub(super) fn down_members(&self) -> impl Iterator<Item = &NodeState<'a>> {
        self.nodes.iter().filter(|node| self.is_down(node) && !self.is_in_transition(node.name))
    }

    /// Returns whether the servers that work have most of the votes. The witness breaks a tie.
    #[must_use]
    pub fn has_quorum(&self) -> bool {
        if self.lost_quorum.is_some() || self.nodes.iter().all(|node| self.is_down(node)) {
            return false;
        }

        let mut servers = Vec::new();
        for node in &self.nodes {
            let is_up = !self.is_down(node);
            servers.push(Voter { state: self.voter_state(node.name), is_up });
            if node.observation.report().is_some_and(|report| report.witness) {
                servers.push(Voter { state: VoterState::Member, is_up: true });
            } else if !is_up && self.witness_host == Some(node.name) {
                // The cluster record may be outdated, so it must not contradict a leader.
                servers.push(Voter { state: VoterState::Leaving, is_up: false });
            }
        }

        let has_leader = self.reports().any(|report| report.leader.is_some());
        MetaVoters::estimate(&servers, has_leader).has_quorum()
    }

    fn voter_state(&self, node: &str) -> VoterState {
        if self.members().any(|member| member.id.as_str() == node && member.state == MemberState::Leaving) {
            VoterState::Leaving
        } else if self.is_in_transition(node) {
            VoterState::Unconfirmed
        } else {
            VoterState::Member
        }
    }

    /// Returns the reason why the observer cannot read the share, without which no command can change the forest.
    pub(super) fn share_outage(&self) -> Option<Reason> {
        let outages = [
            Reason::RegistryUnreadable,
            Reason::RegistryHung,
            Reason::RegistryUnreachable,
            Reason::RegistryWrongPassword,
        ];
        outages
            .into_iter()
            .find(|reason| self.other_problems.iter().any(|problem| problem.has_reason(*reason)))
    }

    /// Returns whether the operator must name the machine of a new node.
    pub(super) fn needs_machine(&self) -> bool {
        self.provider == Some(MachineProviderKind::Ssh)
    }

    pub(super) fn run(&self, action: RemedyAction) -> Remedy {
        Remedy::run(self.forest, action)
    }

    pub(super) fn instruct(&self, instruction: &str) -> Remedy {
        Remedy::manual(self.forest, instruction)
    }

    pub(super) fn usual_remedy(&self, reason: Reason) -> Remedy {
        Remedy::for_reason(self.forest, reason, reason.remedy())
    }

    /// Returns a problem that has the usual remedy for its `reason`.
    pub(super) fn problem(
        &self,
        subject: ProblemSubject,
        reason: Reason,
        message: &str,
        effect: &str,
    ) -> Problem {
        Problem::new(subject, reason, message, effect, self.usual_remedy(reason))
    }

    pub(super) fn read_logs(&self, node: &str) -> Remedy {
        self.instruct(&format!("look for the cause in `morpheus logs FOREST {node}`"))
    }
}

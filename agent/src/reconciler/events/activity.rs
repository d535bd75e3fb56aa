//! Tracks whether the forest is being changed on purpose, and which peers have been lost without such a reason.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use forest_core::cluster_record::NodeLeaveStage;

use super::NodeEventInputs;
use crate::node::PeerReachabilityResult;

/// Time after the last step of a change for which the forest still counts as changing.
const SETTLING_TIME: Duration = Duration::from_secs(60);

/// How far a peer has come since this node first saw it. It never goes back, so a flapping peer is no progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum PeerJoinStage {
    Registered,
    Joining,
    Reachable,
    Routed,
}

/// The changes of the forest that this node has seen.
#[derive(Debug, Default)]
pub(super) struct ForestActivityTracker {
    peer_stages: BTreeMap<String, PeerJoinStage>,
    /// Peers that had a route and are unreachable although they are not leaving, each with the time of the loss.
    lost_peers: BTreeMap<String, Instant>,
    leave_stage: Option<NodeLeaveStage>,
    document_counter: Option<u64>,
    engine_pid: Option<u32>,
    engine_changed_at: Option<Instant>,
    /// Time of the last step of a join, a leave or a change by an operator.
    pub(super) last_progress: Option<Instant>,
    /// Whether the node has been ready since the agent started.
    pub(super) has_been_ready: bool,
    /// Whether this node has stopped its engine in order to leave, so that its removal is expected.
    pub(super) expects_removal: bool,
}

impl ForestActivityTracker {
    pub(super) fn observe(
        &mut self,
        inputs: &NodeEventInputs<'_>,
        peers: &[PeerReachabilityResult],
        now: Instant,
    ) {
        let leave_stage = inputs.leaving.map(|leaving| leaving.stage);
        let has_leave_advanced = std::mem::replace(&mut self.leave_stage, leave_stage) != leave_stage;
        let has_document_changed =
            std::mem::replace(&mut self.document_counter, inputs.document_counter) != inputs.document_counter;
        if self.observe_peers(inputs, peers, now) || has_leave_advanced || has_document_changed {
            self.last_progress = Some(now);
        }
        if std::mem::replace(&mut self.engine_pid, inputs.engine_pid) != inputs.engine_pid {
            self.engine_changed_at = Some(now);
        }
        self.has_been_ready |= inputs.is_ready;
        let own_leave = inputs.leaving.filter(|leaving| leaving.node == inputs.node);
        if own_leave.is_some_and(|leaving| leaving.stage == NodeLeaveStage::Stopping) {
            self.expects_removal = true;
        } else if inputs.is_ready {
            self.expects_removal = false;
        }
    }

    /// Returns whether a peer has advanced or has been removed.
    fn observe_peers(
        &mut self,
        inputs: &NodeEventInputs<'_>,
        peers: &[PeerReachabilityResult],
        now: Instant,
    ) -> bool {
        let previous_count = self.peer_stages.len();
        self.peer_stages.retain(|node, _| inputs.peers.contains(node.as_str()));
        let mut has_progressed = self.peer_stages.len() < previous_count;

        let previously_lost = std::mem::take(&mut self.lost_peers);
        for &node in &inputs.peers {
            let probed = peers.iter().find(|peer| peer.node == node);
            let stage = match probed {
                Some(peer) if peer.has_route => PeerJoinStage::Routed,
                Some(peer) if peer.reachable => PeerJoinStage::Reachable,
                _ if inputs.joining.contains(&node) => PeerJoinStage::Joining,
                _ => PeerJoinStage::Registered,
            };
            let previous_stage = self.peer_stages.get(node).copied();
            if previous_stage < Some(stage) {
                self.peer_stages.insert(node.to_owned(), stage);
                has_progressed = true;
            }

            let is_departing = inputs
                .leaving
                .is_some_and(|leaving| leaving.node == node && leaving.stage > NodeLeaveStage::Moving);
            if previous_stage == Some(PeerJoinStage::Routed)
                && probed.is_some_and(|peer| !peer.reachable)
                && !is_departing
            {
                self.lost_peers.insert(node.to_owned(), previously_lost.get(node).copied().unwrap_or(now));
            }
        }
        has_progressed
    }

    /// Returns whether the node is starting, or the forest is being changed or has just been changed.
    pub(super) fn is_changing(&self, inputs: &NodeEventInputs<'_>, now: Instant) -> bool {
        let last_change = self.last_progress.max(self.engine_changed_at);
        !self.has_been_ready
            || inputs.leaving.is_some()
            || last_change.is_some_and(|time| now.saturating_duration_since(time) < SETTLING_TIME)
    }

    /// Returns the peers that have been lost for at least `duration`.
    pub(super) fn peers_lost_for(&self, duration: Duration, now: Instant) -> BTreeSet<String> {
        let lost =
            self.lost_peers.iter().filter(|(_, since)| now.saturating_duration_since(**since) >= duration);
        lost.map(|(node, _)| node.clone()).collect()
    }
}

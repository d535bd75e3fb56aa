//! Detects the normal changes that an operator wants to find in the events.
//!
//! A node records its own arrival, so the events of a plant do not grow with the square of the node count. A departure is
//! recorded by the remaining nodes, because the events of the departed node are deleted with it.

use std::collections::BTreeSet;

use forest_core::output::{EventStatus, EventSubject};

use super::{NodeEvent, NodeEventInputs};

/// The previous state of everything whose change is a milestone.
#[derive(Debug, Default)]
pub(super) struct MilestoneTracker {
    /// The engine with which the node was last ready.
    ready_pid: Option<u32>,
    nimsforest_pid: Option<u32>,
    is_meta_leader: bool,
    is_leaving: bool,
    is_removed: bool,
    peers: BTreeSet<String>,
}

impl MilestoneTracker {
    pub(super) fn observe(&mut self, inputs: &NodeEventInputs<'_>) -> Vec<NodeEvent> {
        let mut events = self.observe_membership(inputs);
        if has_become_true(&mut self.is_meta_leader, inputs.is_meta_leader) {
            events.push(NodeEvent::info(EventSubject::MetaLeader, "this node is the JetStream meta leader"));
        }

        if let Some(pid) = inputs.nimsforest_pid
            && self.nimsforest_pid.replace(pid) != Some(pid)
        {
            events.push(NodeEvent::info(
                EventSubject::NimsforestActive,
                "NimsForest is operational on this node",
            ));
        }

        if inputs.is_ready && self.ready_pid != inputs.engine_pid {
            let message = match std::mem::replace(&mut self.ready_pid, inputs.engine_pid) {
                None => "the node is ready",
                Some(_) => "the node is ready after a restart of its engine",
            };
            events.push(NodeEvent {
                status: EventStatus::Pass,
                ..NodeEvent::info(EventSubject::Ready, message)
            });
        }

        events
    }

    fn observe_membership(&mut self, inputs: &NodeEventInputs<'_>) -> Vec<NodeEvent> {
        let mut events = Vec::new();
        let is_leaving = inputs.leaving.is_some_and(|leaving| leaving.node == inputs.node);
        if has_become_true(&mut self.is_leaving, is_leaving) {
            events.push(NodeEvent::info(EventSubject::Leaving, "this node is leaving the forest"));
        }
        if has_become_true(&mut self.is_removed, inputs.is_removed) {
            events.push(NodeEvent::info(EventSubject::Left, "this node is no longer a member of the forest"));
        }

        if !self.peers.iter().map(String::as_str).eq(inputs.peers.iter().copied()) {
            let departed: Vec<&str> =
                self.peers.iter().map(String::as_str).filter(|node| !inputs.peers.contains(node)).collect();
            if !departed.is_empty() {
                let message = format!("removed from the registry: {}", departed.join(", "));
                events.push(NodeEvent::info(EventSubject::PeerRemoved, message));
            }
            self.peers = inputs.peers.iter().map(ToString::to_string).collect();
        }

        events
    }
}

/// Stores `current` in `previous`, and returns whether it has changed from false to true.
fn has_become_true(previous: &mut bool, current: bool) -> bool {
    !std::mem::replace(previous, current) && current
}

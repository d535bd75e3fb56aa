//! This node's role, and the rest of what the controller tells the reconciler.

use std::collections::BTreeSet;

use tokio::sync::watch;

use crate::nimsforest::failover::fence::nimsforest_pid;
use crate::nimsforest::failover::lease::{LeaderLeaseState, LeaderLeaseTracker};
use crate::nimsforest::failover::plan::{
    MIN_NODES_FOR_FAILOVER, NimsforestFailoverAction, NimsforestStopReason, RunningEngineKind,
};
use crate::nimsforest::streams::NimsforestStreamAndConsumerState;
use crate::node::ObservedNodeState;
use crate::node::nimsforest::role::{DesiredNimsforestRole, NimsforestFailoverStatus};
use crate::placement::stream_status::StreamStatus;

/// Returns the role that this node should have during `action`. `pid` is that of the running `process`.
pub(super) fn role_for_action(
    action: &NimsforestFailoverAction,
    process: RunningEngineKind,
    lease_state: &LeaderLeaseState,
    previous_role: DesiredNimsforestRole,
    pid: u32,
) -> DesiredNimsforestRole {
    let holds_lease = *lease_state == LeaderLeaseState::Held;
    match (action, process) {
        (NimsforestFailoverAction::Stop(NimsforestStopReason::ReplicaChange), _) => {
            DesiredNimsforestRole::Preparing
        }
        (NimsforestFailoverAction::Stop(_) | NimsforestFailoverAction::ReleaseLease(_), _) => {
            DesiredNimsforestRole::Standby
        }
        (NimsforestFailoverAction::Start, _) => DesiredNimsforestRole::Active(pid),
        (_, RunningEngineKind::Nimsforest) if holds_lease => DesiredNimsforestRole::Active(pid),
        // Keep the role until the next process responds.
        (_, RunningEngineKind::Nothing) if holds_lease => previous_role,
        (
            NimsforestFailoverAction::AcquireLease
            | NimsforestFailoverAction::Wait(_)
            | NimsforestFailoverAction::FinishShutdown,
            RunningEngineKind::Nimsforest,
        ) => previous_role,
        (_, RunningEngineKind::Standby) if holds_lease => DesiredNimsforestRole::Preparing,
        _ => DesiredNimsforestRole::Standby,
    }
}

pub(super) fn running_process(observed: &ObservedNodeState) -> RunningEngineKind {
    let engine = &observed.engine;
    let is_responding = engine.pid().is_some() && observed.cluster.view.responding_pid == engine.pid();
    match nimsforest_pid(observed) {
        Some(_) => RunningEngineKind::Nimsforest,
        None if is_responding && engine.unidentified_pid().is_none() => RunningEngineKind::Standby,
        None => RunningEngineKind::Nothing,
    }
}

pub(super) struct StatusPublisher(pub(super) watch::Sender<NimsforestFailoverStatus>);

impl StatusPublisher {
    pub(super) fn role(&self) -> DesiredNimsforestRole {
        self.0.borrow().role
    }

    pub(super) fn publish_lease_holder(&self, tracker: &LeaderLeaseTracker) {
        let holder = tracker.last_lease().map(|stored| &stored.lease.holder);
        if let Some(holder) = holder.filter(|holder| !holder.is_empty()) {
            self.0.send_if_modified(|published| {
                published.lease_holder.replace(holder.clone()).as_ref() != Some(holder)
            });
        }
    }

    /// Publishes what the engine step needs for a release, without waking it.
    pub(super) fn publish_release_conditions(
        &self,
        tracker: &LeaderLeaseTracker,
        down_nodes: BTreeSet<String>,
    ) {
        self.0.send_if_modified(|published| {
            published.lease_deadline = tracker.fence_deadline();
            published.down_nodes = down_nodes;
            false
        });
    }

    pub(super) fn publish_role(&self, role: DesiredNimsforestRole) {
        self.0.send_if_modified(|published| std::mem::replace(&mut published.role, role) != role);
    }

    /// Publishes the streams that have a single replica although the forest has three or more nodes.
    pub(super) fn publish_under_replicated(
        &self,
        nodes: &BTreeSet<String>,
        contents: &NimsforestStreamAndConsumerState,
    ) {
        let is_single = |stream: &&StreamStatus| nodes.len() >= MIN_NODES_FOR_FAILOVER && stream.replicas < 2;
        let under_replicated = contents.streams.iter().filter(is_single);
        let under_replicated: Vec<_> = under_replicated
            .map(|stream| (stream.name.clone(), stream.leader.clone().unwrap_or_default()))
            .collect();
        self.0.send_if_modified(|published| {
            let changed = published.under_replicated != under_replicated;
            published.under_replicated = under_replicated;
            changed
        });
    }
}

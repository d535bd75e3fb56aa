//! Step `leave`: advances this node's own leave, or removes another node that has left.

use std::sync::Arc;
use std::time::{Duration, Instant};

use forest_basics::fault::Fault;
use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_core::cluster_record::{ClusterRecordFile, NodeLeaveStage, SharedClusterRecord};
use forest_core::registry;
use forest_core::signed_document::StatementKey;
use forest_core::streams::format_name_list;
use forest_jetstream::error::NatsServerRequestError;
use forest_jetstream::peer_remove::PeerRemover;
use jiff::Timestamp;
use tokio::sync::Mutex;

use crate::config::AgentSettings;
use crate::context::NodeContext;
use crate::data::stream_inventory::StreamInventoryGatherer;
use crate::host::blocking::run_blocking;
use crate::host::opened_share::OpenedShare;
use crate::membership::leave::evacuate::{StreamEvacuationProgress, StreamEvacuator};
use crate::membership::leave::plan::{
    NodeLeaveAction, NodeLeaveInputs, NodeLeaveMode, NodeLeaveRefusal, NodeLeaveWaitReason, next_leave_action,
};
use crate::membership::leave::request::{LeaveRequestFile, NodeLeaveRequest, NodeLeaveStatus};
use crate::membership::meta_leader;
use crate::membership::plan::remaining_nodes;
use crate::membership::store_identity::NodeStoreIdentityChecker;
use crate::node::{AcceptedDocument, ObservedClusterMember, ObservedNodeState, ObservedShare};
use crate::reconciler::steps::{ReconcileStep, ReconcileStepCheckOutcome, ReconcileStepSyncStatus};
use crate::share::client::ShareClient;
use crate::share::cluster_record::{ClusterRecordStore, describe_update};
use crate::timeouts::OPERATION_REQUEST_TIMEOUT;

/// Time for which meta group voters must be missing before a node's request to leave the forest is refused. A newly
/// started agent has not probed them yet, and an election may be in progress.
const QUORUM_WAIT_TIMEOUT: Duration = Duration::from_secs(20);

/// The reconcile step that takes a leaving node out of the forest.
#[derive(Clone)]
pub struct NodeLeaveReconcileStep {
    settings: Arc<AgentSettings>,
    share_client: ShareClient,
    cluster_records: ClusterRecordStore,
    request_file: LeaveRequestFile,
    remover: PeerRemover,
    evacuator: Arc<Mutex<StreamEvacuator>>,
    /// What the evacuation was waiting for after its last run, such as a copy and the share of it that is done. A check
    /// reports that in `/health`. It cannot ask `evacuator`, which is locked during a run.
    evacuation_status: Arc<parking_lot::Mutex<Option<String>>>,
    /// The time since which too few meta group voters would remain if this node left.
    quorum_short_since: Arc<parking_lot::Mutex<Option<Instant>>>,
}

/// The pending work for taking a leaving node out of the forest.
enum PendingNodeLeaveWork {
    Nothing(&'static str),
    /// The node has been removed from the forest as requested. Move its store aside and record the result.
    Finish(Box<NodeLeaveRequest>),
    /// The node has been removed from the forest as requested, but its engine must stop first.
    FinishAfterEngineStops,
    /// Perform the next action of a node's departure, as planned from the cluster record on the share.
    FollowPlan(Box<PlannedNodeLeaveAction>),
}

/// The next action in a node's departure from the forest, and the inputs that it was derived from.
struct PlannedNodeLeaveAction {
    action: NodeLeaveAction,
    request: Option<NodeLeaveRequest>,
    record: SharedClusterRecord,
}

impl NodeLeaveReconcileStep {
    /// Creates the reconcile step that handles nodes leaving the forest. A step that only checks needs no `daemon`.
    #[must_use]
    pub fn new(share_client: &ShareClient, daemon: Option<(NodeContext, StreamInventoryGatherer)>) -> Self {
        Self {
            settings: Arc::clone(&share_client.settings),
            share_client: share_client.clone(),
            cluster_records: ClusterRecordStore::new(share_client.clone()),
            request_file: LeaveRequestFile::new(&share_client.settings),
            remover: PeerRemover::default(),
            evacuator: Arc::new(Mutex::new(StreamEvacuator::new(daemon))),
            evacuation_status: Arc::default(),
            quorum_short_since: Arc::default(),
        }
    }

    /// Returns the pending work, and starts or clears the timer that defers a refusal for lack of quorum. Blocks.
    fn plan_and_track_quorum(&self, observed: &ObservedClusterMember) -> PendingNodeLeaveWork {
        let request = self.request_file.in_progress();
        if observed.share.removed_at.is_some() {
            return match request {
                Some(request) if observed.engine.pid().is_none() && observed.engine.process.stopped => {
                    PendingNodeLeaveWork::Finish(Box::new(request))
                }
                Some(_) => PendingNodeLeaveWork::FinishAfterEngineStops,
                None => PendingNodeLeaveWork::Nothing("the node has left the forest"),
            };
        }

        let record = observed.share.cluster_record().cloned();
        let (Some(record), Some(last_read)) = (record, &observed.share.registry) else {
            return PendingNodeLeaveWork::Nothing(
                "nothing to do: the registry or the cluster record has not been read yet",
            );
        };

        let nodes = observed.share.peers().node_ids();
        let needs_tombstone = record.leaving.as_ref().is_some_and(|leaving| {
            let id = leaving.node.parse::<NodeId>();
            let has_entry = last_read
                .registry
                .entries(&self.settings.forest)
                .iter()
                .any(|entry| entry.id == leaving.node);
            has_entry || id.is_ok_and(|id| last_read.registry.tombstone(&self.settings.forest, &id).is_none())
        });
        let inputs = NodeLeaveInputs {
            local_node: self.settings.node.as_str(),
            nodes: &nodes,
            record: &record,
            is_fresh: observed.share.is_fresh(&self.settings),
            request: request
                .as_ref()
                .map(|request| if request.force { NodeLeaveMode::Forced } else { NodeLeaveMode::Safe }),
            group: observed.cluster.view.meta_group.as_ref(),
            is_serving: observed.engine.process.active || observed.ingress.pid.is_some(),
            needs_tombstone,
            can_run_witness: self.settings.auxiliary_binary().is_available(),
        };

        let mut quorum_short_since = self.quorum_short_since.lock();
        let action =
            defer_quorum_refusal(next_leave_action(&inputs), &mut quorum_short_since, Instant::now());
        PendingNodeLeaveWork::FollowPlan(Box::new(PlannedNodeLeaveAction { action, request, record }))
    }

    fn compare(&self, observed: &ObservedClusterMember) -> Result<ReconcileStepSyncStatus, Fault> {
        let pending = |message: &str| Ok(ReconcileStepSyncStatus::Drifted(leaving_fault(message)));
        let (action, record) = match self.plan_and_track_quorum(observed) {
            PendingNodeLeaveWork::Nothing(cause) => {
                return Ok(ReconcileStepSyncStatus::InSync(cause.to_owned()));
            }
            PendingNodeLeaveWork::Finish(_) => {
                return pending("the node has left the forest; its store has not been moved aside yet");
            }
            PendingNodeLeaveWork::FinishAfterEngineStops => {
                return Err(leaving_fault("the node has left the forest; waiting for its engine to stop"));
            }
            PendingNodeLeaveWork::FollowPlan(planned) => (planned.action, planned.record),
        };

        let node =
            record.leaving.as_ref().map_or(self.settings.node.as_str(), |leaving| leaving.node.as_str());
        match action {
            NodeLeaveAction::Nothing => Ok(ReconcileStepSyncStatus::InSync(match &record.leaving {
                Some(leaving) => format!("{} is leaving the forest", leaving.node),
                None => "no node is leaving the forest".to_owned(),
            })),
            NodeLeaveAction::Wait(wait) => Err(leaving_fault(wait.to_string())),
            NodeLeaveAction::Refuse(refusal) => {
                let (reason, message) = describe_refusal(&refusal, self.settings.node.as_str());
                Ok(ReconcileStepSyncStatus::Drifted(Fault::new(reason, message)))
            }
            NodeLeaveAction::Begin => pending("this node was asked to leave the forest"),
            NodeLeaveAction::Evacuate => {
                let status = self.evacuation_status.lock();
                pending(status.as_deref().unwrap_or("evacuating this node's streams to other nodes"))
            }
            NodeLeaveAction::RecordStopped => pending("the engine of the leaving node has stopped"),
            NodeLeaveAction::PeerRemove(name) => {
                pending(&format!("peer-remove of {name} from the meta group is pending"))
            }
            NodeLeaveAction::WriteTombstone(_) => {
                pending(&format!("replacing the registry entry of {node} with a tombstone"))
            }
            NodeLeaveAction::ClearLeave(_) => {
                pending(&format!("{node} has left the cluster and is cleaning up"))
            }
        }
    }

    /// Applies `change` to the cluster record. Returns whether the change was written.
    async fn update_cluster_record(
        &self,
        share: &ObservedShare,
        change: impl Fn(&ClusterRecordFile) -> Option<ClusterRecordFile> + Send + 'static,
    ) -> Result<bool, Fault> {
        self.cluster_records.update(share_dir(share)?, change).await
    }

    /// Records that this node's departure has reached `stage`. Returns whether the change was written.
    async fn advance_to(&self, stage: NodeLeaveStage, share: &ObservedShare) -> Result<bool, Fault> {
        let node = self.settings.node.clone();
        self.update_cluster_record(share, move |file| file.advance_leave(&node, stage)).await
    }

    fn set_evacuation_status(&self, status: Option<String>) {
        *self.evacuation_status.lock() = status;
    }

    async fn begin(&self, share: &ObservedShare) -> Result<String, Fault> {
        self.evacuator.lock().await.reset();
        self.set_evacuation_status(None);

        let node = self.settings.node.clone();
        let was_written =
            self.update_cluster_record(share, move |file| file.begin_leave(&node, Timestamp::now())).await?;
        Ok(describe_update(was_written, "recorded that this node is leaving"))
    }

    async fn refuse(
        &self,
        share: &ObservedShare,
        request: Option<NodeLeaveRequest>,
        record: &SharedClusterRecord,
        refusal: &NodeLeaveRefusal,
    ) -> Result<String, Fault> {
        let Some(mut request) = request else {
            return Ok("this node was not asked to leave the forest".to_owned());
        };

        let (reason, mut message) = describe_refusal(refusal, self.settings.node.as_str());
        if *refusal == NodeLeaveRefusal::LastNode {
            request.lost = self.evacuator.lock().await.stream_names().await.unwrap_or_default();
            if !request.lost.is_empty() {
                message = format!(
                    "{message}, and these streams would be lost: {}",
                    format_name_list(&request.lost)
                );
            }
        }

        if record.leaving.is_some() {
            let node = self.settings.node.clone();
            self.update_cluster_record(share, move |file| file.cancel_leave(&node)).await?;
        }

        request.state = NodeLeaveStatus::Refused;
        request.reason = Some(reason.into());
        request.message.clone_from(&message);
        self.save_request(request).await?;
        Ok(format!("refused to leave the forest: {message}"))
    }

    /// Moves this node's streams to other nodes. When that is done, the node steps down as meta leader and records that
    /// its engine should stop.
    async fn evacuate(
        &self,
        observed: &ObservedClusterMember,
        request: Option<NodeLeaveRequest>,
        record: &SharedClusterRecord,
    ) -> Result<String, Fault> {
        let mut request = request.unwrap_or_else(|| self.request_file.new_request(false));
        let remaining = remaining_nodes(&observed.share.peers().node_ids(), record);
        let mut evacuator = self.evacuator.lock().await;
        let node = self.settings.node.clone();
        let leader = observed.cluster.view.meta_group.as_ref().map(|group| group.leader.as_str());
        let progress =
            evacuator.run(&self.settings, observed, &self.request_file, &mut request, &remaining).await?;

        let summary = match progress {
            StreamEvacuationProgress::Pending(cause) => {
                self.set_evacuation_status(Some(cause.clone()));
                return Ok(cause);
            }
            StreamEvacuationProgress::Failed { message, lost } if !request.force => {
                self.update_cluster_record(&observed.share, move |file| file.cancel_leave(&node)).await?;
                request.state = NodeLeaveStatus::Refused;
                request.message = message.clone();
                request.reason = Some(Reason::LeaveStreams.into());
                request.lost = lost;
                self.save_request(request).await?;
                return Ok(format!("refused to leave the forest: {message}"));
            }
            StreamEvacuationProgress::Failed { message, lost } => {
                request.lost = lost;
                format!("forced leave: {message}")
            }
            StreamEvacuationProgress::Complete if leader == Some(self.settings.node.as_str()) => {
                StreamEvacuator::step_down_if_meta_leader(&self.settings, observed).await?;
                return Ok("this node stepped down as meta leader".to_owned());
            }
            StreamEvacuationProgress::Complete => "evacuation of this node is complete".to_owned(),
        };

        request.evacuated = true;
        self.save_request(request).await?;
        self.advance_to(NodeLeaveStage::Stopping, &observed.share).await?;
        Ok(summary)
    }

    /// Removes the server `name` from the meta group.
    async fn peer_remove(&self, observed: &ObservedClusterMember, name: &str) -> Result<String, Fault> {
        let to_fault = |err: NatsServerRequestError| Fault::new(Reason::Leaving, err.to_string());
        let client = meta_leader::connect(&self.settings, observed).await.map_err(to_fault)?;
        let Some(group) = &observed.cluster.view.meta_group else {
            return Err(leaving_fault(NodeLeaveWaitReason::MetaLeader.to_string()));
        };
        self.remover
            .remove(&client, name, &group.leader, OPERATION_REQUEST_TIMEOUT)
            .await
            .map_err(to_fault)?;
        Ok(format!("peer-removed {name} from the meta group"))
    }

    async fn save_request(&self, request: NodeLeaveRequest) -> Result<(), Fault> {
        let file = self.request_file.clone();
        run_blocking(move || file.save(&request)).await
    }

    /// Finishes this node's departure from the forest and moves the store aside.
    fn finish_leave(&self, mut request: NodeLeaveRequest) -> Result<String, Fault> {
        let moved_to = NodeStoreIdentityChecker::new(&self.settings).retire_store()?;
        let store_note =
            moved_to.map_or(String::new(), |path| format!("; its store was moved to {}", path.display()));
        request.state = NodeLeaveStatus::Left;
        request.message =
            format!("{} has left forest {}{store_note}", self.settings.node, self.settings.forest);
        self.request_file.save(&request)?;
        Ok(request.message)
    }
}

/// Turns a refusal to leave the forest for lack of quorum into a wait until it has lasted for the timeout.
/// Sets `quorum_short_since` when it begins, and clears it when it ends.
fn defer_quorum_refusal(
    action: NodeLeaveAction,
    quorum_short_since: &mut Option<Instant>,
    now: Instant,
) -> NodeLeaveAction {
    if !matches!(action, NodeLeaveAction::Refuse(NodeLeaveRefusal::NoQuorum { .. })) {
        *quorum_short_since = None;
        return action;
    }
    let since = *quorum_short_since.get_or_insert(now);
    if now.saturating_duration_since(since) < QUORUM_WAIT_TIMEOUT {
        NodeLeaveAction::Wait(NodeLeaveWaitReason::Quorum)
    } else {
        action
    }
}

fn share_dir(share: &ObservedShare) -> Result<&OpenedShare, Fault> {
    share.dir.as_deref().ok_or_else(|| leaving_fault("the share directory is no longer available"))
}

fn parse_node_id(text: &str) -> Result<NodeId, Fault> {
    text.parse().map_err(|err| Fault::new(Reason::Leaving, format!("invalid node id {text}: {err}")))
}

fn leaving_fault(message: impl Into<String>) -> Fault {
    Fault::new(Reason::Leaving, message)
}

fn describe_refusal(refusal: &NodeLeaveRefusal, node: &str) -> (Reason, String) {
    match refusal {
        NodeLeaveRefusal::LastNode => (Reason::LeaveLastNode, format!("{node} is the forest's only node")),
        NodeLeaveRefusal::NoWitness => {
            let message = format!(
                "without {node}, the forest would need a witness, and it has no nats-server for that; `morpheus shrink FOREST {node}` \
                 adds one"
            );
            (Reason::NoWitness, message)
        }
        NodeLeaveRefusal::NoQuorum { reachable, total, unreachable } => {
            // The leaving node counts as a voter until it is peer-removed, which itself needs the quorum.
            let voters = total + 1;
            let unreachable = if unreachable.is_empty() {
                String::new()
            } else {
                format!("; unreachable: {}", unreachable.join(", "))
            };
            let message = format!(
                "without {node}, the meta group would lose its quorum: only {reachable} of {voters} voters \
                     would be reachable{unreachable}"
            );
            (Reason::LeaveQuorum, message)
        }
    }
}

impl ReconcileStep for NodeLeaveReconcileStep {
    type Inputs = ObservedClusterMember;

    fn select_inputs(observed: &ObservedNodeState) -> Self::Inputs {
        observed.cluster_member()
    }

    async fn check(self, observed: ObservedClusterMember) -> ReconcileStepCheckOutcome {
        run_blocking(move || self.compare(&observed)).await.into()
    }

    async fn apply(self, observed: ObservedClusterMember) -> Result<String, Fault> {
        let step = self.clone();
        let observed_copy = observed.clone();
        let work = run_blocking(move || Ok(step.plan_and_track_quorum(&observed_copy))).await?;
        let (action, request, record) = match work {
            PendingNodeLeaveWork::Nothing(cause) => return Ok(cause.to_owned()),
            PendingNodeLeaveWork::FinishAfterEngineStops => {
                return Ok("waiting for the engine to stop".to_owned());
            }
            PendingNodeLeaveWork::Finish(request) => {
                return run_blocking(move || self.finish_leave(*request)).await;
            }
            PendingNodeLeaveWork::FollowPlan(planned) => (planned.action, planned.request, planned.record),
        };

        let node = self.settings.node.clone();
        match action {
            NodeLeaveAction::Nothing => Ok("no node departure needs any action".to_owned()),
            NodeLeaveAction::Wait(wait) => Err(leaving_fault(wait.to_string())),
            NodeLeaveAction::Refuse(refusal) => {
                self.refuse(&observed.share, request, &record, &refusal).await
            }
            NodeLeaveAction::Begin => self.begin(&observed.share).await,
            NodeLeaveAction::Evacuate => self.evacuate(&observed, request, &record).await,
            NodeLeaveAction::RecordStopped => {
                self.share_client.removal_delay.wait().await;
                let was_written = self.advance_to(NodeLeaveStage::Stopped, &observed.share).await?;
                Ok(describe_update(was_written, "recorded that this node's engine has stopped"))
            }
            NodeLeaveAction::PeerRemove(name) => self.peer_remove(&observed, &name).await,
            NodeLeaveAction::WriteTombstone(departed) => {
                let id = parse_node_id(&departed)?;
                let remove_entry = move |registry: &_, accepted: &AcceptedDocument| {
                    let key = StatementKey::Node(&accepted.key);
                    registry::remove_node(registry, accepted.content(), key, &id, Timestamp::now())
                };
                self.share_client.apply_change(share_dir(&observed.share)?, remove_entry).await?;
                Ok(format!("removed {departed} from the registry"))
            }
            NodeLeaveAction::ClearLeave(departed) => {
                let id = parse_node_id(&departed)?;
                self.update_cluster_record(&observed.share, move |file| file.finish_leave(&id, &node))
                    .await?;
                Ok(format!("{departed} has left the forest"))
            }
        }
    }
}

#[cfg(test)]
mod tests;

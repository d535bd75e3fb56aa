//! Step `leave`: advances this node's own leave, or removes another node that has left.

use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use forest_core::cluster_record::{ClusterDocument, ClusterRecord, LeaveStage};
use forest_core::id::NodeId;
use forest_core::reason::Reason;
use forest_core::registry;
use futures::FutureExt;
use futures::future::BoxFuture;
use jiff::Timestamp;
use tokio::sync::Mutex;

use super::blocking::run_blocking;
use super::registry::NodeRegistrar;
use super::secrets::SecretsStore;
use crate::cluster::inputs::is_share_data_fresh;
use crate::cluster::join_marker::JoinMarkerFile;
use crate::cluster::leave::evacuate::{EvacuationProgress, Evacuator};
use crate::cluster::leave::plan::{LeaveAction, LeaveInputs, LeaveRefusal, LeaveWait, next_leave_action};
use crate::cluster::leave::request::{LeaveRequest, LeaveRequestFile, LeaveStatus};
use crate::cluster::membership::remaining_nodes;
use crate::cluster::store_identity::StoreIdentity;
use crate::config::{AgentSettings, EngineKind};
use crate::engine::store;
use crate::fault::Fault;
use crate::nats::client::CachedClient;
use crate::nats::monitor::RequestError;
use crate::nats::peer_remove::PeerRemover;
use crate::nimsforest::streams;
use crate::node::{ObservedState, SystemEndpoint};
use crate::share::ShareDir;
use crate::steps::{CheckOutcome, Step, StepCheck};

/// Timeout for a request to the meta leader.
const META_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Time for which meta group voters must be missing before a node's request to leave the forest is refused. A newly
/// started agent has not probed them yet, and an election may be in progress.
const QUORUM_WAIT_TIMEOUT: Duration = Duration::from_secs(20);

/// The reconcile step that takes a leaving node out of the forest.
#[derive(Clone)]
pub struct LeaveStep {
    settings: Arc<AgentSettings>,
    registrar: NodeRegistrar,
    secrets_store: SecretsStore,
    request_file: LeaveRequestFile,
    client: Arc<Mutex<CachedClient>>,
    remover: PeerRemover,
    evacuator: Arc<Mutex<Evacuator>>,
    /// The time since which too few meta group voters would remain if this node left.
    quorum_short_since: Arc<std::sync::Mutex<Option<Instant>>>,
}

/// The pending work for taking a leaving node out of the forest.
enum PendingLeaveWork {
    Nothing(&'static str),
    /// The node has been removed from the forest as requested. Move its store aside and record the result.
    Finish(Box<LeaveRequest>),
    /// The node has been removed from the forest as requested, but its engine must stop first.
    FinishAfterEngineStops,
    /// Perform the next action of a node's departure, as planned from the cluster record on the share.
    FollowPlan(Box<PlannedLeaveAction>),
}

/// The next action in a node's departure from the forest, and the inputs that it was derived from.
struct PlannedLeaveAction {
    action: LeaveAction,
    request: Option<LeaveRequest>,
    record: ClusterRecord,
}

impl LeaveStep {
    /// Creates the reconcile step that handles nodes leaving the forest.
    #[must_use]
    pub fn new(settings: Arc<AgentSettings>, registrar: NodeRegistrar, secrets_store: SecretsStore) -> Self {
        let request_file = LeaveRequestFile::new(&settings);
        let client = Arc::default();
        let quorum_short_since = Arc::default();
        let is_nimsforest = settings.engine.kind == EngineKind::Nimsforest;
        let evacuator = Evacuator::with_nimsforest_streams(if is_nimsforest {
            &streams::HOLDER_MANAGED_STREAMS
        } else {
            &[]
        });
        let evacuator = Arc::new(Mutex::new(evacuator));
        Self {
            settings,
            registrar,
            secrets_store,
            request_file,
            client,
            remover: PeerRemover::default(),
            evacuator,
            quorum_short_since,
        }
    }

    fn pending_work(&self, observed: &ObservedState) -> PendingLeaveWork {
        let request = self.request_file.read().filter(|request| request.state == LeaveStatus::Requested);
        if observed.removed_at.is_some() {
            return match request {
                Some(request) if observed.engine.pid.is_none() && observed.engine.stopped => {
                    PendingLeaveWork::Finish(Box::new(request))
                }
                Some(_) => PendingLeaveWork::FinishAfterEngineStops,
                None => PendingLeaveWork::Nothing("the node has left the forest"),
            };
        }
        let record = observed.secrets.as_ref().and_then(|last_read| last_read.secrets.record().cloned());
        let (Some(record), Some(last_read)) = (record, &observed.registry) else {
            return PendingLeaveWork::Nothing(
                "nothing to do: the registry or the cluster record has not been read yet",
            );
        };
        let nodes = observed.peers().node_ids();
        let is_registered = record.leaving.as_ref().is_some_and(|leaving| {
            let id = leaving.node.parse::<NodeId>();
            let has_entry = last_read
                .registry
                .entries(&self.settings.forest)
                .iter()
                .any(|entry| entry.id == leaving.node);
            has_entry || id.is_ok_and(|id| last_read.registry.tombstone(&self.settings.forest, &id).is_none())
        });
        let inputs = LeaveInputs {
            local_node: self.settings.node.as_str(),
            nodes: &nodes,
            record: &record,
            is_fresh: is_share_data_fresh(&self.settings, observed),
            requested_force: request.as_ref().map(|request| request.force),
            group: observed.view.meta_group.as_ref(),
            engine_running: observed.engine.active,
            is_registered,
            has_system_access: (self.settings.engine.kind == EngineKind::Nimsforest)
                .then(|| SystemEndpoint::select(&self.settings, observed).is_some()),
        };
        let mut quorum_short_since = self.quorum_short_since.lock().unwrap_or_else(PoisonError::into_inner);
        let action =
            defer_quorum_refusal(next_leave_action(&inputs), &mut quorum_short_since, Instant::now());
        PendingLeaveWork::FollowPlan(Box::new(PlannedLeaveAction { action, request, record }))
    }

    fn compare(&self, observed: &ObservedState) -> Result<StepCheck, Fault> {
        let (action, record) = match self.pending_work(observed) {
            PendingLeaveWork::Nothing(cause) => return Ok(StepCheck::InSync(cause.to_owned())),
            PendingLeaveWork::Finish(_) => {
                return Ok(StepCheck::Drifted(leaving_fault(
                    "the node has left the forest; its store has not been moved aside yet",
                )));
            }
            PendingLeaveWork::FinishAfterEngineStops => {
                return Err(leaving_fault("the node has left the forest; waiting for its engine to stop"));
            }
            PendingLeaveWork::FollowPlan(planned) => (planned.action, planned.record),
        };
        let node =
            record.leaving.as_ref().map_or(self.settings.node.as_str(), |leaving| leaving.node.as_str());
        match action {
            LeaveAction::Nothing => Ok(StepCheck::InSync(match &record.leaving {
                Some(leaving) => format!("{} is leaving the forest", leaving.node),
                None => "no node is leaving the forest".to_owned(),
            })),
            LeaveAction::Wait(wait) => Err(leaving_fault(describe_wait(&wait))),
            LeaveAction::Refuse(refusal) => {
                let (reason, message) = describe_refusal(&refusal, self.settings.node.as_str());
                Ok(StepCheck::Drifted(Fault::new(reason, message)))
            }
            LeaveAction::Begin => {
                Ok(StepCheck::Drifted(leaving_fault("this node was asked to leave the forest")))
            }
            LeaveAction::Evacuate => {
                Ok(StepCheck::Drifted(leaving_fault("evacuating this node's streams to other nodes")))
            }
            LeaveAction::RecordStopped => {
                Ok(StepCheck::Drifted(leaving_fault("the engine of the leaving node has stopped")))
            }
            LeaveAction::PeerRemove(name) => Ok(StepCheck::Drifted(leaving_fault(format!(
                "peer-remove of {name} from the meta group is pending"
            )))),
            LeaveAction::WriteTombstone(_) => Ok(StepCheck::Drifted(leaving_fault(format!(
                "replacing the registry entry of {node} with a tombstone"
            )))),
            LeaveAction::ClearLeave(_) => Ok(StepCheck::Drifted(leaving_fault(format!(
                "{node} has left; its leave record has not been cleared yet"
            )))),
        }
    }

    async fn run_apply(self, observed: ObservedState) -> Result<String, Fault> {
        let step = self.clone();
        let snapshot = observed.clone();
        let work = run_blocking(move || Ok(step.pending_work(&snapshot))).await?;
        let (action, request, record) = match work {
            PendingLeaveWork::Nothing(cause) => return Ok(cause.to_owned()),
            PendingLeaveWork::FinishAfterEngineStops => {
                return Ok("waiting for the engine to stop".to_owned());
            }
            PendingLeaveWork::Finish(request) => {
                return run_blocking(move || self.finish_leave(*request)).await;
            }
            PendingLeaveWork::FollowPlan(planned) => (planned.action, planned.request, planned.record),
        };
        let node = self.settings.node.clone();
        match action {
            LeaveAction::Nothing => Ok("no node departure needs any action".to_owned()),
            LeaveAction::Wait(wait) => Err(leaving_fault(describe_wait(&wait))),
            LeaveAction::Refuse(refusal) => self.refuse(&observed, request, &record, &refusal).await,
            LeaveAction::Begin => {
                self.update_secrets(&observed, move |secrets| secrets.begin_leave(&node, Timestamp::now()))
                    .await?;
                Ok("recorded that this node is leaving".to_owned())
            }
            LeaveAction::Evacuate => self.evacuate(&observed, request, &record).await,
            LeaveAction::RecordStopped => {
                self.update_secrets(&observed, move |secrets| {
                    secrets.advance_leave(&node, LeaveStage::Stopped)
                })
                .await?;
                Ok("recorded that this node's engine has stopped".to_owned())
            }
            LeaveAction::PeerRemove(name) => {
                let SystemEndpoint { address, credentials, .. } =
                    SystemEndpoint::select(&self.settings, &observed).ok_or_else(|| {
                        Fault::new(Reason::SecretsMissing, "no local server accepts system account requests")
                    })?;
                let to_fault = |err: RequestError| Fault::new(Reason::Leaving, err.to_string());
                let client = self
                    .client
                    .lock()
                    .await
                    .get_or_connect(address, Some(&credentials), META_REQUEST_TIMEOUT)
                    .await
                    .map_err(to_fault)?;
                let leader = observed.view.meta_group.as_ref().map_or("", |group| &group.leader);
                self.remover.remove(&client, &name, leader, META_REQUEST_TIMEOUT).await.map_err(to_fault)?;
                Ok(format!("peer-removed {name} from the meta group"))
            }
            LeaveAction::WriteTombstone(departed) => {
                let forest = self.settings.forest.clone();
                let id = parse_node_id(&departed)?;
                let remove_entry =
                    move |registry: &_| registry::remove_node(registry, &forest, &id, Timestamp::now());
                self.registrar.apply_change(share_dir(&observed)?, remove_entry).await?;
                Ok(format!("removed {departed} from the registry"))
            }
            LeaveAction::ClearLeave(departed) => {
                let id = parse_node_id(&departed)?;
                self.update_secrets(&observed, move |secrets| secrets.finish_leave(&id, &node)).await?;
                Ok(format!("{departed} has left the forest"))
            }
        }
    }

    async fn update_secrets(
        &self,
        observed: &ObservedState,
        change: impl Fn(&ClusterDocument) -> Option<ClusterDocument> + Send + 'static,
    ) -> Result<(), Fault> {
        self.secrets_store.update(share_dir(observed)?, move |secrets| Ok(change(secrets))).await.map(drop)
    }

    async fn refuse(
        &self,
        observed: &ObservedState,
        request: Option<LeaveRequest>,
        record: &ClusterRecord,
        refusal: &LeaveRefusal,
    ) -> Result<String, Fault> {
        let Some(mut request) = request else { return Ok("this node was not asked to leave the forest".to_owned()) };
        let (reason, mut message) = describe_refusal(refusal, self.settings.node.as_str());
        if *refusal == LeaveRefusal::LastNode {
            request.lost = Evacuator::stream_names(&self.settings).await;
            if !request.lost.is_empty() {
                message = format!("{message}, and these streams would be lost: {}", request.lost.join(", "));
            }
        }
        (request.state, request.reason, request.message) =
            (LeaveStatus::Refused, Some(reason.code().to_owned()), message.clone());
        if record.leaving.is_some() {
            let node = self.settings.node.clone();
            self.update_secrets(observed, move |secrets| secrets.cancel_leave(&node)).await?;
        }
        let file = self.request_file.clone();
        run_blocking(move || file.write(&request)).await?;
        Ok(format!("refused to leave the forest: {message}"))
    }

    /// Moves this node's streams to other nodes. When that is done, the node steps down as meta leader and records that
    /// its engine should stop.
    async fn evacuate(
        &self,
        observed: &ObservedState,
        request: Option<LeaveRequest>,
        record: &ClusterRecord,
    ) -> Result<String, Fault> {
        let mut request = request.unwrap_or_else(|| self.request_file.new_request(false));
        let remaining = remaining_nodes(&observed.peers().node_ids(), record);
        let mut evacuator = self.evacuator.lock().await;
        let node = self.settings.node.clone();
        match evacuator.run(&self.settings, observed, &self.request_file, &mut request, &remaining).await? {
            EvacuationProgress::Pending(cause) => Ok(cause),
            EvacuationProgress::Unmovable(lost) if !request.force => {
                let list = lost
                    .iter()
                    .map(|(stream, cause)| format!("{stream} ({cause})"))
                    .collect::<Vec<_>>()
                    .join(", ");
                let message =
                    format!("these streams cannot be moved to a remaining node and would be lost: {list}");
                self.update_secrets(observed, move |secrets| secrets.cancel_leave(&node)).await?;
                (request.state, request.message) = (LeaveStatus::Refused, message.clone());
                request.reason = Some(Reason::LeaveStreams.code().to_owned());
                request.lost = lost.into_iter().map(|(stream, _)| stream).collect();
                self.save_request(request).await?;
                Ok(format!("refused to leave the forest: {message}"))
            }
            EvacuationProgress::Unmovable(lost) => {
                request.lost = lost.into_iter().map(|(stream, _)| stream).collect();
                request.evacuated = true;
                let message =
                    format!("forced leave: these streams will be lost: {}", request.lost.join(", "));
                self.save_request(request).await?;
                self.update_secrets(observed, move |secrets| {
                    secrets.advance_leave(&node, LeaveStage::Stopping)
                })
                .await?;
                Ok(message)
            }
            EvacuationProgress::Complete
                if observed
                    .view
                    .meta_group
                    .as_ref()
                    .is_some_and(|group| group.leader == self.settings.node.as_str()) =>
            {
                evacuator.step_down_if_meta_leader(&self.settings, observed).await?;
                Ok("this node stepped down as meta leader".to_owned())
            }
            EvacuationProgress::Complete => {
                request.evacuated = true;
                self.save_request(request).await?;
                self.update_secrets(observed, move |secrets| {
                    secrets.advance_leave(&node, LeaveStage::Stopping)
                })
                .await?;
                Ok("evacuation of this node is complete".to_owned())
            }
        }
    }

    async fn save_request(&self, request: LeaveRequest) -> Result<(), Fault> {
        let file = self.request_file.clone();
        run_blocking(move || file.write(&request)).await
    }

    /// Finishes this node's departure from the forest and moves the store aside. A returning node needs an empty store,
    /// because the meta group no longer knows this one.
    fn finish_leave(&self, mut request: LeaveRequest) -> Result<String, Fault> {
        StoreIdentity::new(&self.settings).delete_record()?;
        let moved_to = store::move_aside(&self.settings.engine.data_dir, "left")?;
        JoinMarkerFile::new(&self.settings).remove()?;
        let store_note =
            moved_to.map_or(String::new(), |path| format!("; its store was moved to {}", path.display()));
        request.state = LeaveStatus::Left;
        request.message =
            format!("{} has left forest {}{store_note}", self.settings.node, self.settings.forest);
        self.request_file.write(&request)?;
        Ok(request.message)
    }
}

/// Turns a refusal to leave the forest for lack of quorum into a wait until it has lasted for the timeout.
/// `quorum_short_since` tracks when it began. Pure.
fn defer_quorum_refusal(
    action: LeaveAction,
    quorum_short_since: &mut Option<Instant>,
    now: Instant,
) -> LeaveAction {
    if !matches!(action, LeaveAction::Refuse(LeaveRefusal::NoQuorum { .. })) {
        *quorum_short_since = None;
        return action;
    }
    let since = *quorum_short_since.get_or_insert(now);
    if now.saturating_duration_since(since) < QUORUM_WAIT_TIMEOUT {
        LeaveAction::Wait(LeaveWait::Quorum)
    } else {
        action
    }
}

fn share_dir(observed: &ObservedState) -> Result<&ShareDir, Fault> {
    observed.share_dir.as_deref().ok_or_else(|| leaving_fault("the share directory is no longer available"))
}

fn parse_node_id(text: &str) -> Result<NodeId, Fault> {
    text.parse().map_err(|err| Fault::new(Reason::Leaving, format!("invalid node id {text}: {err}")))
}

fn leaving_fault(message: impl Into<String>) -> Fault {
    Fault::new(Reason::Leaving, message)
}

fn describe_wait(wait: &LeaveWait) -> String {
    match wait {
        LeaveWait::FreshRegistry => "waiting to read the registry and the secrets before leaving".to_owned(),
        LeaveWait::OtherNode(node) => format!("waiting for {node} to finish joining or leaving"),
        LeaveWait::Quorum => "waiting for the remaining servers to have a quorum".to_owned(),
        LeaveWait::MetaLeader => "waiting for a meta leader".to_owned(),
        LeaveWait::ReplacementWitness => {
            "waiting for a remaining node to add a witness to the meta group".to_owned()
        }
        LeaveWait::LocalWitnessRemoval(name) => {
            format!("waiting for witness {name} to be removed from the meta group")
        }
        LeaveWait::EngineStop => "waiting for the engine to finish lame duck mode and stop".to_owned(),
        LeaveWait::PeerRemoval => {
            "waiting for a remaining node to remove this node from the meta group and the registry".to_owned()
        }
    }
}

fn describe_refusal(refusal: &LeaveRefusal, node: &str) -> (Reason, String) {
    match refusal {
        LeaveRefusal::LastNode => (Reason::LeaveLastNode, format!("{node} is the forest's only node")),
        LeaveRefusal::NoQuorum { reachable, total: voters, unreachable } => {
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

impl Step for LeaveStep {
    fn check(&self, observed: ObservedState) -> BoxFuture<'static, CheckOutcome> {
        let step = self.clone();
        if let Some(endpoint) = SystemEndpoint::select(&self.settings, &observed) {
            if let Ok(mut client) = self.client.try_lock() {
                client.drop_if_credentials_differ(&endpoint.credentials);
            }
            if let Ok(mut evacuator) = self.evacuator.try_lock() {
                evacuator.drop_if_credentials_differ(&endpoint.credentials);
            }
        }
        run_blocking(move || step.compare(&observed)).map(CheckOutcome::from).boxed()
    }

    fn apply(&self, observed: ObservedState) -> BoxFuture<'static, Result<String, Fault>> {
        self.clone().run_apply(observed).boxed()
    }
}

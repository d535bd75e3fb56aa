//! Step `witness`: runs the witness on this node while it is needed here, and removes it safely afterwards.
//!
//! [`crate::membership::plan`] makes the membership plan, and a pure function turns that plan into a local action.

use std::sync::Arc;
use std::time::Instant;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::cluster_record::{ClusterRecordFile, QuorumWitnessAssignment};
use forest_core::spec::server_config::ConfiguredServer;
use forest_core::streams::format_name_list;
use forest_host::supervisor::ChildProcessControlRequest;
use forest_jetstream::mover::format_causes;
use forest_jetstream::peer_remove::PeerRemover;

use self::decide::{
    ObservedQuorumWitnessState, QuorumWitnessAction, QuorumWitnessLaunchFacts, decide, decide_absent,
};
use super::binaries::auxiliary::AuxiliaryServerBinary;
use super::step::server_launch::{AuxiliaryServerControl, validate_and_stage};
use crate::config::AgentSettings;
use crate::host::blocking::run_blocking;
use crate::membership::inputs::MembershipPlanWithInputs;
use crate::membership::plan::QuorumWitnessPlan;
use crate::membership::start_order::wait_for_route_port;
use crate::nimsforest::streams::HOLDER_MANAGED_STREAMS;
use crate::node::nimsforest::role::DesiredNimsforestRole;
use crate::node::{
    ChildProcessName, DesiredRunSender, ObservedClusterMember, ObservedNodeState, ObservedShare,
};
use crate::placement::planner::PlacementPlanner;
use crate::placement::rules::witness_replicas;
use crate::placement::wish::Rule;
use crate::reconciler::steps::{
    ReconcileDecision, ReconcileStep, ReconcileStepCheckOutcome, ReconcileStepSyncStatus,
};
use crate::servers::engine::configured_engine;
use crate::servers::engine::launch_spec::ServerLaunchSpec;
use crate::servers::engine::nats_server::NatsServerEngine;
use crate::servers::engine::restart_request::RestartRequestFile;
use crate::servers::engine::server_options::LoadedServerOptionsFile;
use crate::servers::engine::version::BinaryVersionCache;
use crate::servers::reload::ServerReloader;
use crate::servers::witness;
use crate::share::client::ShareClient;
use crate::share::cluster_record::{ClusterRecordStore, describe_update};

mod decide;
mod meta_request;

const REMOVAL_CAUSE: &str = "the node was removed from the forest";

/// The reconcile step that runs or retires the witness server on this node. It sends the desired run state to the
/// reconciler, which forwards it to the supervisor.
#[derive(Clone)]
pub struct QuorumWitnessReconcileStep {
    settings: Arc<AgentSettings>,
    binary: AuxiliaryServerBinary,
    cluster_records: ClusterRecordStore,
    control: AuxiliaryServerControl,
    versions: BinaryVersionCache,
    remover: PeerRemover,
    /// `None` in a command that only checks.
    placement: Option<PlacementPlanner>,
}

/// The result of comparing the witness's actual and desired state.
struct QuorumWitnessCheckResult {
    /// `None` on a removed node, whose only action is to stop its witness.
    membership: Option<MembershipPlanWithInputs>,
    decision: ReconcileDecision<QuorumWitnessAction>,
}

impl QuorumWitnessReconcileStep {
    /// Creates the reconcile step that manages the witness server. `binary` is the witness's binary.
    #[must_use]
    pub fn new(
        share_client: &ShareClient,
        binary: AuxiliaryServerBinary,
        supervisor_tx: &DesiredRunSender,
        versions: &BinaryVersionCache,
        placement: Option<PlacementPlanner>,
    ) -> Self {
        let settings = Arc::clone(&share_client.settings);
        let cluster_records = ClusterRecordStore::new(share_client.clone());
        let remover = PeerRemover::default();
        let control = AuxiliaryServerControl::new(ChildProcessName::Witness, supervisor_tx.clone());
        let versions = versions.clone();
        Self { settings, binary, cluster_records, control, versions, remover, placement }
    }

    /// Compares the witness's actual state with its desired state. Blocks, but writes nothing.
    fn compare(&self, observed: &ObservedClusterMember) -> Result<QuorumWitnessCheckResult, Fault> {
        let mut actual = ObservedQuorumWitnessState {
            child: observed.witness,
            is_stop_requested: self.control.is_stop_requested(),
            has_store: observed.share.removed_at.is_none() && witness::has_local_files(&self.settings),
            streams_on_witness: replicas_to_move(observed),
            are_streams_unknown: observed.cluster.view.are_witness_replicas_unknown,
            run_state: QuorumWitnessLaunchFacts::default(),
        };

        if observed.share.removed_at.is_some() {
            let decision = decide_absent(&actual, REMOVAL_CAUSE);
            return Ok(QuorumWitnessCheckResult { membership: None, decision });
        }

        let membership = MembershipPlanWithInputs::collect(&self.settings, observed)?;
        let plan = &membership.plan.witness;
        if let QuorumWitnessPlan::Run(assignment) = plan {
            if let (Some(fault), None) = (&observed.start_blocker, observed.witness.pid) {
                return Err(fault.clone());
            }
            actual.run_state = self.actual_run_state(&membership, observed, assignment)?;
        }

        let decision = decide(plan, &actual);
        Ok(QuorumWitnessCheckResult { membership: Some(membership), decision })
    }

    /// Collects the actual state that matters for running the witness `assignment`.
    fn actual_run_state(
        &self,
        membership: &MembershipPlanWithInputs,
        observed: &ObservedClusterMember,
        assignment: &QuorumWitnessAssignment,
    ) -> Result<QuorumWitnessLaunchFacts, Fault> {
        if let Some(fault) = self.binary.pending_download(&observed.share)? {
            return Ok(QuorumWitnessLaunchFacts {
                binary_problem: Some(fault),
                ..QuorumWitnessLaunchFacts::default()
            });
        }

        // A running witness would keep running next to an incompatible engine.
        if !observed.witness.active {
            self.check_version_compatible()?;
        }

        let spec = self.launch_spec(membership, observed, assignment)?;
        let is_requested = self.control.is_run_requested(&spec.command);
        Ok(QuorumWitnessLaunchFacts {
            binary_problem: None,
            // A witness's store is created before its first start, so a running witness without this store is a
            // different one.
            is_other_witness: observed.witness.active
                && !witness::store_dir(&self.settings, &assignment.name).exists(),
            is_prepared: spec.is_written() && is_requested,
            reload_pid: match observed.witness.pid {
                Some(pid) if !spec.is_loaded() && self.is_reloadable(&spec) => Some(pid),
                _ => None,
            },
            restart_pid: self.pid_needing_restart(observed),
        })
    }

    /// Returns the witness's launch spec.
    fn launch_spec(
        &self,
        membership: &MembershipPlanWithInputs,
        observed: &ObservedClusterMember,
        assignment: &QuorumWitnessAssignment,
    ) -> Result<ServerLaunchSpec, Fault> {
        let (Some(key), Some(address)) = (observed.share.node_key(), observed.address()) else {
            return Err(Fault::new(
                Reason::SecretsMissing,
                "the cluster record or the node's address is no longer available",
            ));
        };
        let settings = &*self.settings;
        let inputs = witness::QuorumWitnessLaunchInputs {
            settings,
            binary: &self.binary.path,
            name: &assignment.name,
            key,
            address,
        };
        let version = self.versions.version_of(&self.binary.path, &NatsServerEngine)?;
        Ok(inputs
            .launch_spec(&membership.routes, &observed.share.server_options(settings)?.with_version(version)))
    }

    /// Returns whether the running witness would accept `spec` in a reload. Otherwise it waits for the engine's restart.
    fn is_reloadable(&self, spec: &ServerLaunchSpec) -> bool {
        let options = LoadedServerOptionsFile::new(&self.settings, &spec.config_path);
        options.changes_to(spec.config.text()).is_empty() && spec.keeps_listeners_and_user()
    }

    /// Checks that the witness's version can form a meta group with the engine.
    fn check_version_compatible(&self) -> Result<(), Fault> {
        let binary = &self.binary.path;
        configured_engine(&self.settings).check_server_compatible(&self.settings, &self.versions, binary)
    }

    /// Returns the witness's pid if it must be restarted, which is the case if:
    ///
    /// - it is hung, so that stopping it cannot affect the quorum, or
    /// - the operator requested a restart and the new engine is healthy. Until then the witness is needed for the
    ///   quorum.
    fn pid_needing_restart(&self, observed: &ObservedClusterMember) -> Option<u32> {
        if let Some(hang) = observed.witness.current_hang() {
            return Some(hang.pid);
        }
        let restart = RestartRequestFile::new(&self.settings).read()?;
        let is_engine_ready = observed.cluster.view.reported_leader.is_some()
            && observed.cluster.view.responding_pid == observed.engine.pid();
        // An election would make the start of NimsForest fail.
        let is_engine_ready = is_engine_ready
            && observed.nimsforest.is_ready_if_active(&self.settings, &observed.share, Instant::now());
        let is_engine_replaced =
            observed.engine.pid().is_some_and(|pid| pid != restart.engine) && is_engine_ready;
        observed.witness.pid.filter(|pid| is_engine_replaced && restart.witness == Some(*pid))
    }

    fn request_stop(&self, reason: &str) -> String {
        self.control.request_stop(reason);
        format!("stopping the witness: {reason}")
    }

    async fn configure_and_run(
        &self,
        membership: &MembershipPlanWithInputs,
        observed: &ObservedClusterMember,
        assignment: &QuorumWitnessAssignment,
    ) -> Result<String, Fault> {
        self.binary.download_if_needed(&observed.share).await?;
        let spec = self.launch_spec(membership, observed, assignment)?;
        let settings = Arc::clone(&self.settings);
        let name = assignment.name.clone();
        run_blocking(move || witness::create_store(&settings, &name)).await?;
        validate_and_stage(&spec, &self.settings, &observed.share).await?;
        if !observed.witness.active {
            wait_for_route_port(self.settings.listen.cluster).await;
        }
        self.control.request_run(&spec.command);
        Ok(format!("running witness {}", assignment.name))
    }

    /// Moves stream replicas off the witness `name`.
    async fn move_replicas_off_witness(
        &self,
        observed: &ObservedClusterMember,
        name: &str,
    ) -> Result<String, Fault> {
        let Some(placement) = &self.placement else {
            return Err(Fault::new(Reason::StreamOnWitness, "only the daemon can move streams"));
        };
        // Counting no node would leave each stream with one replica.
        let Some(group) = &observed.cluster.view.meta_group else {
            let message =
                format!("the streams stay on the witness {name} until the meta leader lists the nodes");
            return Err(Fault::new(Reason::StreamOnWitness, message));
        };
        let nodes = group.members.iter().filter(|member| member.current && member.name != name).count();
        let streams = replicas_to_move(observed);

        let wishes = witness_replicas::wishes(&streams, name, nodes);
        let unfulfilled = placement.fulfil(Rule::WitnessReplicas, wishes).await;
        if !unfulfilled.is_empty() {
            let message =
                format!("failed to move streams off the witness {name}: {}", format_causes(&unfulfilled));
            return Err(Fault::new(Reason::StreamOnWitness, message));
        }
        Ok(format!("moved {} off the witness", format_name_list(&streams)))
    }

    /// Applies `change` to the cluster record. Returns `summary`, or says that nothing was written.
    async fn update_cluster_record(
        &self,
        share: &ObservedShare,
        summary: &str,
        change: impl Fn(&ClusterRecordFile) -> Option<ClusterRecordFile> + Send + 'static,
    ) -> Result<String, Fault> {
        let Some(dir) = &share.dir else {
            return Err(Fault::new(Reason::WitnessDown, "the share directory is no longer available"));
        };
        Ok(describe_update(self.cluster_records.update(dir, change).await?, summary))
    }
}

/// Returns the streams to move off the local witness. NimsForest's streams are excluded while a node is leaving,
/// because the node that runs NimsForest moves them, possibly through the witness.
fn replicas_to_move(observed: &ObservedClusterMember) -> Vec<String> {
    let record = observed.share.cluster_record();
    // A leaving node scales streams up to move them, which may put a replica on a remaining witness for a moment.
    let is_other_node_evacuating = record.is_some_and(|record| {
        record.leaving.as_ref().is_some_and(|leaving| {
            leaving.witness.is_none()
                && record.witness.as_ref().is_some_and(|witness| witness.node != leaving.node)
        })
    });
    if is_other_node_evacuating {
        return Vec::new();
    }

    let uses_leader_lease = !matches!(
        observed.nimsforest.failover_status.desired_role(),
        DesiredNimsforestRole::Unknown | DesiredNimsforestRole::Founder
    );
    let moved_by_nimsforest_node = uses_leader_lease && record.is_some_and(|record| record.leaving.is_some());
    let replicas = observed.cluster.view.witness_replicas.iter();
    replicas
        .filter(|replica| !moved_by_nimsforest_node || !HOLDER_MANAGED_STREAMS.contains(&replica.as_str()))
        .cloned()
        .collect()
}

impl ReconcileStep for QuorumWitnessReconcileStep {
    type Inputs = ObservedClusterMember;

    fn select_inputs(observed: &ObservedNodeState) -> Self::Inputs {
        observed.cluster_member()
    }

    async fn check(self, observed: ObservedClusterMember) -> ReconcileStepCheckOutcome {
        if let Some(fault) = self.cluster_records.id_conflict(&observed).await {
            // A cloned machine must not run the witness either.
            let is_stopped = !observed.witness.active || self.control.is_stop_requested();
            return if is_stopped { Err(fault) } else { Ok(ReconcileStepSyncStatus::Drifted(fault)) }.into();
        }
        run_blocking(move || Result::from(self.compare(&observed)?.decision)).await.into()
    }

    async fn apply(self, observed: ObservedClusterMember) -> Result<String, Fault> {
        if observed.share.removed_at.is_none()
            && let Some(fault) = self.cluster_records.id_conflict(&observed).await
        {
            self.request_stop(&fault.message);
            return Err(fault);
        }

        let step = self.clone();
        let observed_copy = observed.clone();
        let comparison = run_blocking(move || step.compare(&observed_copy)).await?;
        let action = match comparison.decision {
            ReconcileDecision::Pending(_, action) => action,
            ReconcileDecision::InSync(detail) => return Ok(detail),
            ReconcileDecision::Waiting(fault) => return Err(fault),
        };

        let node = self.settings.node.clone();
        let share = &observed.share;
        let Some(membership) = comparison.membership else { return Ok(self.request_stop(REMOVAL_CAUSE)) };
        match action {
            QuorumWitnessAction::Stop(cause) => Ok(self.request_stop(&cause)),
            QuorumWitnessAction::DeleteStores => {
                let settings = Arc::clone(&self.settings);
                run_blocking(move || witness::delete_stores(&settings)).await?;
                Ok("deleted the stores of this node's previous witnesses".to_owned())
            }
            QuorumWitnessAction::Reload(assignment, pid) => {
                let spec = self.launch_spec(&membership, &observed, &assignment)?;
                ServerReloader::new(&self.settings, ConfiguredServer::Witness, pid)
                    .load_staged_config(spec)
                    .await?;
                Ok(format!("reloaded the configuration of the witness (pid {pid})"))
            }
            QuorumWitnessAction::Restart(pid) => {
                self.control.send(ChildProcessControlRequest::Replace { pid });
                Ok(format!("restarting the witness (pid {pid})"))
            }
            QuorumWitnessAction::MoveReplicas(name) => self.move_replicas_off_witness(&observed, &name).await,
            QuorumWitnessAction::AssignToSelf => {
                let summary = "assigned the witness to this node";
                self.update_cluster_record(share, summary, move |file| file.assign_witness(&node)).await
            }
            QuorumWitnessAction::BootstrapWithWitness(bootstrap_peer) => {
                let summary = "stopped waiting for a bootstrap peer; bootstrapping with a witness instead";
                let fall_back = move |file: &ClusterRecordFile| {
                    file.fall_back_to_witness(&node, bootstrap_peer.as_deref())
                };
                self.update_cluster_record(share, summary, fall_back).await
            }
            QuorumWitnessAction::Retire(name) => {
                let summary = format!("marked witness {name} as retiring");
                self.update_cluster_record(share, &summary, move |file| file.retire_witness(&name)).await
            }
            QuorumWitnessAction::Unassign(name) => {
                let summary = format!("removed the assignment of witness {name}");
                let unassign = move |file: &ClusterRecordFile| {
                    file.unassign_witness(&name).or_else(|| file.clear_leaving_witness(&name))
                };
                self.update_cluster_record(share, &summary, unassign).await
            }
            QuorumWitnessAction::Run(assignment) => {
                self.configure_and_run(&membership, &observed, &assignment).await
            }
            QuorumWitnessAction::SendMetaRequest(request, name) => {
                self.send_meta_request(&membership, &observed, request, &name).await
            }
        }
    }
}

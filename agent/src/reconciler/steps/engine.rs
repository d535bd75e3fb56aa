//! Step `engine`: sends the engine's supervisor the command to run, with a validated configuration.
//!
//! The submodules compute the desired state, collect the actual state, decide the next action with a pure function, and
//! apply that action.

use std::sync::Arc;

use forest_basics::fault::Fault;
use forest_host::supervisor::ChildProcessControlRequest;
use parking_lot::Mutex;

use self::action::EngineProcessAction;
use self::decide::{EngineFactToPersist, EngineReconcileState, decide};
use self::desired::DesiredEngine;
use self::store_options::RunningEngineStore;
use super::StepRequest;
use super::binaries::auxiliary::AuxiliaryServerBinary;
use crate::config::AgentSettings;
use crate::host::blocking::run_blocking;
use crate::membership::join_marker::JoinMarkerFile;
use crate::membership::planned_restart::PlannedRestartCoordinator;
use crate::nimsforest::streams::output_leaders;
use crate::node::{
    ChildProcessName, DesiredRunSender, LaunchComparison, ObservedClusterMember, ObservedNodeState,
    ObservedStateUpdate,
};
use crate::reconciler::steps::{
    ReconcileDecision, ReconcileStep, ReconcileStepCheckOutcome, ReconcileStepSyncStatus,
};
use crate::servers::engine::downgrade_guard::StoreDowngradeGuard;
use crate::servers::engine::restart_request::RestartRequestFile;
use crate::servers::engine::store::encryption;
use crate::servers::engine::version::BinaryVersionCache;
use crate::share::client::ShareClient;
use crate::share::cluster_record::ClusterRecordStore;

mod action;
mod actual;
mod apply;
mod binaries;
mod decide;
mod desired;
mod release;
mod restart;
mod server_options;
mod store_options;

/// The reconcile step that keeps the engine configured and running. It sends the desired run state to the reconciler,
/// which forwards it to the supervisor.
#[derive(Clone)]
pub struct EngineReconcileStep {
    settings: Arc<AgentSettings>,
    /// The nats-server beside NimsForest.
    standby_binary: Option<AuxiliaryServerBinary>,
    cluster_records: ClusterRecordStore,
    supervisor_tx: DesiredRunSender,
    downgrade_guard: StoreDowngradeGuard,
    versions: BinaryVersionCache,
    /// `None` in a command that only checks.
    restarts: Option<PlannedRestartCoordinator>,
    state: Arc<Mutex<EngineReconcileState>>,
}

/// The result of comparing the engine with its desired state.
struct EngineComparison {
    desired: DesiredEngine,
    decision: ReconcileDecision<EngineProcessAction>,
    /// The facts to persist for later runs of the agent.
    updates: Vec<EngineFactToPersist>,
    launch: Option<LaunchComparison>,
}

impl EngineReconcileStep {
    /// Creates the step. `restarts` protects streams and consumers during the restarts that it decides on itself.
    pub fn new(
        share_client: &ShareClient,
        standby_binary: Option<AuxiliaryServerBinary>,
        supervisor_tx: &DesiredRunSender,
        versions: &BinaryVersionCache,
        restarts: Option<PlannedRestartCoordinator>,
    ) -> Self {
        Self {
            settings: Arc::clone(&share_client.settings),
            standby_binary,
            cluster_records: ClusterRecordStore::new(share_client.clone()),
            supervisor_tx: supervisor_tx.clone(),
            downgrade_guard: StoreDowngradeGuard::for_engine(&share_client.settings, versions),
            versions: versions.clone(),
            restarts,
            state: Arc::default(),
        }
    }

    async fn prepare_restart(&self) {
        if let Some(restarts) = &self.restarts {
            restarts.prepare_unattended().await;
            output_leaders::hand_over_before_stop(&self.settings, &restarts.context.observed).await;
        }
    }

    fn request_run(&self, request: ChildProcessControlRequest) {
        // Sending fails only while the agent is shutting down.
        let _ = self.supervisor_tx.send((ChildProcessName::Engine, request));
    }

    /// Returns the engine's desired state, the action needed to reach it and the state updates to persist. Blocks, but
    /// writes nothing.
    fn compare(
        &self,
        observed: &ObservedClusterMember,
        id_conflict: Option<Fault>,
    ) -> Result<EngineComparison, Fault> {
        let desired = match id_conflict {
            Some(fault) => DesiredEngine::StopWithFault(fault),
            None => self.desired_state(observed)?,
        };
        let inputs = self.collect_inputs(observed, &desired)?;
        let (decision, updates) = decide(&inputs, &desired, &self.state.lock());
        Ok(EngineComparison { desired, decision, updates, launch: inputs.launch_comparison() })
    }

    /// Fails if the engine or the witness runs with options that only a restart can bring up to date.
    async fn require_current_options(
        &self,
        store: Option<RunningEngineStore>,
        observed: &ObservedClusterMember,
    ) -> Result<(), Fault> {
        let settings = Arc::clone(&self.settings);
        let is_witness_running = observed.witness.pid.is_some();
        run_blocking(move || {
            if let Some(store) = store
                && let Some(fault) = store.restart_needed_fault(&settings)
            {
                return Err(fault);
            }
            if is_witness_running && let Some(fault) = server_options::witness_restart_fault(&settings) {
                return Err(fault);
            }
            Ok(())
        })
        .await
    }

    /// Persists a fact about the engine, such as its version, for later runs of the agent.
    fn persist(&self, update: EngineFactToPersist) -> Result<(), Fault> {
        let settings = &*self.settings;
        match update {
            EngineFactToPersist::JoinPhase(bootstrap_id, phase) => {
                JoinMarkerFile::new(settings).write_phase(&bootstrap_id, phase)
            }
            EngineFactToPersist::LaunchDigest(pid, digest) => digest.record(pid),
            EngineFactToPersist::RestartCompleted => RestartRequestFile::new(settings).remove(),
            EngineFactToPersist::Version(version) => self.downgrade_guard.record_running(version),
        }
    }
}

impl ReconcileStep for EngineReconcileStep {
    type Inputs = ObservedClusterMember;

    fn select_inputs(observed: &ObservedNodeState) -> Self::Inputs {
        observed.cluster_member()
    }

    async fn check(self, observed: ObservedClusterMember) -> ReconcileStepCheckOutcome {
        let id_conflict = self.cluster_records.id_conflict(&observed).await;
        let step = self.clone();
        let observed_copy = observed.clone();
        let store = RunningEngineStore::observe(&self.settings, &observed);
        let comparison = run_blocking(move || step.compare(&observed_copy, id_conflict)).await;
        let (mut result, updates, launch) = match comparison {
            Ok(EngineComparison { decision, updates, launch, .. }) => (decision.into(), updates, launch),
            Err(fault) => (Err(fault), Vec::new(), None),
        };

        let is_responding = observed.responding_engine_pid().is_some();
        let is_config_loaded = is_responding && matches!(result, Ok(ReconcileStepSyncStatus::InSync(_)));
        // Report changed store options last, so that they do not hold up a reload.
        if is_config_loaded && let Err(fault) = self.require_current_options(store, &observed).await {
            result = Err(fault);
        }

        let mut observed_updates = vec![ObservedStateUpdate::EngineLaunch(launch)];
        if let Ok((download, identity)) = self.inspect_standby_binary(&observed).await {
            observed_updates.extend(identity.map(ObservedStateUpdate::StandbyBinary));
            // An upgrade changes the configured digest while nothing else has to be done.
            if let (Some(fault), Ok(ReconcileStepSyncStatus::InSync(_))) = (download, &result) {
                result = Ok(ReconcileStepSyncStatus::Drifted(fault));
            }
        }

        let config_state = server_options::config_state(&result, is_responding);
        let config_progress = config_state.and_then(|state| observed.share.server_config_progress(state));
        observed_updates.push(ObservedStateUpdate::EngineConfig(config_progress));
        let outcome = ReconcileStepCheckOutcome::new(result, observed_updates);
        outcome.with_persist(move || {
            for update in updates {
                self.persist(update)?;
            }

            // A server that reports its store has opened it, so the key in its configuration is the right one.
            let has_opened_store = is_config_loaded && store.is_some();
            let proven =
                if has_opened_store { observed.share.server_options(&self.settings).ok() } else { None };
            encryption::update_record(
                &self.settings,
                proven.and_then(|node| node.options.encryption_digest()),
            )?;

            if let Some(store) = store {
                store.persist(&self.settings)?;
            }
            Ok(Vec::new())
        })
    }

    async fn apply(self, observed: ObservedClusterMember) -> Result<String, Fault> {
        self.run_apply(observed).await
    }

    fn after_change(before: &ObservedNodeState, after: &ObservedNodeState) -> Vec<StepRequest> {
        let config = before.written_config_counter;
        let binary = before.engine.binary_identity;
        let has_config_changed = config.is_some() && after.written_config_counter != config;
        let has_binary_changed = binary.is_some() && after.engine.binary_identity != binary;

        // The crashes of a previous binary or configuration are no reason to back off any longer.
        if has_config_changed || has_binary_changed {
            return vec![StepRequest::RetryServer(ChildProcessName::Engine)];
        }
        Vec::new()
    }
}

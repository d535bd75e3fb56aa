//! Applies the decision of the `engine` step.

use std::time::Instant;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::cluster_record::ClusterRecordFile;
use forest_core::spec::server_config::ConfiguredServer;
use forest_host::supervisor::ChildProcessControlRequest;

use super::action::EngineProcessAction;
use super::decide::EngineRunOrStopRequest;
use super::desired::{DesiredEngine, EngineRunSpec};
use super::store_options::RunningEngineStore;
use super::{EngineComparison, EngineReconcileStep};
use crate::host::blocking::run_blocking;
use crate::host::state_file::StateFileKind;
use crate::membership::client_gate::ClientAdmissionGate;
use crate::membership::join_marker::JoinMarkerFile;
use crate::membership::plan::complete_join;
use crate::membership::start_order::wait_for_route_port;
use crate::nimsforest::process::planned_stop;
use crate::node::{ObservedClusterMember, ObservedShare};
use crate::reconciler::steps::ReconcileDecision;
use crate::reconciler::steps::step::server_launch::validate_and_stage;
use crate::servers::engine::nats_server::NatsServerEngine;
use crate::servers::engine::store::options_file::StoreOptionsFile;
use crate::servers::engine::{configured_engine, lame_duck};
use crate::servers::reload::ServerReloader;
use crate::share::cluster_record::describe_update;

impl EngineReconcileStep {
    pub(super) async fn run_apply(self, observed: ObservedClusterMember) -> Result<String, Fault> {
        let id_conflict = self.cluster_records.id_conflict(&observed).await;
        if id_conflict.is_none()
            && let Some(standby_binary) = &self.standby_binary
        {
            // Ignore a failed download here, because the next check reports the missing binary.
            let _ = standby_binary.download_if_needed(&observed.share).await;
        }

        let step = self.clone();
        let observed_copy = observed.clone();
        let EngineComparison { desired, decision, .. } =
            run_blocking(move || step.compare(&observed_copy, id_conflict)).await?;
        let action = match decision {
            ReconcileDecision::Pending(_, action) => action,
            ReconcileDecision::InSync(detail) => return Ok(detail),
            ReconcileDecision::Waiting(fault) => return Err(fault),
        };

        match desired {
            DesiredEngine::Stop(cause) => {
                self.request_stop(&cause);
                Ok(format!("stopping the engine: {cause}"))
            }
            DesiredEngine::LameDuckStop(cause) => {
                if let Some(pid) = observed.engine.pid()
                    && observed.engine.runs_generated_config(&self.settings)
                {
                    planned_stop::hold_webhooks_until_exit(&observed.nimsforest.webhooks, pid).await;
                    lame_duck::shut_down(pid, &StateFileKind::Logs.path(&self.settings).join("engine.log"))
                        .await;
                }
                self.request_stop(&cause);
                Ok(format!("stopping the engine after lame duck mode: {cause}"))
            }
            DesiredEngine::DoNotStart(fault) | DesiredEngine::StopWithFault(fault) => {
                self.request_stop(&fault.message);
                Err(fault)
            }
            DesiredEngine::AcquireJoinSlot(stale_slots, expected_voters) => {
                let node = self.settings.node.clone();
                let take_slot = move |file: &ClusterRecordFile| {
                    file.acquire_join_slot(&node, expected_voters, &stale_slots)
                };
                let holder = if self.update_cluster_record(&observed.share, take_slot).await? {
                    "this node"
                } else {
                    "another node"
                };
                Ok(format!("{holder} holds the slot to join the meta group"))
            }
            DesiredEngine::BecomeBootstrapPeer => {
                let node = self.settings.node.clone();
                let is_bootstrap_peer = self
                    .update_cluster_record(&observed.share, move |file| file.set_bootstrap_peer(&node))
                    .await?;
                let holder = if is_bootstrap_peer { "this node" } else { "another server" };
                Ok(format!("{holder} bootstraps the meta group together with the first node"))
            }
            DesiredEngine::Run(run) if run.releases_join_slot => {
                self.finish_joining(*run, action, &observed).await
            }
            DesiredEngine::Run(run) if !run.expired_grants.is_empty() => {
                let nodes = run.expired_grants.clone();
                let summary = format!("withdrew the unused join slots of {}", nodes.join(", "));
                self.configure_and_run(*run, action, &observed).await?;
                let was_written = self
                    .update_cluster_record(&observed.share, move |file| file.withdraw_granted_slots(&nodes))
                    .await?;
                Ok(describe_update(was_written, &summary))
            }
            DesiredEngine::Run(run) => self.configure_and_run(*run, action, &observed).await,
        }
    }

    /// Gives the engine the configuration of a member, and releases this node's join slot.
    async fn finish_joining(
        &self,
        run: EngineRunSpec,
        action: EngineProcessAction,
        observed: &ObservedClusterMember,
    ) -> Result<String, Fault> {
        let node = self.settings.node.clone();
        let nodes = observed.share.peers().node_ids();
        let group = observed.cluster.view.meta_group.clone();
        let keeps_process =
            matches!(action, EngineProcessAction::FollowDesiredState | EngineProcessAction::Reload(..));
        let configure = self.configure_and_run(run, action, observed);
        let release = self.update_cluster_record(&observed.share, move |file| {
            complete_join(file, &node, &nodes, group.as_ref())
        });

        // The release never comes first, so that an unwritable share does not keep the engine from its peers. Other nodes
        // need not wait for a reload, but the slot also keeps them from restarting together with this one.
        let (configured, released) =
            if keeps_process { tokio::join!(configure, release) } else { (configure.await, release.await) };
        released.and(configured)
    }

    fn request_stop(&self, cause: &str) {
        self.state.lock().last_request = Some(EngineRunOrStopRequest::Stop);
        self.request_run(ChildProcessControlRequest::Stop { reason: cause.to_owned() });
    }

    /// Applies `change` to the cluster record. Returns whether the change was written.
    pub(super) async fn update_cluster_record(
        &self,
        share: &ObservedShare,
        change: impl Fn(&ClusterRecordFile) -> Option<ClusterRecordFile> + Send + 'static,
    ) -> Result<bool, Fault> {
        let Some(dir) = &share.dir else {
            return Err(Fault::new(Reason::WaitsForFounder, "the share directory is no longer available"));
        };
        self.cluster_records.update(dir, change).await
    }

    /// Validates and stages the engine's configuration, requests a run from the supervisor, and then performs `action`.
    async fn configure_and_run(
        &self,
        run: EngineRunSpec,
        action: EngineProcessAction,
        observed: &ObservedClusterMember,
    ) -> Result<String, Fault> {
        let step = self.clone();
        let store = RunningEngineStore::observe(&self.settings, observed);
        let run = run_blocking(move || step.prepare_start(run, store)).await?;
        if run.is_nats_server() {
            validate_and_stage(&run.spec, &self.settings, &observed.share).await?;
        }
        let spec = run.spec;

        if let (None, Some(founder)) = (observed.engine.pid(), run.start_after) {
            wait_for_route_port(founder).await;
        }
        self.state.lock().last_request = Some(EngineRunOrStopRequest::Run(Box::new(spec.clone())));
        self.request_run(ChildProcessControlRequest::Run(spec.command.clone()));

        match action {
            EngineProcessAction::FollowDesiredState => {
                Ok(format!("running the engine with config {}", spec.config_path.display()))
            }
            EngineProcessAction::Reload(pid) => {
                self.state.lock().last_reload_at = Some(Instant::now());
                ServerReloader::new(&self.settings, ConfiguredServer::Engine, pid)
                    .load_staged_config(spec)
                    .await?;
                Ok(format!("reloaded the configuration of the engine (pid {pid})"))
            }
            EngineProcessAction::Restart(restart) => self.restart(observed, restart).await,
            EngineProcessAction::Release(pid) => {
                let result = self.release(pid, observed).await?;
                self.state.lock().last_request_for_pid = Some((pid, Instant::now()));
                Ok(result)
            }
            EngineProcessAction::Replace(pid, cause) => {
                self.request_run(ChildProcessControlRequest::ExpectExit { pid });
                self.request_run(ChildProcessControlRequest::Replace { pid });
                self.state.lock().last_request_for_pid = Some((pid, Instant::now()));
                Ok(format!("restarting the engine (pid {pid}): {cause}"))
            }
        }
    }

    /// Persists the state that must exist before the engine starts.
    fn prepare_start(
        &self,
        run: EngineRunSpec,
        store: Option<RunningEngineStore>,
    ) -> Result<EngineRunSpec, Fault> {
        let program =
            if run.is_nats_server() { &NatsServerEngine } else { configured_engine(&self.settings) };
        // An old server may reject the configuration, which would hide the real cause.
        if let Err(fault) = self.versions.require_supported(&run.spec.command.binary, program)
            && fault.reason == Reason::EngineUnsupported
        {
            return Err(fault);
        }

        if let Some((bootstrap_id, phase)) = &run.join_marker {
            JoinMarkerFile::new(&self.settings).write_phase(bootstrap_id, *phase)?;
        }
        if !run.is_nats_server() {
            run.spec.write()?;
            return Ok(run);
        }

        if let Some(store) = store {
            store.persist(&self.settings)?;
        }
        StoreOptionsFile::new(&self.settings).ensure_exists()?;
        // The configuration may include the client gate file, so it must exist.
        ClientAdmissionGate::new(&self.settings).ensure_file()?;
        Ok(run)
    }
}

//! Restarts the engine, either at the operator's request or because it is hung or its store has failed.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::wait::Poller;
use forest_core::cluster_record::ClusterRecordFile;
use forest_core::nats::monitor::Jsz;
use forest_core::streams::DataSafetyPlan;
use forest_host::engine_dir::EngineOwnedDir;
use forest_host::service_user::ServiceUser;
use forest_host::supervisor::ChildProcessControlRequest;
use forest_jetstream::monitor::MonitoringClient;
use jiff::Timestamp;

use super::EngineReconcileStep;
use super::server_options::witness_restart_fault;
use crate::host::blocking::run_blocking;
use crate::host::state_file::StateFileKind;
use crate::membership::gate::NodeGate;
use crate::membership::inputs::MembershipPlanWithInputs;
use crate::membership::restart_order::{RollingRestartAction, RollingRestartInputs, next_restart_action};
use crate::nimsforest::process::planned_stop::{self, NextStart};
use crate::node::{DetectedServerHang, NatsServerHangKind, ObservedClusterMember};
use crate::servers::engine::config_files::staged_path;
use crate::servers::engine::lame_duck;
use crate::servers::engine::restart_request::{EngineRestartRequest, RestartRequestFile};
use crate::servers::engine::version::runs_different_binary;
use crate::servers::witness;
use crate::timeouts::QUICK_REQUEST_TIMEOUT;

/// Maximum wait for the restarted engine to become ready, before other nodes may restart theirs. It is longer than an
/// election.
const RESTART_TIMEOUT: Duration = Duration::from_secs(45);
/// Maximum wait for the restarted engine's replicas to make progress.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum wait for them in all. Other nodes ignore an older join slot, and the step must release it before its own timeout.
const SLOT_HOLD_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A pending restart of the engine.
#[derive(Debug, Clone)]
pub(super) struct PendingEngineRestart {
    pid: u32,
    /// The failure that requires the engine restart, or `None` if the operator requested it.
    hang_kind: Option<NatsServerHangKind>,
    /// Whether the engine restart may proceed now or must wait for other nodes.
    pub(super) action: RollingRestartAction,
    /// The fault that is reported while the engine restart is pending.
    pub(super) fault: Fault,
}

impl PendingEngineRestart {
    /// Returns an operator-requested restart of the process `pid`.
    pub(super) fn requested(pid: u32) -> Self {
        let fault = Fault::new(Reason::EngineStarting, "a restart of the engine was requested");
        Self { pid, hang_kind: None, action: RollingRestartAction::Restart, fault }
    }
}

pub(super) struct EngineRestartStatus {
    pub(super) pending: Option<PendingEngineRestart>,
    /// Whether a restart that the operator requested has completed.
    pub(super) is_request_complete: bool,
}

impl EngineReconcileStep {
    /// Returns whether the engine must restart, on request or because it hangs. Writes nothing.
    pub(super) fn restart_status(
        &self,
        observed: &ObservedClusterMember,
    ) -> Result<EngineRestartStatus, Fault> {
        let request = RestartRequestFile::new(&self.settings).read();
        if let Some(pid) =
            observed.engine.pid().filter(|pid| request.as_ref().is_some_and(|restart| restart.engine == *pid))
        {
            let pending = Some(PendingEngineRestart::requested(pid));
            return Ok(EngineRestartStatus { pending, is_request_complete: false });
        }

        if let Some(hang) = observed.engine.process.current_hang() {
            let action = self.schedule_restart(observed, &hang)?;
            let hang_fault = hang.fault(self.settings.hung_after);
            let fault = match &action {
                RollingRestartAction::Wait(blocker) => {
                    Fault::new(hang_fault.reason, format!("{}; {blocker}", hang_fault.message)).mark_public()
                }
                _ => hang_fault,
            };
            let pending =
                Some(PendingEngineRestart { pid: hang.pid, hang_kind: Some(hang.kind), action, fault });
            return Ok(EngineRestartStatus { pending, is_request_complete: false });
        }

        let is_witness_replaced = |restart: &EngineRestartRequest| {
            restart.witness.is_none() || restart.witness != observed.witness.pid
        };
        let is_request_complete =
            observed.engine.pid().is_some() && request.as_ref().is_some_and(is_witness_replaced);
        Ok(EngineRestartStatus { pending: None, is_request_complete })
    }

    /// Decides when to restart a hung engine. An unresponsive engine restarts at once because it is already down. Any
    /// other may still be needed for the quorum.
    fn schedule_restart(
        &self,
        observed: &ObservedClusterMember,
        hang: &DetectedServerHang,
    ) -> Result<RollingRestartAction, Fault> {
        if hang.kind == NatsServerHangKind::Unresponsive {
            return Ok(RollingRestartAction::Restart);
        }
        let membership = MembershipPlanWithInputs::collect(&self.settings, observed)?;
        Ok(next_restart_action(&RollingRestartInputs {
            local_node: self.settings.node.as_str(),
            nodes: &membership.nodes,
            join_slots: observed.share.join_slots(),
            stale_slot_holders: &observed.cluster.join_slot_tracker.expired(Instant::now()),
            is_fresh: observed.share.is_fresh(&self.settings),
            follows_leader: observed.cluster.view.reported_leader.is_some(),
            group: observed.cluster.view.meta_group.as_ref(),
            api_unreachable: hang.kind == NatsServerHangKind::ApiUnreachable,
            fully_routed: observed.cluster.has_all_routes,
            waited: hang.since.elapsed(),
            unix_time: u64::try_from(Timestamp::now().as_second()).unwrap_or_default(),
        }))
    }

    /// Restarts the engine by stopping its process. The supervisor already has the command and starts the next one.
    pub(super) async fn restart(
        &self,
        observed: &ObservedClusterMember,
        pending: PendingEngineRestart,
    ) -> Result<String, Fault> {
        let PendingEngineRestart { pid, hang_kind, action, .. } = pending;
        match hang_kind {
            None => {
                let restart =
                    EngineRestartRequest { engine: pid, witness: self.outdated_witness_pid(observed) };
                let file = RestartRequestFile::new(&self.settings);
                run_blocking(move || file.write(&restart)).await?;
                if let Some(restarts) = &self.restarts
                    && observed.nimsforest.runs.pid() == Some(pid)
                {
                    planned_stop::prepare_stop(&restarts.context, pid, &NextStart::InPlace).await;
                } else {
                    planned_stop::hold_webhooks_until_exit(&observed.nimsforest.webhooks, pid).await;
                }
                self.request_run(ChildProcessControlRequest::ExpectExit { pid });
                self.stop_process(pid, observed.engine.runs_generated_config(&self.settings)).await;
                Ok(format!("restarting the engine (pid {pid}) as requested"))
            }
            Some(NatsServerHangKind::Unresponsive) => {
                self.stop_process(pid, false).await;
                Ok(format!("restarting the engine (pid {pid}) because it stopped responding"))
            }
            Some(hang_kind) => self.restart_after_jetstream_failure(observed, pid, hang_kind, action).await,
        }
    }

    /// Returns the witness's pid if a restart would change its binary, user or configuration. It is not restarted
    /// otherwise, because each restart may cause an election.
    fn outdated_witness_pid(&self, observed: &ObservedClusterMember) -> Option<u32> {
        let account = ServiceUser::lookup(self.settings.engine.user.as_deref()).ok()?;
        let user = account.map_or_else(|| rustix::process::geteuid().as_raw(), |account| account.uid);
        let is_current = |pid| {
            !runs_different_binary(pid, &self.settings.auxiliary_binary().path)
                && std::fs::metadata(format!("/proc/{pid}")).is_ok_and(|process| process.uid() == user)
                && witness_restart_fault(&self.settings).is_none()
                && !staged_path(&witness::config_path(&self.settings)).exists()
        };
        observed.witness.pid.filter(|pid| !is_current(*pid))
    }

    async fn restart_after_jetstream_failure(
        &self,
        observed: &ObservedClusterMember,
        pid: u32,
        hang_kind: NatsServerHangKind,
        action: RollingRestartAction,
    ) -> Result<String, Fault> {
        let dir = self.settings.engine.data_dir.clone();
        run_blocking(move || test_writable(&dir)).await?;

        let node = self.settings.node.clone();
        let mut holds_slot = observed.share.join_slots().iter().any(|slot| slot.node == node.as_str());
        if let RollingRestartAction::AcquireSlot(stale_slots) = action {
            // Only in this case does the server still run replicas, which may be the last intact ones.
            if let Some(restarts) = &self.restarts
                && hang_kind == NatsServerHangKind::ApiUnreachable
            {
                restarts.gate.require_intact_peers().await?;
            }
            let take_slot = move |file: &ClusterRecordFile| file.acquire_join_slot(&node, None, &stale_slots);
            if !self.update_cluster_record(&observed.share, take_slot).await? {
                return Ok("engine restart postponed: another node is joining or restarting".to_owned());
            }
            holds_slot = true;
        }

        let use_lame_duck =
            matches!(hang_kind, NatsServerHangKind::StoreFailed | NatsServerHangKind::ApiUnreachable)
                && observed.engine.runs_generated_config(&self.settings);
        if hang_kind != NatsServerHangKind::ApiUnreachable {
            self.prepare_restart().await;
        }
        if holds_slot
            && let Some(restarts) = &self.restarts
            && let Err(fault) = restarts.gate.open(&DataSafetyPlan::default(), false).await
        {
            tracing::warn!(cause = fault.message, "restarting the engine although its gate is not on disk");
        }

        self.stop_process(pid, use_lame_duck).await;
        self.wait_until_restarted(pid, observed.cluster.view.reported_leader.is_some()).await;

        if holds_slot {
            // The next node restarts as soon as the slot is free.
            if let Some(restarts) = &self.restarts
                && let Err(fault) = check_gate_while_holding_slot(&restarts.gate).await
            {
                tracing::warn!(
                    cause = fault.message,
                    "releasing the restart slot although the node has not passed its gate"
                );
            }
            let node = self.settings.node.clone();
            self.update_cluster_record(&observed.share, move |file| file.release_join_slot(&node)).await?;
        }
        Ok(format!("restarted the engine (pid {pid}) because its JetStream was not working"))
    }

    /// Stops the engine process, killing it if necessary. With `use_lame_duck`, it first enters lame duck mode so that
    /// clients can move.
    async fn stop_process(&self, pid: u32, use_lame_duck: bool) {
        let log = StateFileKind::Logs.path(&self.settings).join("engine.log");
        if !(use_lame_duck && lame_duck::shut_down(pid, &log).await) {
            self.request_run(ChildProcessControlRequest::Replace { pid });
        }
    }

    /// Waits until a process other than `pid` serves JetStream and, if `requires_leader` is set, has a meta leader. The
    /// wait is limited, because a large store takes a long time to load.
    async fn wait_until_restarted(&self, pid: u32, requires_leader: bool) {
        let Ok(monitor) = MonitoringClient::new(QUICK_REQUEST_TIMEOUT) else { return };
        let is_serving = |jsz: Jsz| {
            !jsz.disabled
                && (!requires_leader || jsz.meta_cluster.is_some_and(|meta| !meta.leader.is_empty()))
        };
        let has_restarted = || async {
            !lame_duck::is_alive(pid) && monitor.jsz(self.settings.listen.monitor).await.is_ok_and(is_serving)
        };
        Poller::new(RESTART_TIMEOUT, POLL_INTERVAL).until_true(has_restarted).await;
    }
}

async fn check_gate_while_holding_slot(gate: &NodeGate) -> Result<(), Fault> {
    match tokio::time::timeout(SLOT_HOLD_TIMEOUT, gate.check(CATCH_UP_TIMEOUT, drop)).await {
        Ok(result) => result,
        Err(_) => Err(Fault::new(Reason::ReplicasBehind, "the replicas are still catching up")),
    }
}

/// Tests that the store directory is writable, leaving no file behind.
fn test_writable(dir: &Path) -> Result<(), Fault> {
    EngineOwnedDir::test_write(dir).map_err(|err| {
        let message = format!(
            "cannot restart the engine after a store failure: {} is still not writable: {err}",
            dir.display()
        );
        Fault::new(Reason::EngineStore, message)
    })
}

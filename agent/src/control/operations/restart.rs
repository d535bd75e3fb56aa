//! `Restart`: moves memory streams to other nodes, persists the request to restart the engine with the current
//! configuration, and waits until the new process is healthy and has passed the gate. The `engine` step drains the
//! clients first. This is how a new engine binary is put into service. This module also prepares the node for a reboot.

use std::time::Duration;

use forest_basics::fault::Fault;
use forest_basics::reason::{HealthStatus, Reason};
use forest_core::health::{HealthCheckName, HealthReport, NimsforestRole};
use forest_core::rpc::RestartOptions;
use forest_core::streams::DataSafetyPlan;
use tokio::time::Instant;

use super::{ControlOperation, STATUS_REMEDY};
use crate::control::protocol::ControlRequest;
use crate::membership::leader_transfer;
use crate::membership::removal_marker::{RemovalMarker, removed_fault};
use crate::nimsforest::streams::output_leaders;
use crate::servers::engine::EngineProperties;
use crate::servers::engine::downgrade_guard::StoreDowngradeGuard;
use crate::servers::engine::restart_request::{EngineRestartRequest, RestartRequestFile};
use crate::servers::engine::version::{BinaryVersionCache, runs_different_binary};
use crate::servers::ingress::drain::serves_mqtt;

/// Number of starts after which an engine that is still unhealthy counts as failed. Waiting for the timeout instead would
/// keep the node down, because a rollback can begin only when this request has ended.
const MAX_ENGINE_STARTS: u64 = 5;
/// Maximum wait for an ingress server that is due to restart. It covers its drain.
const INGRESS_RESTART_TIMEOUT: Duration = Duration::from_secs(10);

impl ControlOperation {
    /// Restarts the engine, or follows the restart that is already pending.
    pub(super) async fn restart(&mut self, options: RestartOptions) -> Result<HealthReport, Fault> {
        let timeout = options.wait;
        let deadline = Instant::now() + timeout;
        let removed_at = self.run_blocking(|settings| Ok(RemovalMarker::new(settings).removed_at())).await?;
        if let Some(removed_at) = removed_at {
            return Err(removed_fault(&self.daemon.settings, &removed_at));
        }
        if let Some(fault) = self.daemon.observed.borrow().full_disk.clone() {
            return Err(fault);
        }

        // A newly started agent has not adopted its engine yet.
        let previous = self.wait_for_report(deadline, |report| report.engine.pid.is_some()).await;
        let mut must_be_active = previous.role == NimsforestRole::Active;

        if !self.is_restart_pending().await? {
            let not_running =
                || Fault::new(Reason::EngineStarting, "cannot restart the engine: it is not running");
            previous.engine.pid.ok_or_else(not_running)?;
            self.prepare_stop(options).await?;
            if must_be_active && self.switch_over(timeout).await {
                // The switchover started a new server here with the current configuration, which serves as the restart.
                must_be_active = false;
            } else {
                // The engine may have been replaced during the preparation.
                let pid = self.report().engine.pid.ok_or_else(not_running)?;
                let request = EngineRestartRequest { engine: pid, witness: None };
                self.run_blocking(move |settings| RestartRequestFile::new(settings).write(&request)).await?;
                self.wake_reconciler();
                self.note("draining clients and restarting the engine");
            }
        }

        self.acknowledge(ControlRequest::AwaitHealthyEngine { timeout, must_be_active });
        self.finish_restart(timeout, must_be_active).await
    }

    /// Makes it safe to reboot this machine. Stopping the agent's unit then drains the clients.
    pub(super) async fn prepare_reboot(&mut self, options: RestartOptions) -> Result<(), Fault> {
        self.prepare_stop(options).await?;
        if self.report().role == NimsforestRole::Active {
            self.switch_over(options.wait).await;
        }
        Ok(())
    }

    /// Checks that the engine can start again and that its peers can carry on, and opens the gate.
    async fn prepare_stop(&mut self, options: RestartOptions) -> Result<(), Fault> {
        let RestartOptions { wait: timeout, allow_downgrade: downgrade, accept_data_loss, is_rollback } =
            options;
        let node = self.daemon.settings.node.clone();
        self.check_engine_can_start(downgrade).await?;
        self.wait_for_ingress_restart().await;

        let restarts = self.daemon.restarts.clone();
        if !is_rollback {
            restarts.gate.require_intact_peers().await?;
        }
        let prepared = if is_rollback {
            restarts.prepare_rollback(|note| self.note(note)).await
        } else {
            self.prepare_restart(node.as_str(), timeout).await
        };
        match prepared {
            Err(fault) if accept_data_loss || is_rollback => {
                self.note(format!("restarting anyway: {}", fault.message));
            }
            result => result?,
        }

        output_leaders::hand_over_before_stop(&self.daemon.settings, &self.daemon.observed).await;
        restarts.gate.open(&DataSafetyPlan::default(), is_rollback).await
    }

    /// Lets an outdated ingress server restart first if it serves MQTT, because it needs JetStream to end its sessions.
    async fn wait_for_ingress_restart(&mut self) {
        let mut observed = self.daemon.observed.clone();
        let Some(pid) = observed.borrow().ingress.pid else { return };
        let Some(key) = observed.borrow().share.node_key().cloned() else { return };
        if !serves_mqtt(&self.daemon.settings, &key).await {
            return;
        }

        let comparison = self
            .run_blocking(move |settings| Ok(runs_different_binary(pid, &settings.auxiliary_binary().path)));
        let has_old_binary = comparison.await.unwrap_or_default();
        let is_done = observed.wait_for(|state| {
            let ingress_counter = state.ingress_config.map(|progress| progress.counter);
            let is_outdated = has_old_binary || ingress_counter < state.written_config_counter;
            !is_outdated || state.ingress.pid != Some(pid)
        });
        // An ingress server that is stuck must not prevent the restart.
        let _ = tokio::time::timeout(INGRESS_RESTART_TIMEOUT, is_done).await;
    }

    /// Moves the memory streams and consumers off `node`, and waits until the other replicas have caught up.
    pub(super) async fn prepare_restart(&mut self, node: &str, timeout: Duration) -> Result<(), Fault> {
        let restarts = self.daemon.restarts.clone();
        restarts.prepare(node, timeout, |note| self.note(note)).await
    }

    /// Waits until the restarted engine is healthy, and then until the node has passed its gate.
    pub(super) async fn finish_restart(
        &mut self,
        timeout: Duration,
        must_be_active: bool,
    ) -> Result<HealthReport, Fault> {
        self.wait_for_healthy_engine(Instant::now() + timeout, must_be_active).await?;
        self.check_gate(timeout).await?;
        Ok(self.report())
    }

    pub(super) async fn check_gate(&mut self, timeout: Duration) -> Result<(), Fault> {
        let gate = self.daemon.restarts.gate.clone();
        gate.check(timeout, |note| self.note(note)).await
    }

    async fn is_restart_pending(&self) -> Result<bool, Fault> {
        self.run_blocking(|settings| Ok(RestartRequestFile::new(settings).read().is_some())).await
    }

    /// Checks that the installed binary may use the store, so that no engine is stopped that could not be started
    /// again. With `downgrade`, an older version is accepted first.
    async fn check_engine_can_start(&self, downgrade: bool) -> Result<(), Fault> {
        self.run_blocking(move |settings| {
            let downgrade_guard = StoreDowngradeGuard::for_engine(settings, &BinaryVersionCache::default());
            if downgrade {
                downgrade_guard.accept_downgrade(&settings.engine.binary)?;
            }
            downgrade_guard.check_binary(&settings.engine.binary).map(drop)
        })
        .await
    }

    /// Waits until no restart is pending and the engine is healthy. With `must_be_active`, a healthy standby does not
    /// count. Nor does the time until the engine has loaded
    /// its store, so `deadline` is postponed while it does.
    pub(super) async fn wait_for_healthy_engine(
        &mut self,
        mut deadline: Instant,
        must_be_active: bool,
    ) -> Result<HealthReport, Fault> {
        let start = Instant::now();
        let timeout = deadline.saturating_duration_since(start);
        let stabilization_delay = EngineProperties::of(&self.daemon.settings).stabilization_delay;
        let initial_restarts = self.report().engine.restarts;
        // Pid of the healthy process, and the time since which it has been healthy.
        let mut healthy_since: Option<(Option<u32>, Instant)> = None;
        let mut cause = first_failing_check(&self.report())
            .map(|(_, message)| (UnhealthyEngineCauseRank::Transient, message));

        loop {
            // Evaluate this before building the report, because an older report could describe the previous process.
            let is_restarted = !self.is_restart_pending().await?;
            let report = self.report();

            let pid = report.engine.pid;
            let since = match healthy_since {
                Some((healthy_pid, since)) if healthy_pid == pid => since,
                _ => Instant::now(),
            };
            let has_role = !must_be_active || report.role == NimsforestRole::Active;
            let is_healthy = is_restarted && has_role && is_engine_healthy(&report);
            healthy_since = if is_healthy { Some((pid, since)) } else { None };
            // A held NimsForest starts no application, and an operational one has finished that.
            let has_started = report.role == NimsforestRole::Standby
                || report.nimsforest_start.as_ref().is_some_and(|start| start.error.is_none());
            if is_healthy && (has_started || since.elapsed() >= stabilization_delay) {
                self.move_leadership_to_newest().await;
                return Ok(report);
            }

            let previous_rank = cause.as_ref().map(|(rank, _)| *rank);
            if let Some((rank, message)) = first_failing_check(&report)
                && Some(rank) >= previous_rank
            {
                cause = Some((rank, message));
            }

            let starts = report.engine.restarts.saturating_sub(initial_restarts);
            let keeps_failing =
                starts >= MAX_ENGINE_STARTS && !report.checks[HealthCheckName::EngineProcess].is_settled();

            let server = &report.checks[HealthCheckName::NatsServer];
            if server.has_reason(Reason::StoreLoading) && starts < MAX_ENGINE_STARTS {
                deadline = Instant::now() + timeout;
                self.note(server.cause());
            }

            // A script that did not load stays so until the next start.
            let has_failed_start =
                is_restarted && report.nimsforest_start.is_some_and(|start| start.error.is_some());
            if has_failed_start || keeps_failing || !self.wait_for_next_status(deadline).await {
                break;
            }
        }

        let cause =
            cause.map_or_else(|| "the restart is still in progress".to_owned(), |(_, message)| message);
        let message = format!(
            "engine still unhealthy {} s after the restart request: {cause}",
            start.elapsed().as_secs()
        );
        Err(Fault::new(Reason::NotHealthy, message).with_remedy(STATUS_REMEDY))
    }

    /// Moves meta leadership off an older server, so that an upgraded one leads while versions are mixed. A failed
    /// transfer is only reported.
    async fn move_leadership_to_newest(&mut self) {
        let Some(key) = self.daemon.observed.borrow().share.node_key().cloned() else { return };
        let note = match leader_transfer::transfer_from_older_leader(&self.daemon.settings, &key).await {
            Ok(None) => return,
            Ok(Some(leader)) => {
                format!("moved meta leadership off {leader}, which runs an older server version")
            }
            Err(err) => {
                format!("failed to ensure that the meta leader runs the newest server version: {err}")
            }
        };
        self.note(note);
    }
}

fn is_engine_healthy(report: &HealthReport) -> bool {
    let required_checks =
        [HealthCheckName::EngineProcess, HealthCheckName::NatsServer, HealthCheckName::NatsJetstream];
    required_checks.iter().all(|name| report.checks[*name].is_settled())
}

/// Rank of a failing health check by how well it explains why the engine is not healthy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum UnhealthyEngineCauseRank {
    /// The failing health check's problem is transient, or existed before the restart.
    Transient,
    /// The failing health check concerns the running engine process.
    RunningProcess,
    /// The failing health check explains why the engine exited.
    EngineExit,
}

/// Returns the first health check that does not pass, ranked by how well it explains the unhealthy engine. Returns
/// `None` if that check only reports the expected stop or start.
fn first_failing_check(report: &HealthReport) -> Option<(UnhealthyEngineCauseRank, String)> {
    let (key, check) =
        report.checks.iter().into_iter().find(|(_, check)| check.status != HealthStatus::Pass)?;
    let expected_reasons = [Reason::Starting, Reason::EngineStarting, Reason::EngineStopped];
    if expected_reasons.iter().any(|reason| check.has_reason(*reason)) {
        return None;
    }

    let rank = match report.engine.pid {
        _ if check.has_reason(Reason::NimsforestPreparingStore) => UnhealthyEngineCauseRank::Transient,
        None => UnhealthyEngineCauseRank::EngineExit,
        _ => UnhealthyEngineCauseRank::RunningProcess,
    };
    Some((rank, format!("{key}: {}", check.output)))
}

//! One node's turn in the rolling loop.

use std::ops::ControlFlow::{self, Break, Continue};
use std::time::Duration;

use forest_basics::id::NodeId;
use forest_basics::reason::{HealthStatus, Reason};
use forest_basics::wait::Poller;
use forest_core::health::{
    GateState, HealthCheckName, HealthReport, NimsforestRole, ReportedHealthCheckResult,
};
use forest_core::rpc;
use forest_core::spec::server_config::ServerConfigState;
use tokio::time::Instant;

use crate::error::CliError;
use crate::execute::binaries::stage_upgrade;
use crate::execute::roll::engine_files::load_engine_files;
use crate::execute::roll::reboot::reboot;
use crate::execute::roll::require_quorum_without;
use crate::execute::{Executor, OperationError};
use crate::observe::members::MemberWait;
use crate::observe::node_progress::NodeProgressWatch;
use crate::observe::state::is_engine_running;
use crate::plan::{BinaryUpgrade, NodeChange, RollingChange};
use crate::sanitize;
use crate::transport::probe::NodeProbeAddress;
use crate::ui::progress::{ProgressReporter, WaitKind};

/// Number of engine starts during a node's turn that count as a failure: the planned one, and two after exits.
const MAX_ENGINE_STARTS: u64 = 3;

/// Time that a failing engine with outdated options gets to exit. Its supervisor then starts it with the current ones,
/// and no restart is needed.
const FAILING_ENGINE_EXIT_TIMEOUT: Duration = Duration::from_secs(3);

/// Time for which a node must report that it refuses its configuration. An earlier report may be about the last one.
const REFUSAL_CONFIRMATION_DELAY: Duration = Duration::from_secs(10);

/// Time for which a restarted node must have failed to reach a peer before that counts as dead.
const DEAD_PEER_DELAY: Duration = Duration::from_secs(10);

const REFUSAL_REASONS: [Reason; 4] = [
    Reason::EngineConfigRefused,
    Reason::EngineReloadRefused,
    Reason::ServerOptions,
    Reason::StoreEncryption,
];

/// The condition that ends the wait for a node's server configuration.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ConfigWait {
    UntilApplied,
    /// The wait also ends when it is time to restart an engine that cannot reload the configuration.
    UntilAppliedOrRestart,
}

/// Measures how long a condition has held without interruption.
#[derive(Default)]
struct ConditionTimer {
    since: Option<Instant>,
}

impl ConditionTimer {
    /// Returns that time, or `None` unless the condition `holds` now.
    fn observe(&mut self, holds: bool) -> Option<Duration> {
        if !holds {
            self.since = None;
            return None;
        }
        Some(self.since.get_or_insert_with(Instant::now).elapsed())
    }
}

/// A node whose gate is open.
pub(super) struct NodeTurn<'a> {
    roll: &'a RollingChange,
    target: NodeProbeAddress,
    /// The node's health before its turn. The problems that it already had are not blamed on the change.
    before: Option<HealthReport>,
}

impl<'a> NodeTurn<'a> {
    /// Checks that the forest can spare `node`, and has its agent record the state of its replicas.
    pub(super) async fn begin(
        executor: &Executor<'_>,
        roll: &'a RollingChange,
        node: &NodeId,
    ) -> Result<Self, CliError> {
        let forest = &executor.forest;
        let progress = &mut ProgressReporter::silent();
        let mut turn = Self { roll, target: forest.target(node.as_str())?, before: None };
        turn.before = turn.report(executor).await;

        let stops_server = roll.restarted.contains(node) && !turn.was_down();
        if stops_server {
            require_quorum_without(executor, node, roll).await?;
        }
        if stops_server && !roll.is_rollback {
            turn.check_other_gates(executor, progress).await?;
        }

        forest.call(node, rpc::OpenGate { announced: executor.announced.clone() }, progress).await?;
        Ok(turn)
    }

    /// Checks the gates of the other nodes, because an earlier turn, of this command or of another, may not have been
    /// checked or may have failed. A gate that stays unknown does not stop the turn, because a dead node must not block a
    /// repair or an upgrade.
    async fn check_other_gates(
        &self,
        executor: &Executor<'_>,
        progress: &mut ProgressReporter,
    ) -> Result<(), CliError> {
        // Two nodes that have both failed must not keep each other from the restart that heals them.
        if self.before.as_ref().is_some_and(|report| report.gate == Some(GateState::Failed)) {
            return Ok(());
        }

        let forest = &executor.forest;
        for (other, report) in forest.nodes.targets.iter().zip(forest.health_reports().await) {
            let may_have_gate = match &report {
                Ok(report) => report.gate.is_some(),
                // A node whose server still has a route is alive, and may answer a command.
                Err(_) => self.before.as_ref().is_some_and(|before| has_route(before, &other.node)),
            };
            if other.node == *self.node() || !may_have_gate {
                continue;
            }

            let request = rpc::CheckGate { wait: executor.restart_timeout() };
            let Err(error) = forest.call(&other.node, request, progress).await else { continue };
            if report.is_ok() || matches!(error.reason, Reason::GateFailed | Reason::ReplicasBehind) {
                return Err(error);
            }
            executor.cx.ui.print_warning(&format!(
                "it is unknown whether an earlier change has damaged replicas on {}: {}",
                other.node,
                sanitize::line(&error.message)
            ));
        }
        Ok(())
    }

    pub(super) fn node(&self) -> &NodeId {
        &self.target.node
    }

    pub(super) fn report_before(&self) -> Option<&HealthReport> {
        self.before.as_ref()
    }

    pub(super) fn was_down(&self) -> bool {
        !self.before.as_ref().is_some_and(is_engine_running)
    }

    /// Returns whether this turn of a deployment only prepares a standby. The last one follows NimsForest in any case.
    fn is_of_standby(&self) -> bool {
        self.roll.nodes.last() != Some(self.node())
            && self.before.as_ref().is_some_and(|report| report.role == NimsforestRole::Standby)
    }

    /// Makes the change, and returns when the node runs with it.
    pub(super) async fn change(
        &self,
        executor: &Executor<'_>,
        progress: &mut ProgressReporter,
    ) -> Result<(), OperationError> {
        // An agent reports the failure of a request itself, but it loads a configuration without one. An engine that was
        // already failing goes on doing so until the change has reached it.
        let may_fail_silently = matches!(self.roll.change, NodeChange::ServerConfig { .. })
            && !self.was_down()
            && !self.roll.is_rollback;
        let result = tokio::select! {
            result = self.apply_change(executor, progress) => result,
            error = self.detect_failure(executor), if may_fail_silently => return Err(error),
            error = self.detect_dead_peer(executor), if !self.roll.is_rollback => return Err(error),
        };

        match result {
            // The gate is checked again once the other nodes are back too.
            Err(OperationError::Harmful(error))
                if self.roll.is_rollback && error.reason == Reason::GateFailed =>
            {
                Ok(())
            }
            result => result,
        }
    }

    async fn apply_change(
        &self,
        executor: &Executor<'_>,
        progress: &mut ProgressReporter,
    ) -> Result<(), OperationError> {
        match &self.roll.change {
            NodeChange::Restart => self.restart(executor, progress).await,
            NodeChange::Reboot(boots) => {
                Ok(reboot(executor, self.node(), &boots[self.node()], self.roll, progress).await?)
            }
            NodeChange::ServerConfig { .. } => self.load_server_config(executor, progress).await,
            NodeChange::EngineFiles(_) if self.is_of_standby() => {
                self.load_server_config(executor, progress).await
            }
            NodeChange::EngineFiles(_) => load_engine_files(executor, self.roll, progress).await,
            NodeChange::Binaries(upgrade) => self.install_binaries(executor, upgrade, progress).await,
        }
    }

    async fn install_binaries(
        &self,
        executor: &Executor<'_>,
        upgrade: &BinaryUpgrade,
        progress: &mut ProgressReporter,
    ) -> Result<(), OperationError> {
        let Some(binaries) = &executor.forest.record.binaries else {
            let error =
                CliError::new(Reason::BinaryMissing, "the signed document names no binaries to install");
            return Err(error.or_next("run `morpheus doctor FOREST`").into());
        };

        let result =
            match stage_upgrade(executor, self.node(), self.roll, upgrade.roles, binaries, progress).await {
                Ok(request) => executor.forest.call(self.node(), request, progress).await,
                Err(error) => Err(error),
            };
        self.classify(executor, result).await
    }

    /// Waits until the node has passed the gate, and is as healthy as before its turn.
    pub(super) async fn check(
        &self,
        executor: &Executor<'_>,
        progress: &mut ProgressReporter,
    ) -> Result<(), OperationError> {
        let request = rpc::CheckGate { wait: executor.restart_timeout() };
        self.classify(executor, executor.forest.call(self.node(), request, progress).await).await?;
        self.await_report(executor, executor.restart_timeout(), |report| {
            let Some(problem) = self.new_problem(report) else { return Break(()) };
            progress.set_wait(self.node().as_str(), WaitKind::Normal, &problem);
            Continue(problem)
        })
        .await?;
        let result = match self.roll.change {
            NodeChange::Restart => "restarted",
            NodeChange::Reboot(_) => "rebooted",
            _ if self.roll.is_rollback => "rolled back",
            NodeChange::ServerConfig { .. } => "has the new server configuration",
            NodeChange::Binaries(_) => "upgraded",
            NodeChange::EngineFiles(_) => "deployed",
        };
        progress.finish(self.node().as_str(), result);
        Ok(())
    }

    async fn report(&self, executor: &Executor<'_>) -> Option<HealthReport> {
        executor.forest.provider.http().health(&self.target).await.ok().map(|health| health.report)
    }

    /// Waits until `judge` ends the wait. Until then it returns the problem, which a timeout blames on the change. The
    /// death of this node or of a peer says nothing about the change, and would prevent a rollback too.
    async fn await_report<R>(
        &self,
        executor: &Executor<'_>,
        timeout: Duration,
        mut judge: impl FnMut(&HealthReport) -> ControlFlow<R, String>,
    ) -> Result<R, OperationError> {
        let node = self.node();
        let ask = async |node: &NodeId| executor.forest.member_health(node).await;

        let mut members = executor.forest.probed_members();
        members.retain(|member| {
            member == node || self.before.as_ref().is_some_and(|before| has_route(before, member))
        });

        let watch = NodeProgressWatch::default();
        let result = MemberWait { members: &members, timeout }.until(ask, |responses| {
            let mut silent =
                responses.latest.iter().filter(|(_, response)| response.is_silent()).map(|(id, _)| id);
            let Some((_, report)) = responses.answers().find(|(id, _)| *id == node) else {
                return responses.end_if(silent.any(|id| id == node), Err(silence_error(node)));
            };

            if watch.observe(report).is_some() {
                responses.record_progress();
            }
            match (judge(report), silent.find(|peer| !has_route(report, peer))) {
                (Break(result), _) => Break(Ok(result)),
                (Continue(_), Some(dead)) => Break(Err(silence_error(dead))),
                (Continue(problem), None) => Continue(Err(self.unhealthy(&problem))),
            }
        });
        result.await
    }

    async fn restart(
        &self,
        executor: &Executor<'_>,
        progress: &mut ProgressReporter,
    ) -> Result<(), OperationError> {
        let request = rpc::Restart(executor.restart_options(self.roll));
        self.classify(executor, executor.forest.call(self.node(), request, progress).await.map(drop)).await
    }

    /// Waits until the node has loaded the configuration that was last signed, and restarts its engine if necessary.
    async fn load_server_config(
        &self,
        executor: &Executor<'_>,
        progress: &mut ProgressReporter,
    ) -> Result<(), OperationError> {
        progress.set_status(self.node().as_str(), "loading the server configuration");
        if self.await_server_config(executor, ConfigWait::UntilAppliedOrRestart).await?
            == ServerConfigState::RestartNeeded
        {
            self.restart(executor, progress).await?;
            self.await_server_config(executor, ConfigWait::UntilApplied).await?;
        }
        Ok(())
    }

    async fn await_server_config(
        &self,
        executor: &Executor<'_>,
        until: ConfigWait,
    ) -> Result<ServerConfigState, OperationError> {
        let mut outdated = ConditionTimer::default();
        let wait = self.await_report(executor, executor.restart_timeout(), |report| {
            let loaded = report.server_config.filter(|loaded| loaded.counter >= executor.document.counter);
            let state = loaded.map(|loaded| loaded.state);
            let outdated_for = outdated.observe(state == Some(ServerConfigState::RestartNeeded));

            let is_serving = report.checks[HealthCheckName::NatsServer].status != HealthStatus::Fail;
            if state == Some(ServerConfigState::Applied) && is_serving {
                return Break(ServerConfigState::Applied);
            }
            let is_restart_due =
                outdated_for.is_some_and(|time| is_serving || time >= FAILING_ENGINE_EXIT_TIMEOUT);
            if is_restart_due && until == ConfigWait::UntilAppliedOrRestart {
                return Break(ServerConfigState::RestartNeeded);
            }
            Continue(
                self.new_problem(report).unwrap_or_else(|| "it has not loaded the configuration".to_owned()),
            )
        });
        wait.await
    }

    /// Decides whether the change is to blame for a failed request. It is not if the agent has refused the request and
    /// kept its engine running, or if the node is healthy and only its replicas are slow.
    async fn classify(
        &self,
        executor: &Executor<'_>,
        result: Result<(), CliError>,
    ) -> Result<(), OperationError> {
        let Err(error) = result else { return Ok(()) };
        let after = self.report(executor).await;
        let has_kept_running =
            self.before.as_ref().zip(after.as_ref()).is_some_and(|(before, after)| {
                is_engine_running(after) && after.engine.pid == before.engine.pid
            });
        let is_harmful = match error.reason {
            Reason::GateFailed => true,
            Reason::SshFailed | Reason::ReplicasBehind | Reason::EngineRestartNeeded => false,
            _ => !has_kept_running,
        };
        Err(if is_harmful { OperationError::Harmful(error) } else { OperationError::Interrupted(error) })
    }

    /// Returns the first problem in `report` that the node did not have before its turn. A server must work in any case.
    fn new_problem(&self, report: &HealthReport) -> Option<String> {
        let is_tolerated = |name: HealthCheckName, check: &ReportedHealthCheckResult| {
            let is_old =
                self.before.as_ref().is_none_or(|before| !before.checks[name].passes_or_is_advisory());
            let is_minor = check.status == HealthStatus::Warn || !name.is_fatal();
            check.is_settled() || (is_old && is_minor)
        };
        let mut checks = report.checks.iter().into_iter();
        checks.find(|(name, check)| !is_tolerated(*name, check)).map(|(_, check)| check.output.clone())
    }

    /// Returns the error as soon as further waiting is pointless, so that a node is not left down until the timeout.
    /// Never returns otherwise.
    async fn detect_failure(&self, executor: &Executor<'_>) -> OperationError {
        let mut initial_restarts = None;
        let mut refusal = ConditionTimer::default();
        let wait = self.await_report(executor, Duration::MAX, |report| {
            let process = &report.checks[HealthCheckName::EngineProcess];
            let restarts = report.engine.restarts;
            let starts = restarts.saturating_sub(*initial_restarts.get_or_insert(restarts));
            let is_down = process.status == HealthStatus::Fail && !process.has_reason(Reason::EngineStarting);

            let is_refused = REFUSAL_REASONS.into_iter().any(|reason| process.has_reason(reason));
            let is_refusal_confirmed =
                refusal.observe(is_refused).is_some_and(|time| time >= REFUSAL_CONFIRMATION_DELAY);
            if is_refusal_confirmed || (is_down && starts >= MAX_ENGINE_STARTS) {
                return Break(self.unhealthy(&process.output));
            }
            Continue(String::new())
        });
        let (Ok(error) | Err(error)) = wait.await;
        error
    }

    /// Returns an error once the engine has restarted and a peer has died. Never returns otherwise. The agent would wait
    /// for that peer until its timeout, and the change would get the blame.
    async fn detect_dead_peer(&self, executor: &Executor<'_>) -> OperationError {
        loop {
            Poller::without_timeout(DEAD_PEER_DELAY).pause().await;
            let Some((before, report)) = self.before.as_ref().zip(self.report(executor).await) else {
                continue;
            };
            if !is_engine_running(&report) || report.engine.pid == before.engine.pid {
                continue;
            }
            for member in executor.forest.probed_members().iter().filter(|member| has_route(before, member)) {
                let is_lost = report.peers().iter().any(|peer| {
                    peer.node_id == member.as_str()
                        && peer.unreachable_seconds >= Some(DEAD_PEER_DELAY.as_secs())
                });
                if is_lost && executor.forest.member_health(member).await.is_err() {
                    return silence_error(member);
                }
            }
        }
    }

    fn unhealthy(&self, cause: &str) -> OperationError {
        let node = self.node();
        let message = format!("{node} is not healthy after the change: {}", sanitize::line(cause));
        let next = format!("see `morpheus logs FOREST {node}`");
        OperationError::Harmful(CliError::new(Reason::NotHealthy, message).or_next(next))
    }
}

fn silence_error(node: &NodeId) -> OperationError {
    let message = format!("{node} has stopped responding");
    CliError::new(Reason::AgentUnreachable, message).or_next("run `morpheus doctor FOREST`").into()
}

/// Returns whether the node that sent `report` has a route to `peer`.
fn has_route(report: &HealthReport, peer: &NodeId) -> bool {
    let mut peers = report.peers().iter();
    peers.any(|other| other.node_id == peer.as_str() && other.route)
}

//! Rolls a server configuration out.
//!
//! ```text
//!   sign it for the next node ──► the node reloads, or is restarted ──► healthy ──► after the last: commit to the spec
//!                                                 └──► not healthy ──► sign the committed one for that node, and stop
//! ```
//!
//! The signed document and the nodes' health reports hold all progress, so any device can resume or undo a rollout.

use std::time::{Duration, Instant};

use forest_core::health::{HealthCheckName, HealthReport, HealthStatus};
use forest_core::reason::Reason;
use forest_core::server_config::{ServerConfig, ServerConfigState};
use forest_core::signed_document::ForestDocument;
use forest_core::wait::Poller;
use futures::future::join_all;

use super::{ServerConfigStep, is_engine_running};
use crate::converge::StepContext;
use crate::error::CliError;
use crate::forest::discovery::ForestWithNodeAddresses;
use crate::forest::probe::NodeProbeAddress;
use crate::forest::provider::NodeAccess;
use crate::sanitize;
use crate::ui::progress::ProgressReporter;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
const FAILURE_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Number of engine starts during a node's turn that count as a failure: the planned one, and two after exits.
const MAX_ENGINE_STARTS: u64 = 3;
/// Time that a failing engine with outdated options gets to exit. Its supervisor then starts it with the current ones,
/// and no restart is needed.
const FAILING_ENGINE_EXIT_TIMEOUT: Duration = Duration::from_secs(3);
/// Time for which a node must report that it refuses its configuration. An earlier report may be about the last one.
const REFUSAL_CONFIRMATION_DELAY: Duration = Duration::from_secs(10);
const REFUSAL_REASONS: [Reason; 4] = [
    Reason::EngineConfigRefused,
    Reason::EngineReloadRefused,
    Reason::ServerOptions,
    Reason::StoreEncryption,
];
/// The health checks that a server's configuration can affect.
const SERVER_CHECKS: [HealthCheckName; 3] =
    [HealthCheckName::EngineProcess, HealthCheckName::NatsServer, HealthCheckName::NatsJetstream];

impl ServerConfigStep {
    /// Gives all nodes the new configuration, and then records it in the spec.
    ///
    /// # Errors
    /// Fails at the first node that does not become healthy, after rolling that node back.
    pub(in crate::converge) async fn run<P: NodeAccess>(
        &self,
        context: &StepContext<'_, P>,
        forest: &ForestWithNodeAddresses<'_, P>,
    ) -> Result<(), CliError> {
        let mut progress = context.progress_with_notice(
            "some nodes may have the new server configuration; applying the previous spec takes it back",
        );
        let order = forest.restart_order(&self.targets).await;
        let (first, others) = order.split_at(order.len().min(1));
        // A reload interrupts nothing, so once it has worked on one node, the others reload together.
        let is_reload = self.restarted_engines.is_empty() && !self.restarts_ingress;
        let batch_size = if is_reload { usize::MAX } else { 1 };
        for batch in [first].into_iter().chain(others.chunks(batch_size)) {
            let turns = join_all(batch.iter().map(|target| NodeTurn::begin(context, forest, target))).await;
            let counter = assign(context, batch, &self.desired)?.counter;
            for turn in turns {
                let node = &turn.target.node;
                match turn.converge(counter, &mut progress).await {
                    Ok(()) => progress.finish(node.as_str(), "has the new server configuration"),
                    Err(TurnError::NeedsManualRestart) => {
                        let message =
                            format!("{node} needs a restart; run `sudo forest-agent restart` on it");
                        return Err(
                            context.with_resume_advice(&CliError::new(Reason::EngineRestartNeeded, message))
                        );
                    }
                    Err(TurnError::Interrupted(error)) => return Err(context.with_resume_advice(&error)),
                    Err(TurnError::Failed(error)) => {
                        return Err(self.roll_back(&turn, &error, &mut progress).await);
                    }
                }
            }
        }
        context.provider.registry_client().update_signed(context.forest, |document| {
            document.commit_server_config(&self.desired);
            Ok(())
        })?;
        Ok(())
    }

    /// Returns a node to the committed configuration after `error`. Returns the error to report.
    async fn roll_back<P: NodeAccess>(
        &self,
        turn: &NodeTurn<'_, P>,
        error: &CliError,
        progress: &mut ProgressReporter,
    ) -> CliError {
        let node = &turn.target.node;
        let forest = turn.context.forest;
        progress.set_status(node.as_str(), "rolling back");
        let previous = self.committed.clone().rolled_back_from(&self.desired);
        let rollback = async {
            let document = assign(turn.context, std::slice::from_ref(turn.target), &previous)?;
            turn.converge(document.counter, progress).await.map(|()| document)
        };
        let result = rollback.await;
        progress.finish(node.as_str(), if result.is_ok() { "rolled back" } else { "failed" });
        let outcome = match result {
            Ok(document) if document.server_rollout.is_finished() => {
                format!("{node} was rolled back and is healthy, and no other node was changed")
            }
            Ok(_) if previous != self.committed => format!(
                "{node} was rolled back and is healthy, but keeps server.jetstream.key, because its store may already \
                 be encrypted"
            ),
            Ok(_) => format!(
                "{node} was rolled back and is healthy; other nodes keep the new configuration until the next apply"
            ),
            Err(TurnError::NeedsManualRestart) => {
                format!("run `sudo forest-agent restart` on {node} to finish its rollback")
            }
            Err(TurnError::Failed(error) | TurnError::Interrupted(error)) => {
                format!("the rollback of {node} failed too: {}", error.message)
            }
        };
        let message = format!(
            "the new server configuration failed: {}\n{outcome}\nnext: check `morpheus logs {forest} {node}`, correct \
             the spec, and run `{}`",
            error.message, turn.context.resume_command
        );
        CliError::new(error.reason, message)
    }
}

/// Signs a document that assigns `config` to the nodes of `targets`.
fn assign<P: NodeAccess>(
    context: &StepContext<'_, P>,
    targets: &[NodeProbeAddress],
    config: &ServerConfig,
) -> Result<ForestDocument, CliError> {
    context.provider.registry_client().update_signed(context.forest, |document| {
        for target in targets {
            document.assign_server_config(&target.node, config);
        }
        Ok(())
    })
}

/// The reason why a node does not run with its assigned configuration.
enum TurnError {
    /// The engine must restart, and morpheus cannot run commands on its machine.
    NeedsManualRestart,
    /// The restart was refused or cut short for a reason other than the configuration.
    Interrupted(CliError),
    /// The node is not healthy with the configuration.
    Failed(CliError),
}

impl From<CliError> for TurnError {
    fn from(error: CliError) -> Self {
        Self::Failed(error)
    }
}

/// One node's turn in a rollout.
struct NodeTurn<'a, P: NodeAccess> {
    context: &'a StepContext<'a, P>,
    forest: &'a ForestWithNodeAddresses<'a, P>,
    target: &'a NodeProbeAddress,
    /// The node's health before its turn. The warnings that it already had are not blamed on the configuration.
    baseline: Option<HealthReport>,
}

impl<'a, P: NodeAccess> NodeTurn<'a, P> {
    async fn begin(
        context: &'a StepContext<'a, P>,
        forest: &'a ForestWithNodeAddresses<'a, P>,
        target: &'a NodeProbeAddress,
    ) -> Self {
        let mut turn = Self { context, forest, target, baseline: None };
        turn.baseline = turn.report().await;
        turn
    }

    async fn report(&self) -> Option<HealthReport> {
        self.context.provider.http().health(self.target).await.ok().map(|health| health.report)
    }

    /// Waits until the node is healthy with the configuration in the document `counter`, restarting it if necessary.
    async fn converge(&self, counter: u64, progress: &mut ProgressReporter) -> Result<(), TurnError> {
        tokio::select! {
            result = self.load(counter, progress) => result,
            cause = self.detect_failure() => Err(self.unhealthy(&cause)),
        }
    }

    async fn load(&self, counter: u64, progress: &mut ProgressReporter) -> Result<(), TurnError> {
        let node = &self.target.node;
        let timeout = self.context.timeout.unwrap_or(P::RESTART_TIMEOUT);
        let mut poller = Poller::new(timeout, POLL_INTERVAL);
        let mut has_restarted = false;
        let mut outdated_since: Option<Instant> = None;
        progress.set_status(node.as_str(), "loading the server configuration");
        loop {
            let report = self.report().await;
            let loaded = report.as_ref().and_then(|report| report.server_config);
            let state = loaded.filter(|loaded| loaded.counter >= counter).map(|loaded| loaded.state);
            outdated_since = (state == Some(ServerConfigState::RestartNeeded))
                .then(|| outdated_since.unwrap_or_else(Instant::now));
            let stays_up = |report: &HealthReport| {
                report.checks[HealthCheckName::NatsServer].status != HealthStatus::Fail
                    || outdated_since.is_some_and(|since| since.elapsed() >= FAILING_ENGINE_EXIT_TIMEOUT)
            };
            match (state, &report) {
                (Some(ServerConfigState::Applied), Some(report)) if self.is_healthy(report) => return Ok(()),
                (Some(ServerConfigState::RestartNeeded), Some(report))
                    if stays_up(report) && !has_restarted =>
                {
                    self.forest.host(node).map_err(|_| TurnError::NeedsManualRestart)?;
                    if let Err(error) =
                        self.forest.restart_node(node, timeout, self.context.safety, progress).await
                    {
                        return Err(self.classify_restart_error(error, report).await);
                    }
                    has_restarted = true;
                    poller = Poller::new(timeout, POLL_INTERVAL);
                }
                _ => {}
            }
            if !poller.pause().await {
                let cause =
                    report.as_ref().map_or_else(|| "its agent does not respond".to_owned(), first_problem);
                return Err(self.unhealthy(&format!("timed out after {} s: {cause}", timeout.as_secs())));
            }
        }
    }

    /// Decides whether the configuration is to blame for a failed restart. It is not if the engine never stopped, or if it
    /// is healthy and only its replicas are slow. `before` is the node's report before the restart.
    async fn classify_restart_error(&self, error: CliError, before: &HealthReport) -> TurnError {
        let is_blameless = self.report().await.is_some_and(|after| {
            self.is_healthy(&after)
                || (is_engine_running(&after) && after.engine.restarts == before.engine.restarts)
        });
        if is_blameless || error.reason == Reason::SshFailed {
            TurnError::Interrupted(error)
        } else {
            TurnError::Failed(error)
        }
    }

    fn is_healthy(&self, report: &HealthReport) -> bool {
        SERVER_CHECKS.into_iter().all(|name| {
            let check = &report.checks[name];
            let is_old =
                self.baseline.as_ref().is_some_and(|baseline| baseline.checks[name].reason == check.reason);
            check.is_settled() || (check.status == HealthStatus::Warn && is_old)
        })
    }

    /// Returns the cause as soon as further waiting is pointless, so that a node is not left down until the timeout.
    /// Never returns otherwise.
    async fn detect_failure(&self) -> String {
        let poller = Poller::without_timeout(FAILURE_POLL_INTERVAL);
        let mut initial_restarts = None;
        let mut refused_since: Option<Instant> = None;
        loop {
            if let Some(report) = self.report().await {
                let process = &report.checks[HealthCheckName::EngineProcess];
                let restarts = report.engine.restarts;
                let starts = restarts.saturating_sub(*initial_restarts.get_or_insert(restarts));
                let is_down =
                    process.status == HealthStatus::Fail && !process.has_reason(Reason::EngineStarting);
                let is_refused = REFUSAL_REASONS.into_iter().any(|reason| process.has_reason(reason));
                refused_since = is_refused.then(|| refused_since.unwrap_or_else(Instant::now));
                if (is_down && starts >= MAX_ENGINE_STARTS)
                    || refused_since.is_some_and(|since| since.elapsed() >= REFUSAL_CONFIRMATION_DELAY)
                {
                    return process.output.clone();
                }
            }
            poller.pause().await;
        }
    }

    fn unhealthy(&self, cause: &str) -> TurnError {
        CliError::new(Reason::NotHealthy, format!("{}: {}", self.target.node, sanitize::line(cause))).into()
    }
}

fn first_problem(report: &HealthReport) -> String {
    let failing = report.checks.iter().into_iter().find(|(_, check)| !check.is_settled());
    failing
        .map_or_else(|| "it has not loaded the configuration".to_owned(), |(_, check)| check.output.clone())
}

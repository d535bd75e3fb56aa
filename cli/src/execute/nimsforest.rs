//! Observes NimsForest before and after an operation that touches its streams.
//!
//! ```text
//! sign the record ──► the agent drains and stops it ──► act ──► sign the result ──► the agent starts it ──► it works
//! ```
//!
//! morpheus sends no request for this. The agents follow the signed record, so a failover, a reboot or a killed command
//! cannot start NimsForest in between.

use std::time::Duration;

use forest_core::binary::EngineKind;
use forest_core::health::{HealthCheckName, HealthReport, HealthStatus, NimsforestRole};
use forest_core::reason::Reason;
use forest_core::streams::NIMSFOREST_STREAMS;
use forest_core::wait::Poller;

use crate::error::CliError;
use crate::execute::Executor;
use crate::plan::Operation;
use crate::plan::summary::PlanSummary;
use crate::sanitize;
use crate::ui::progress::ProgressReporter;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The state of NimsForest that a command waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NimsforestGoal {
    /// It has exited, and a standby server serves its node's replicas.
    Suspended,
    /// It is operational, and its streams need no scale-up, for which it would stop again.
    Working,
}

impl NimsforestGoal {
    /// Returns what is still missing, given the `reports` of the nodes that respond out of `node_count`.
    fn obstacle<'a>(self, reports: &[&'a HealthReport], node_count: usize) -> Option<&'a str> {
        let Some(active) = reports.iter().find(|report| report.role == NimsforestRole::Active) else {
            return Some("no node that responds is active");
        };
        let engine = &active.checks[HealthCheckName::EngineProcess];
        let jetstream = &active.checks[HealthCheckName::NatsJetstream];
        let is_suspended = engine.has_reason(Reason::NimsforestSuspended);
        if engine.status == HealthStatus::Fail || is_suspended != (self == Self::Suspended) {
            return Some(&engine.output);
        }
        let awaits_scale_up =
            reports.len() == node_count && jetstream.has_reason(Reason::NimsforestUnderReplicated);
        (awaits_scale_up || active.leader.is_none()).then_some(&jetstream.output)
    }
}

impl Executor<'_> {
    /// Returns whether the signed spec names NimsForest as the engine.
    pub(super) fn runs_nimsforest(&self) -> bool {
        self.document.spec.engine.kind == Some(EngineKind::Nimsforest)
    }

    /// Returns whether the agents may restart NimsForest because of `operation`, which does not wait for that itself.
    pub(super) fn may_restart_nimsforest(&self, operation: &Operation) -> bool {
        match operation {
            // The start of a whole forest includes that of NimsForest.
            Operation::StartNodes(start) => {
                !start.joining.is_empty() && start.nodes.len() < self.forest.record.members.len()
            }
            Operation::RemoveNodes(_) => true,
            // Nodes that have booted by themselves are healthy as standbys before one of them runs NimsForest. It may
            // be unable to start until a second plan has finished an interrupted command.
            Operation::AwaitRecovery => self.document.unfinished_operations().next().is_none(),
            _ => operation.suspends_nimsforest(),
        }
    }

    /// Checks the streams on which NimsForest starts if the operation that has suspended it is given up. The agent
    /// creates a missing one, after which nothing would show the loss.
    ///
    /// # Errors
    /// Fails with `stream_closed` if one is half restored, and with `data_at_risk` if one is missing and the operator has
    /// not accepted that.
    pub(super) async fn check_early_resumption(&self, summary: &mut PlanSummary) -> Result<(), CliError> {
        let inventory = self.read_streams().await.ok();
        let settings =
            |name| inventory.as_ref().and_then(|inventory| inventory.stream(name)?.settings.as_ref());
        let forest = &self.document.forest;
        // NimsForest would keep discarding its results, so no flag accepts this.
        let is_closed = |name| settings(name).is_some_and(|settings| settings.restoring);
        if let Some(name) = NIMSFOREST_STREAMS.into_iter().find(|name| is_closed(*name)) {
            let message = format!(
                "NimsForest cannot work while {name} is half restored; nothing was changed; finish the restore with \
                 `morpheus node repair {forest}`, or first delete the stream with `nats stream rm {name}`"
            );
            return Err(CliError::new(Reason::StreamClosed, message));
        }
        let damaged: Vec<_> =
            NIMSFOREST_STREAMS.into_iter().filter(|name| settings(*name).is_none()).collect();
        if damaged.is_empty() {
            return Ok(());
        }
        let loss = format!(
            "NimsForest would start although these streams are deleted or unreadable, and a deleted one would \
             come back empty: {}",
            damaged.join(", ")
        );
        if self.options.safety.accept_data_loss {
            summary.notes.push(loss);
            return Ok(());
        }
        let message = format!(
            "{loss}; nothing was changed; finish the operation with `morpheus node repair {forest}`, or add --accept-data-loss"
        );
        Err(CliError::new(Reason::DataAtRisk, message))
    }

    /// Waits until NimsForest has reached `goal`. Returns at once if the forest has another engine.
    ///
    /// # Errors
    /// Fails with `not_healthy` after the timeout of a restart.
    pub(super) async fn await_nimsforest(
        &self,
        goal: NimsforestGoal,
        progress: &mut ProgressReporter,
    ) -> Result<(), CliError> {
        if self.document.spec.engine.kind == Some(EngineKind::NatsServer) {
            return Ok(());
        }
        let (waiting, done, failure) = match goal {
            NimsforestGoal::Suspended => (
                "finishing its work",
                "stopped",
                "NimsForest has not stopped, so its streams were not changed",
            ),
            NimsforestGoal::Working => {
                ("starting", "operational", "the changes were made, but NimsForest is not ready")
            }
        };
        let poller = Poller::new(self.restart_timeout(), POLL_INTERVAL);
        loop {
            let probes = self.forest.provider.http().probe_all(&self.forest.nodes.targets).await;
            let reports: Vec<_> =
                probes.iter().flat_map(|probe| &probe.health).map(|health| &health.report).collect();
            // After a recovery without a document, the spec names no engine.
            let is_nimsforest = reports.first().map_or(self.runs_nimsforest(), |report| {
                report.engine.kind == EngineKind::Nimsforest.as_str()
            });
            let obstacle = goal.obstacle(&reports, probes.len());
            let Some(obstacle) = obstacle.filter(|_| is_nimsforest) else {
                progress.finish_if_shown("NimsForest", done);
                return Ok(());
            };
            progress.set_status("NimsForest", waiting);
            let forest = &self.document.forest;
            let message = format!("{failure}: {}; run `morpheus doctor {forest}`", sanitize::line(obstacle));
            poller.pause_or(CliError::new(Reason::NotHealthy, message)).await?;
        }
    }
}

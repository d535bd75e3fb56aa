//! Observes NimsForest before and after an operation that touches its streams.
//!
//! ```text
//! sign the record ──► the agent lets it finish and stops it ──► act ──► sign the result ──► the agent starts it ──► it works
//! ```
//!
//! morpheus sends no request for this. The agents follow the signed record, so a failover, a reboot or a killed command
//! cannot start NimsForest in between.

use std::ops::ControlFlow::{Break, Continue};

use forest_basics::binary::EngineKind;
use forest_basics::reason::Reason;
use forest_core::streams::NIMSFOREST_STREAMS;

use crate::error::CliError;
use crate::execute::Executor;
use crate::observe::readiness::NimsforestGoal;
use crate::plan::summary::PlanSummary;
use crate::sanitize;
use crate::ui::progress::ProgressReporter;

/// Checks the streams on which NimsForest starts if the operation that has suspended it is given up. The agent
/// creates a missing one, after which nothing would show the loss.
///
/// # Errors
/// Fails with `stream_closed` if one is half restored, and with `data_at_risk` if one is missing and the operator has
/// not accepted that.
pub(super) async fn check_early_resumption(
    executor: &Executor<'_>,
    summary: &mut PlanSummary,
) -> Result<(), CliError> {
    let inventory = match executor.read_streams().await {
        // Accepting a loss of data is no remedy for a login that fails.
        Err(error) if error.reason == Reason::SshFailed && !executor.options.safety.accept_data_loss => {
            return Err(error);
        }
        result => result.ok(),
    };
    let settings = |name| inventory.as_ref().and_then(|inventory| inventory.stream(name)?.settings.as_ref());
    let forest = &executor.document.forest;

    // NimsForest would keep discarding its results, so no flag accepts this.
    let is_closed = |name| settings(name).is_some_and(|settings| settings.restoring);
    if let Some(name) = NIMSFOREST_STREAMS.into_iter().find(|name| is_closed(*name)) {
        let message = format!("NimsForest cannot work while {name} is half restored; nothing was changed");
        let next = format!(
            "finish the restore with `morpheus node repair {forest}`, or first delete the stream with \
             `nats stream rm {name}`"
        );
        return Err(CliError::new(Reason::StreamClosed, message).with_next(next));
    }

    let damaged: Vec<_> = NIMSFOREST_STREAMS.into_iter().filter(|name| settings(*name).is_none()).collect();
    if damaged.is_empty() {
        return Ok(());
    }

    let loss = format!(
        "NimsForest would start although these streams are deleted or unreadable, and a deleted one would \
         come back empty: {}",
        damaged.join(", ")
    );
    if executor.options.safety.accept_data_loss {
        summary.warnings.push(loss);
        return Ok(());
    }

    let message = format!("{loss}; nothing was changed");
    let next =
        format!("finish the operation with `morpheus node repair {forest}`, or add --accept-data-loss");
    Err(CliError::new(Reason::DataAtRisk, message).with_next(next))
}

/// Waits until NimsForest has reached `goal`. Returns at once if the forest has another engine.
///
/// # Errors
/// Fails with `not_healthy` after the timeout of a restart.
pub(super) async fn await_nimsforest(
    executor: &Executor<'_>,
    goal: NimsforestGoal,
    progress: &mut ProgressReporter,
) -> Result<(), CliError> {
    if executor.document.spec.engine.kind == Some(EngineKind::NatsServer) {
        return Ok(());
    }

    let (waiting, done, failure) = match goal {
        NimsforestGoal::Suspended => {
            ("finishing its work", "stopped", "NimsForest has not stopped, so its streams were not changed")
        }
        NimsforestGoal::Working => {
            ("starting", "operational", "the changes were made, but NimsForest is not ready")
        }
    };

    let forest = &executor.document.forest;
    let wait = executor.forest.await_reports(executor.restart_timeout(), |reports| {
        // After a recovery without a document, the spec names no engine.
        let may_run_nimsforest = executor.runs_nimsforest() || !reports.is_empty();
        let obstacle = if may_run_nimsforest {
            goal.obstacle(reports, executor.forest.nodes.targets.len())
        } else {
            None
        };
        let Some(obstacle) = obstacle else {
            progress.finish_if_shown("NimsForest", done);
            return Break(Ok(()));
        };

        progress.set_status("NimsForest", waiting);
        let message = format!("{failure}: {}", sanitize::line(obstacle));
        let next = format!("run `morpheus doctor {forest}`");
        Continue(Err(CliError::new(Reason::NotHealthy, message).or_next(next)))
    });
    wait.await
}

//! Acknowledges the losses that the nodes remember, and waits until they have stopped reporting them.

use std::time::Duration;

use forest_core::health::GateState;
use forest_core::reason::Reason;
use forest_core::signed_document::AcknowledgedLoss;

use crate::error::CliError;
use crate::machines::discovery::LocatedForest;
use crate::sanitize;
use crate::transport::probe::NodeProbeResult;
use crate::ui::Ui;

/// Time that the nodes get to read the signed document and their streams again.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(60);

/// Acknowledges every loss that a node of `forest` reports now, and prints each one.
///
/// # Errors
/// Fails if the document cannot be signed, or if a node still reports a loss after a minute.
pub(crate) async fn acknowledge_losses(forest: &LocatedForest<'_>, ui: &Ui) -> Result<(), CliError> {
    let id = &forest.record.id;
    let http = forest.provider.http();
    let targets = &forest.nodes.targets;
    let losses = reported_losses(&http.probe_for_display(targets).await);
    if losses.is_empty() {
        ui.print_info("none of the nodes that respond reports a loss, so nothing was acknowledged");
        return Ok(());
    }
    for (loss, description) in losses {
        forest.commit_acknowledgement(loss).await?;
        ui.print_info(&format!("acknowledged: {}", sanitize::line(&description)));
    }
    let require_none = |probes: &[NodeProbeResult]| reported_losses(probes).pop().map_or(Ok(()), Err);
    if forest.await_probes(targets, CONFIRMATION_TIMEOUT, require_none).await.is_ok() {
        return Ok(());
    }
    let message = format!(
        "the acknowledgement is stored, but a node has not applied it, for which it needs the share and a meta \
         leader; run `morpheus doctor {id}`"
    );
    Err(CliError::new(Reason::NotHealthy, message))
}

/// Returns the distinct losses that the nodes report, each with its description.
fn reported_losses(probes: &[NodeProbeResult]) -> Vec<(AcknowledgedLoss, String)> {
    let mut losses = Vec::new();
    for health in probes.iter().filter_map(|probe| probe.health.as_ref().ok()) {
        let streams = health.report.jetstream.iter().filter_map(|usage| usage.stream_health.as_ref());
        let mut problems = streams.flat_map(|streams| &streams.problems);
        let rollback = problems.find(|problem| problem.reason.known() == Some(Reason::StreamRolledBack));
        losses.extend(rollback.map(|problem| (AcknowledgedLoss::Messages, problem.describe())));
        if health.report.gate == Some(GateState::Failed) {
            let description = format!("a change has damaged replicas on {}", health.report.node_id);
            losses.push((AcknowledgedLoss::Replicas, description));
        }
        let backup = health.report.backup.as_ref().and_then(|backup| backup.lost.as_ref());
        losses.extend(backup.map(|time| (AcknowledgedLoss::Backup, format!("the backup of {time} is gone"))));
    }
    losses.sort_by(|(_, one), (_, other)| one.cmp(other));
    losses.dedup();
    losses
}

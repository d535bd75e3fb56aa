//! Acknowledges the losses that the nodes remember, and waits until they have stopped reporting them.

use std::time::Duration;

use forest_basics::reason::Reason;
use forest_core::health::GateState;
use forest_core::signed_document::AcknowledgedLoss;
use forest_core::streams::{DataEffectKind, StreamProblem};
use jiff::Timestamp;

use crate::error::CliError;
use crate::execute::Executor;
use crate::machines::discovery::LocatedForest;
use crate::observe::root_ca::unwiped_disks;
use crate::plan::Operation;
use crate::plan::task::Task;
use crate::sanitize;
use crate::transport::probe::NodeProbeResult;
use crate::ui::Ui;

/// Time that the nodes get to read the signed document and their streams again.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(60);

/// Acknowledges every loss that a node of `forest` reports now and every disk that was not wiped, and prints each one.
/// Returns whether there was any.
///
/// # Errors
/// Fails if the document cannot be signed, or if a node still reports a loss after a minute.
pub(crate) async fn acknowledge_losses(forest: &LocatedForest<'_>, ui: &Ui) -> Result<bool, CliError> {
    let id = &forest.record.id;
    let http = forest.provider.http();
    let targets = &forest.nodes.targets;
    let mut losses = reported_losses(&http.probe_for_display(targets).await);
    let document = forest.provider.registry_client().documents().read_signed(id);
    let disks = document.map(|document| unwiped_disks(&document)).unwrap_or_default();
    if !disks.is_empty() {
        losses.push(ReportedLoss { loss: AcknowledgedLoss::UnwipedDisk, description: disks.join(", ") });
    }
    if losses.is_empty() {
        return Ok(false);
    }

    for ReportedLoss { loss, description } in losses {
        forest.commit_acknowledgement(loss).await?;
        ui.print_info(format!("acknowledged: {}", sanitize::line(&description)));
    }

    let require_none = |probes: &[NodeProbeResult]| reported_losses(probes).pop().map_or(Ok(()), Err);
    if forest.await_probes(targets, CONFIRMATION_TIMEOUT, require_none).await.is_ok() {
        return Ok(true);
    }

    let message = "the acknowledgement is stored, but a node has not applied it, for which it needs the share and a \
        meta leader";
    let next = format!("run `morpheus doctor {id}`");
    Err(CliError::new(Reason::NotHealthy, message).or_next(next))
}

/// Returns the streams that the accepted plan lists as lost or to be rebuilt, if `operation` gives up data. Those that
/// have already lost messages are left out, because the plan did not name that loss.
pub(super) async fn losses_accepted_for(executor: &Executor<'_>, operation: &Operation) -> Vec<String> {
    let gives_up_stores = match operation {
        Operation::StartNodes(start) => !start.emptied.is_empty(),
        _ => matches!(operation, Operation::RemoveNodes(_) | Operation::Rescue(_)),
    };
    let lost =
        executor.announced.effects.iter().filter(|effect| {
            gives_up_stores && effect.kind == DataEffectKind::Lost && effect.consumer.is_none()
        });
    let mut streams: Vec<String> = match operation {
        Operation::Task(Task::RepairReplicas(all)) if executor.options.safety.accept_data_loss => all.clone(),
        _ => lost.map(|effect| effect.stream.clone()).collect(),
    };
    if !streams.is_empty() {
        let probes = executor.forest.probe_all().await;
        streams.retain(|stream| !reports_rollback_of(stream, &probes));
    }
    streams
}

/// Signs that the operator knows what `streams` have lost, and waits until no node reports it.
pub(super) async fn acknowledge_losses_of(
    executor: &mut Executor<'_>,
    streams: &[String],
) -> Result<(), CliError> {
    if streams.is_empty() {
        return Ok(());
    }

    executor.sign(|document| document.accept_losses_of(streams, Timestamp::now())).await?;

    let require_none = |probes: &[NodeProbeResult]| {
        let is_reported = streams.iter().any(|stream| reports_rollback_of(stream, probes));
        if is_reported { Err(()) } else { Ok(()) }
    };
    // A node that is late applies the acknowledgement by itself.
    _ = executor
        .forest
        .await_probes(&executor.forest.nodes.targets, CONFIRMATION_TIMEOUT, require_none)
        .await;
    Ok(())
}

/// An abridged report counts for every stream, so that no loss is acknowledged unseen.
fn reports_rollback_of(stream: &String, probes: &[NodeProbeResult]) -> bool {
    probes
        .iter()
        .filter_map(reported_rollback)
        .any(|problem| problem.is_abridged() || problem.names.contains(stream))
}

fn reported_rollback(probe: &NodeProbeResult) -> Option<&StreamProblem> {
    let streams = probe.report()?.jetstream.as_ref()?.stream_health.as_ref()?;
    streams.problems.iter().find(|problem| problem.reason.known() == Some(Reason::StreamRolledBack))
}

/// A loss that the operator can acknowledge.
#[derive(PartialEq)]
struct ReportedLoss {
    loss: AcknowledgedLoss,
    description: String,
}

/// Returns the distinct losses that the nodes report.
fn reported_losses(probes: &[NodeProbeResult]) -> Vec<ReportedLoss> {
    let mut losses = Vec::new();
    for rollback in probes.iter().filter_map(reported_rollback) {
        losses.push(ReportedLoss { loss: AcknowledgedLoss::Messages, description: rollback.describe() });
    }

    for health in probes.iter().filter_map(|probe| probe.health.as_ref().ok()) {
        if health.report.gate == Some(GateState::Failed) {
            let description = format!("a change has damaged replicas on {}", health.report.node_id);
            losses.push(ReportedLoss { loss: AcknowledgedLoss::Replicas, description });
        }
        if let Some(backup) = &health.report.backup
            && let Some(time) = &backup.lost
        {
            let description = format!("the backup of {time} is gone");
            losses.push(ReportedLoss { loss: AcknowledgedLoss::Backup, description });
        }
    }

    losses.sort_by(|one, other| one.description.cmp(&other.description));
    losses.dedup();
    losses
}

//! The changes to the signed document as a plan is executed. The running command's record is the last one.
//!
//! ```text
//! begin ──► complete_nodes, complete_operation, … ──► finished
//!   └── killed, or failed ──► unfinished ──take_over by a later plan──► superseded
//! ```
//!
//! The result of an operation and the next stage are signed together, so the two never disagree.

use forest_basics::id::{ForestId, NodeId};
use forest_basics::reason::Reason;
use forest_core::signed_document::{ForestDocument, MemberState, OperationOutcome, OperationRecord};
use serde::Deserialize;
use serde_json::json;

use crate::error::CliError;
use crate::plan::task::Task;
use crate::plan::{NodeChange, NodeRemoval, NodeStart, Operation, RollingChange};

/// Returns the operations that remain of `record`.
///
/// # Errors
/// Fails with `share_format` if another version of morpheus wrote one that this version does not know.
pub(crate) fn remaining(record: &OperationRecord) -> Result<Vec<Operation>, CliError> {
    record.remaining.iter().map(Operation::deserialize).collect::<Result<_, _>>().map_err(|err| {
        let message = format!("cannot read the record of `{}`: {err}", record.command);
        let next = format!("run `morpheus node repair FOREST` with the version that {} used", record.user);
        CliError::new(Reason::ShareFormat, message).with_next(next)
    })
}

/// Returns the two ways to end an unfinished operation of `forest`.
pub(crate) fn finish_or_cancel_advice(forest: &ForestId) -> String {
    format!(
        "finish it with `morpheus node repair {forest}`, or give it up with `morpheus node repair {forest} --cancel`"
    )
}

/// Returns the operations that remain of the unfinished records for which `document` vouches.
pub(crate) fn resumable(document: &ForestDocument) -> impl Iterator<Item = Operation> {
    let records = document.unfinished_operations().filter(|record| document.vouches_for(record));
    records.flat_map(|record| remaining(record).unwrap_or_default())
}

/// Returns the rolling changes among the [`resumable`] operations.
pub(crate) fn resumable_rolls(document: &ForestDocument) -> impl Iterator<Item = RollingChange> {
    resumable(document).filter_map(|operation| match operation {
        Operation::Roll(roll) => Some(roll),
        _ => None,
    })
}

/// Returns the revoked nodes whose lockouts are unfinished.
pub(crate) fn unfinished_lockouts(document: &ForestDocument) -> impl Iterator<Item = NodeId> {
    resumable(document).filter_map(|operation| match operation {
        Operation::Task(Task::LockOut(node)) => Some(node),
        _ => None,
    })
}

/// Stores `operations` in `record`, which ends with `outcome` if there are none.
fn set_remaining(record: &mut OperationRecord, operations: &[Operation], outcome: OperationOutcome) {
    record.remaining = operations.iter().map(|operation| json!(operation)).collect();
    record.suspends_nimsforest = operations.iter().any(Operation::suspends_nimsforest);
    record.rolling_nodes = match operations.first() {
        Some(Operation::Roll(roll)) => roll.nodes.clone(),
        _ => Vec::new(),
    };
    record.restore = operations.iter().find_map(Operation::unfinished_restore);
    record.stage = operations.first().map(Operation::stage).unwrap_or_default();
    record.outcome = if operations.is_empty() { Some(outcome) } else { None };
}

/// Appends `record` to `document`, with those of `operations` that a later command would have to resume.
pub(crate) fn begin(document: &mut ForestDocument, mut record: OperationRecord, operations: &[Operation]) {
    let recorded: Vec<Operation> =
        operations.iter().filter(|operation| operation.is_recorded()).cloned().collect();
    set_remaining(&mut record, &recorded, OperationOutcome::Finished);
    document.push_operation(record);
}

/// Removes the operations that `is_covered` selects from the unfinished records, and returns them.
pub(crate) fn take_over(
    document: &mut ForestDocument,
    is_covered: impl Fn(&Operation) -> bool,
) -> Vec<Operation> {
    let mut taken = Vec::new();
    for record in document.operations.iter_mut().filter(|record| record.outcome.is_none()) {
        let Ok(mut operations) = remaining(record) else { continue };
        taken.extend(operations.extract_if(.., |operation| is_covered(operation)));
        set_remaining(record, &operations, OperationOutcome::Superseded);
    }
    taken
}

fn edit_remaining(
    document: &mut ForestDocument,
    outcome: OperationOutcome,
    edit: impl FnOnce(&mut Vec<Operation>),
) {
    if let Some(record) = document.operations.last_mut().filter(|record| record.outcome.is_none())
        && let Ok(mut operations) = remaining(record)
    {
        edit(&mut operations);
        set_remaining(record, &operations, outcome);
    }
}

/// Records that the running `operation` has succeeded for `nodes`, so that they do not get a second turn.
pub(crate) fn complete_nodes(document: &mut ForestDocument, operation: &Operation, nodes: &[NodeId]) {
    for node in nodes {
        match operation {
            Operation::StartNodes(_) => document.membership.set_state(node, MemberState::Active),
            Operation::RemoveNodes(_) | Operation::Rescue(_) => document.remove_member(node),
            _ => {}
        }
    }
    edit_remaining(document, OperationOutcome::Finished, |operations| {
        if let Some(
            Operation::Roll(RollingChange { nodes: waiting, .. })
            | Operation::StartNodes(NodeStart { nodes: waiting, .. })
            | Operation::RemoveNodes(NodeRemoval { nodes: waiting, .. }),
        ) = operations.first_mut()
        {
            waiting.retain(|node| !nodes.contains(node));
        }
    });
}

/// Records that the running `operation`, which must be a recorded one, has succeeded.
pub(crate) fn complete_operation(document: &mut ForestDocument, operation: &Operation) {
    match operation {
        Operation::StartNodes(start) => complete_nodes(document, operation, &start.joining),
        Operation::Rescue(lost) => complete_nodes(document, operation, lost),
        Operation::RemoveNodes(removal) => complete_nodes(document, operation, &removal.nodes),
        Operation::Roll(RollingChange { change: NodeChange::ServerConfig { .. }, .. }) => {
            document.finish_server_rollout();
        }
        _ => {}
    }
    end_operation(document, OperationOutcome::Finished);
}

/// Drops the running operation. If it was the last one, the record ends with `outcome`.
pub(crate) fn end_operation(document: &mut ForestDocument, outcome: OperationOutcome) {
    edit_remaining(document, outcome, |operations| {
        *operations = operations.iter().skip(1).cloned().collect();
    });
}

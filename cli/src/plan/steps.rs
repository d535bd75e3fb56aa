//! Turns a plan into the flat list that the executor runs: its operations, and what precedes and follows them.

use forest_basics::binary::EngineKind;
use forest_core::signed_document::{ClosedPorts, ForestDocument};
use forest_core::spec::AuthorizedKey;

use crate::plan::summary::ChangeAction;
use crate::plan::task::Task;
use crate::plan::{NodeChange, Operation, Plan, ShareMove};

/// One thing that the executor does. Only an [`Operation`] can be part of the operation record.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum ExecutionStep<'a> {
    /// Copies new binaries to the nodes, and has their agents check them.
    StageBinaries,
    /// Adds these keys to the provider's project, without which a command that resumes the plan would not trust them.
    UploadSshKeys(&'a [AuthorizedKey]),
    /// Opens port 80 at the provider and publishes new host names, because the nodes order their certificates as soon as
    /// they have the plan's document.
    PrepareValidation,
    /// Signs the plan's document with the operation record.
    SignTarget,
    Run(&'a Operation),
    /// Restores the DNS records of nodes that stay after all, or that have recovered. Neither has an operation of its own.
    PublishAddresses,
    AwaitNimsforest,
    /// Waits until the ports that a restore has closed are open.
    AwaitClientsServed,
    /// Waits until a recreated forest enforces its accounts' limits, and checks that its streams still work.
    EnforceAccountLimits,
    /// Compares the streams with their state before the first operation that stopped a server.
    CompareStreams,
    /// Evens out the leaders of streams. A new leader stalls the workers of a consumer, which a restart has just done
    /// too, so those of consumers move only for the sake of new nodes.
    EvenOutLeaders {
        keep_consumer_leaders: bool,
    },
    /// Lets the warnings about the operations clear.
    Settle,
    PrintRemainingWarnings,
    RefreshClientContexts,
}

impl Plan {
    /// Returns the steps that take a forest from the `current` document to this plan's.
    pub(crate) fn steps(&self, current: &ForestDocument) -> Vec<ExecutionStep<'_>> {
        if let [operation @ Operation::ResolveFork] = self.operations.as_slice() {
            return vec![ExecutionStep::Run(operation)];
        }

        let has = |is_wanted: &dyn Fn(&Operation) -> bool| self.operations.iter().any(is_wanted);
        let starts_nimsforest = !self.document.suspends_nimsforest()
            && (current.suspends_nimsforest() || has(&|operation| self.may_restart_nimsforest(operation)));
        let restores = has(&|operation| matches!(operation, Operation::Task(Task::Restore(_))));
        let opens_ports =
            current.closed_ports() != ClosedPorts::None && self.document.closed_ports() == ClosedPorts::None;
        let has_lifted_limits = self.document.spec.account_options().is_some()
            && has(&|operation| {
                operation.unfinished_restore().is_some_and(|restore| restore.closed_ports == ClosedPorts::All)
            });
        let stops = has(&|operation| matches!(operation, Operation::Task(Task::Stop(_))));
        // A deployment restarts one server, and is repeated too often to wait for that.
        let evens_out_leaders = has(&|operation| moves_leaders(operation) && !is_deployment(operation));
        let moves_leaders = has(&moves_leaders);
        let changes_nodes = has(&|operation| {
            matches!(operation, Operation::StartNodes(_) | Operation::RemoveNodes(_) | Operation::Rescue(_))
        });
        let changes_settings = has(&|operation| matches!(operation, Operation::ApplySettings(_)));
        let is_repair = self.operations.contains(&Operation::AwaitRecovery);
        // The nodes do not leave the tunnel at the same instant, so their routes pause.
        let removes_tunnel = current.requires_tunnel && !self.document.requires_tunnel;
        // Only a node's warning shows that a stop has interrupted NimsForest's work.
        let may_interrupt_nimsforest = self.document.spec.engine.kind == Some(EngineKind::Nimsforest)
            && (starts_nimsforest || has(&|operation| matches!(operation, Operation::Roll(_))));

        // With automatic certificates, the start of a repair withdraws the nodes that are down.
        let restores_records =
            self.summary.has_any(&[ChangeAction::Cancel]) || is_repair && self.document.spec.uses_acme();

        let final_steps = [
            (restores_records, ExecutionStep::PublishAddresses),
            (starts_nimsforest, ExecutionStep::AwaitNimsforest),
            (has_lifted_limits, ExecutionStep::EnforceAccountLimits),
            (restores || opens_ports, ExecutionStep::AwaitClientsServed),
            // A stopped forest cannot be read, and a restore replaces streams on purpose.
            (!stops && !restores, ExecutionStep::CompareStreams),
            (evens_out_leaders, ExecutionStep::EvenOutLeaders { keep_consumer_leaders: !has(&adds_nodes) }),
            (moves_leaders || changes_nodes || is_repair || removes_tunnel, ExecutionStep::Settle),
            (is_repair || may_interrupt_nimsforest || removes_tunnel, ExecutionStep::PrintRemainingWarnings),
            (changes_nodes || changes_settings || restores, ExecutionStep::RefreshClientContexts),
        ];

        let moves_share_first = matches!(
            self.operations.first(),
            Some(Operation::MoveShare(ShareMove { precedes_target: true, .. }))
        );
        // The switch to the tunnel comes last, so that its failure skips nothing.
        let (last, operations): (Vec<_>, Vec<_>) =
            self.operations.iter().partition(|operation| **operation == Operation::EncryptRoutes);
        let mut steps: Vec<_> = operations.into_iter().map(ExecutionStep::Run).collect();
        steps.insert(usize::from(moves_share_first), ExecutionStep::SignTarget);
        if self.requests_certificates(current) && current.admitted_nodes().next().is_some() {
            steps.insert(usize::from(moves_share_first), ExecutionStep::PrepareValidation);
        }
        for operation in &self.operations {
            if let Operation::Task(Task::UpdateSshKeys(update)) = operation {
                steps.insert(0, ExecutionStep::UploadSshKeys(&update.added));
            }
        }
        steps.insert(0, ExecutionStep::StageBinaries);

        for (is_needed, step) in final_steps {
            if is_needed {
                steps.push(step);
            }
        }
        steps.extend(last.into_iter().map(ExecutionStep::Run));
        steps
    }

    /// Returns whether the agents may restart NimsForest because of `operation`, which does not wait for that itself.
    fn may_restart_nimsforest(&self, operation: &Operation) -> bool {
        match operation {
            // The start of a whole forest includes that of NimsForest.
            Operation::StartNodes(start) => {
                !start.joining.is_empty() && start.nodes.len() < self.document.membership.members.len()
            }
            Operation::RemoveNodes(_) => true,
            // Nodes that have booted by themselves are healthy as standbys before one of them runs NimsForest. It may
            // be unable to start until a second plan has finished an interrupted command.
            Operation::AwaitRecovery => self.document.unfinished_operations().next().is_none(),
            _ => operation.suspends_nimsforest(),
        }
    }
}

pub(super) fn moves_leaders(operation: &Operation) -> bool {
    match operation {
        Operation::Roll(roll) => !roll.restarted.is_empty(),
        _ => adds_nodes(operation),
    }
}

fn is_deployment(operation: &Operation) -> bool {
    matches!(operation, Operation::Roll(roll) if matches!(roll.change, NodeChange::EngineFiles(_)))
}

fn adds_nodes(operation: &Operation) -> bool {
    match operation {
        Operation::StartNodes(start) => !start.joining.is_empty(),
        Operation::RemoveNodes(removal) => removal.successor.is_some(),
        _ => false,
    }
}

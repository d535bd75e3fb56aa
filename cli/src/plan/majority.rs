//! Decides whether a plan may be signed with the members that have answered. This is the only list of the plans that work
//! without a majority. Each of them excuses some members, and then needs all the others.

use forest_basics::id::NodeId;

use crate::error::CliError;
use crate::observe::majority::DocumentReading;
use crate::observe::state::ObservedForest;
use crate::plan::summary::{ChangeAction, PlanSummary};
use crate::plan::{NodeRemoval, Operation, Plan, Planner, Target, journal};

/// The largest forest that loses its majority with a single member.
const MAX_VOTERS_WITHOUT_REDUNDANCY: usize = 2;

/// Returns the plan that resolves a fork, if `target` asks for that and enough members have answered. It does nothing else,
/// because the result may have other members.
pub(crate) fn plan_fork_resolution(target: &Target, observed: &ObservedForest) -> Option<Plan> {
    let fork = observed.fork()?;
    if !target.resolves_fork {
        return None;
    }
    observed.reading.as_ref()?.require_majority(&target.lost).ok()?;

    let mut summary = PlanSummary::default();
    let detail = format!("{fork}, so it is signed again with every revocation");
    summary.add(ChangeAction::Change, "the signed document", detail);
    summary.warnings.push("any other change in a conflicting document is discarded".to_owned());
    Some(Plan {
        document: observed.document.clone(),
        operations: vec![Operation::ResolveFork],
        summary,
        excused: target.lost.clone(),
    })
}

impl Planner<'_> {
    /// Returns whether the executor would sign a document for the plan.
    pub(super) fn needs_signature(&self) -> bool {
        let signs =
            |operation: &Operation| operation.is_recorded() || matches!(operation, Operation::MoveShare(_));
        self.plan.document != self.observed.document || self.plan.operations.iter().any(signs)
    }

    /// Excuses the members without which the finished plan may run, and checks that enough of the others have answered.
    pub(super) fn check_majority(&mut self) -> Result<(), CliError> {
        let Self { target, observed, .. } = *self;
        if target.is_planting() && !self.plan.started_nodes().is_empty() {
            self.plan.excused = self.plan.document.membership.ids();
        }
        let Some(reading) = &observed.reading else { return Ok(()) };
        self.plan.excused.extend(self.excused_members(reading));

        if let Err(error) = reading.require_majority(&self.plan.excused) {
            // A repair has inspected the machines, and may therefore know the way out.
            return Err(match observed.lost_quorum() {
                Some(lost) if !reading.is_contradicted() => observed.quorum_error(&lost),
                _ => error,
            });
        }
        if self.needs_signature() && reading.has_majority() {
            reading.require_no_fork()?;
        }

        // A plan that finds nothing to do has only read the document.
        if self.plan.operations.is_empty() {
            self.plan.summary.warnings.extend(reading.staleness_note());
        }
        Ok(())
    }

    fn excused_members(&self, reading: &DocumentReading) -> Vec<NodeId> {
        let Self { target, observed, .. } = *self;
        let is_exempt = !self.needs_signature() || self.only_starts_nodes_or_cancels_a_growth();
        let has_lost_state = |node: &NodeId| {
            observed.drift.iter().any(|drift| {
                drift.without_store.contains(node)
                    || drift.keys.contains_key(node)
                    || drift.stopped.contains(node) && !drift.powered_off.contains(node)
            })
        };

        // The operator has already declared these members dead, and now resumes or cancels that command.
        let declared_dead = journal::resumable(&observed.document).flat_map(|operation| match operation {
            _ if !target.covers(&operation) => Vec::new(),
            Operation::Rescue(nodes) | Operation::RemoveNodes(NodeRemoval { nodes, force: true, .. }) => {
                nodes
            }
            _ => Vec::new(),
        });
        let declared_dead: Vec<NodeId> = declared_dead.collect();

        let is_excused = |node: &&NodeId| {
            let is_removed = target.leaving.contains(node);
            // Any member can sign a tombstone, so one counts only if the operator removes that node.
            let is_given_up = target.lost.contains(node) || is_removed && observed.node(node).is_departing;
            let is_replaceable = is_removed && reading.voters.0.len() <= MAX_VOTERS_WITHOUT_REDUNDANCY;
            is_given_up
                || !reading.has_answer_from(node)
                    && (is_exempt || is_replaceable || has_lost_state(node) || declared_dead.contains(node))
        };
        reading.voters.0.iter().filter(is_excused).cloned().collect()
    }

    fn only_starts_nodes_or_cancels_a_growth(&self) -> bool {
        let Plan { document, operations, .. } = &self.plan;
        let current = &self.observed.document;
        let has_never_joined = |node: &NodeId| {
            current.membership.members.iter().any(|member| member.id == *node && !member.has_joined())
        };
        let is_exempt = |operation: &Operation| match operation {
            Operation::StartNodes(_) => self.observed.is_for_repair(),
            Operation::RemoveNodes(removal) => removal.nodes.iter().all(has_never_joined),
            Operation::DeliverDocument { .. } | Operation::CleanUp(_) | Operation::AwaitRecovery => true,
            _ => false,
        };
        !operations.is_empty() && operations.iter().all(is_exempt) && document.env == current.env
    }
}

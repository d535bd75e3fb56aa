//! The dry run of `morpheus node repair` that `doctor` shows. It reuses the probes of `doctor`, and has a time limit.

use std::time::Duration;

use forest_core::reason::Reason;
use schemars::JsonSchema;
use serde::Serialize;
use tokio::time::timeout;

use crate::commands::change::Change;
use crate::error::CliError;
use crate::observe::doctor::{DoctorFinding, remedies};
use crate::plan::summary::PlanSummary;
use crate::plan::{self, Operation, Plan};
use crate::transport::probe::NodeProbeResult;

/// Time limit for the inspection of the machines, and again for the checks of the plan.
const STEP_TIMEOUT: Duration = Duration::from_secs(20);
/// That limit if the peers report a machine as silent. It lets a provider's API answer, but no login time out.
const SILENT_STEP_TIMEOUT: Duration = Duration::from_secs(1);

/// The plan of `morpheus node repair`. Exactly one of the keys is not `null`.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct RepairPreview {
    /// The plan, as `morpheus node repair --dry-run` reports it.
    plan: Option<PlanSummary>,
    /// The reason why there is no plan, for people.
    no_plan: Option<String>,
}

impl RepairPreview {
    pub(super) fn none(cause: impl Into<String>) -> Self {
        Self { plan: None, no_plan: Some(cause.into()) }
    }

    /// Plans the repair with `change`, which must be a dry run, and fits the remedies of `findings` to it.
    pub(super) async fn plan(
        change: &mut Change<'_>,
        findings: &mut Vec<DoctorFinding>,
        probes: &[NodeProbeResult],
    ) -> Self {
        let limit =
            if probes.iter().any(NodeProbeResult::is_silent) { SILENT_STEP_TIMEOUT } else { STEP_TIMEOUT };
        let result = plan_within(change, limit).await;
        let mut operations = result.iter().flat_map(|plan| &plan.operations);
        let is_rescuing = operations.any(|operation| matches!(operation, Operation::Rescue(_)));
        remedies::fit_to_repair(findings, &change.observed, probes, result.is_err(), is_rescuing);
        match result {
            Ok(plan) if plan.summary.changes.is_empty() => Self::none(
                [vec!["a repair would change nothing".to_owned()], plan.summary.notes]
                    .concat()
                    .join("\nnote: "),
            ),
            Ok(plan) => Self { plan: Some(plan.summary), no_plan: None },
            // The first finding says the rest.
            Err(error) if error.reason == Reason::QuorumLost => Self::none("the forest has no quorum"),
            Err(error) => Self::none(error.message),
        }
    }

    pub(super) fn render(&self, forest: &str) -> String {
        match &self.plan {
            Some(plan) => format!("repair {}", plan.render(forest)),
            None => format!("no repair plan: {}", self.no_plan.as_deref().unwrap_or_default()),
        }
    }
}

async fn plan_within(change: &mut Change<'_>, limit: Duration) -> Result<Plan, CliError> {
    let longer_wait = "a dry run of the repair waits longer";
    let Ok(inspected) = timeout(limit, change.repair()).await else {
        // A machine that does not answer cannot be started from here.
        change.observed.drift.get_or_insert_default();
        return Err(CliError::new(
            Reason::AgentUnreachable,
            format!("not all machines answered in time; {longer_wait}"),
        ));
    };
    inspected?;
    if change.reports_consumer_ahead() && timeout(limit, change.correct_consumers()).await.is_err() {
        change
            .target
            .summary
            .notes
            .push(format!("the consumers could not be checked in time; {longer_wait}"));
    }
    timeout(limit, change.plan()).await.unwrap_or_else(|_| {
        let mut plan = plan::plan(&change.target, &change.observed)?;
        plan.summary.notes.push(format!("the plan's effects could not be checked in time; {longer_wait}"));
        Ok(plan)
    })
}

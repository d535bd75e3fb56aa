//! The change of the turn that deploys NimsForest's files. It follows NimsForest, which may move to any node meanwhile.

use std::ops::ControlFlow::{Break, Continue};

use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_core::health::{HealthCheckName, HealthReport, NimsforestRole};
use forest_core::rpc::Restart;
use forest_core::spec::server_config::ServerConfigState;

use crate::error::CliError;
use crate::execute::roll::deployment_watch::watch_first_events;
use crate::execute::{Executor, OperationError};
use crate::observe::state::is_engine_running;
use crate::plan::{NodeChange, RollingChange};
use crate::sanitize;
use crate::ui::progress::{ProgressReporter, WaitKind};

/// How far NimsForest is from running with the signed files and variables.
#[derive(Debug, PartialEq, Eq)]
enum DeploymentState {
    /// This node has not read them yet, so a switchover to it would start the old ones.
    Undelivered(NodeId),
    /// NimsForest still runs with others on this node.
    Outdated(NodeId),
    /// No node that responds is active.
    Moving,
    /// NimsForest is starting on this node, whose health check has this output.
    Starting(NodeId, String),
    /// It has failed on this node, for this cause.
    Failed(NodeId, String),
    Operational(NodeId),
}

impl DeploymentState {
    /// Evaluates the `reports` of the nodes that respond, for the signed document with this `counter`.
    fn of(reports: &[&HealthReport], counter: u64, is_rollback: bool) -> Self {
        let is_behind =
            |report: &HealthReport| report.signed_document.as_ref().is_none_or(|read| read.counter < counter);
        if let Some(report) = reports.iter().find(|report| is_behind(report)) {
            return Self::Undelivered(report.node_id.clone());
        }

        let active = reports.iter().find(|report| report.role == NimsforestRole::Active);
        let Some(report) = active else { return Self::Moving };
        let node = report.node_id.clone();

        // The engine's progress also covers its files and variables. Without it, the process may have the old ones.
        let state =
            report.server_config.filter(|loaded| loaded.counter >= counter).map(|loaded| loaded.state);
        let is_running = is_engine_running(report);
        match (state, report.nimsforest_start.clone().map(|start| start.error)) {
            (Some(ServerConfigState::RestartNeeded), _) => Self::Outdated(node),
            // The previous files may have had a broken script too, and a rollback has nothing better to offer.
            (Some(_), Some(error)) if is_running && (error.is_none() || is_rollback) => {
                Self::Operational(node)
            }
            (_, Some(Some(error))) if !is_rollback && (state.is_some() || !is_running) => {
                Self::Failed(node, error)
            }
            _ => Self::Starting(node, report.checks[HealthCheckName::EngineProcess].output.clone()),
        }
    }
}

/// Waits until NimsForest is operational with the signed files and variables. It is restarted only if it has others.
pub(super) async fn load_engine_files(
    executor: &Executor<'_>,
    roll: &RollingChange,
    progress: &mut ProgressReporter,
) -> Result<(), OperationError> {
    let state_of =
        |reports: &[&HealthReport]| DeploymentState::of(reports, executor.document.counter, roll.is_rollback);

    let mut restarted = Vec::new();
    loop {
        let wait = executor.forest.await_reports(executor.restart_timeout(), |reports| {
            let state = state_of(reports);
            match &state {
                DeploymentState::Operational(_) | DeploymentState::Failed(..) => return Break(state),
                DeploymentState::Outdated(node) if !restarted.contains(node) => return Break(state),
                DeploymentState::Starting(node, cause) => {
                    progress.set_wait(node.as_str(), WaitKind::Normal, cause);
                }
                DeploymentState::Undelivered(node) | DeploymentState::Outdated(node) => {
                    progress.set_status(node.as_str(), "loading the files");
                }
                DeploymentState::Moving => {}
            }
            Continue(state)
        });

        match wait.await {
            DeploymentState::Operational(node) => {
                if let NodeChange::EngineFiles(deployment) = &roll.change
                    && !roll.is_rollback
                {
                    watch_first_events(executor, &deployment.previous_files, &node, progress).await?;
                }
                progress.finish(node.as_str(), "NimsForest is operational");
                return Ok(());
            }
            DeploymentState::Failed(node, cause) | DeploymentState::Starting(node, cause) => {
                return Err(failed_start_error(&node, &cause));
            }
            DeploymentState::Outdated(node) if !restarted.contains(&node) => {
                let request = Restart(executor.restart_options(roll));
                if let Err(error) = executor.forest.call(&node, request, progress).await {
                    // Once the old process is gone, the reports tell better than this node's agent whether the files
                    // are to blame.
                    let reports = executor.forest.health_reports().await;
                    let state = state_of(&Vec::from_iter(reports.iter().flatten()));
                    if matches!(state, DeploymentState::Outdated(_)) {
                        return Err(error.into());
                    }
                }
                restarted.push(node);
            }
            DeploymentState::Undelivered(node) | DeploymentState::Outdated(node) => {
                let message = format!("{node} has not loaded the signed files");
                return Err(CliError::new(Reason::NotHealthy, message)
                    .or_next("run `morpheus doctor FOREST`")
                    .into());
            }
            DeploymentState::Moving => {
                let message = "no node has started NimsForest";
                return Err(OperationError::Harmful(
                    CliError::new(Reason::NotHealthy, message).or_next("run `morpheus doctor FOREST`"),
                ));
            }
        }
    }
}

fn failed_start_error(node: &NodeId, cause: &str) -> OperationError {
    let message = format!("NimsForest has not started completely on {node}: {}", sanitize::line(cause));
    let next = format!("see `morpheus logs FOREST {node} --errors`");
    OperationError::Harmful(CliError::new(Reason::NimsforestRuntime, message).or_next(next))
}

#[cfg(test)]
mod tests {
    use forest_core::health::NimsforestStartResult;
    use forest_core::signed_document::SignedDocumentVersion;
    use forest_core::spec::server_config::ServerConfigProgress;

    use super::*;
    use crate::observe::readiness::tests::passing_report;

    #[test]
    fn load_error_counts_only_for_a_process_that_is_known_to_have_the_new_files() {
        use DeploymentState::{Failed, Operational, Outdated, Starting, Undelivered};
        use ServerConfigState::{Applied, RestartNeeded};

        let evaluate = |read, checked, state, is_rollback| {
            let report = HealthReport {
                role: NimsforestRole::Active,
                signed_document: Some(SignedDocumentVersion { instance: String::new(), counter: read }),
                server_config: Some(ServerConfigProgress { counter: checked, state }),
                nimsforest_start: Some(NimsforestStartResult { error: Some("syntax error".to_owned()) }),
                ..passing_report("ready")
            };
            DeploymentState::of(&[&report], 2, is_rollback)
        };
        assert!(matches!(evaluate(1, 1, Applied, false), Undelivered(_)));
        assert!(matches!(evaluate(2, 1, Applied, false), Starting(..)));
        assert!(matches!(evaluate(2, 2, RestartNeeded, false), Outdated(_)));
        assert!(matches!(evaluate(2, 2, Applied, false), Failed(..)));
        assert!(matches!(evaluate(2, 2, Applied, true), Operational(_)));
    }
}

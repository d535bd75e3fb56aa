//! Adds the cause and its remedy to the error of a command that has failed because the forest has a problem.

use std::time::Duration;

use forest_basics::reason::{HealthStatus, Reason};
use forest_core::diagnosis::{Problem, ProblemSubject, RemedyAction};
use tokio::time::timeout;

use super::examination::Examination;
use crate::error::{CliError, NextStep};
use crate::machines::context::{CliCommandContext, ForestAccess};
use crate::machines::dispatch::open_forest;
use crate::share::operation_lock::{LockPolicy, OperationLock};
use crate::ui::{CliCommandResult, CommandResult, to_json};

/// Maximum delay of an error message.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(6);

/// The failures that a node that is down, or a full store, can cause.
const CONSEQUENCES: [Reason; 15] = [
    Reason::AgentUnreachable,
    Reason::NoAgent,
    Reason::NotHealthy,
    Reason::QuorumLost,
    Reason::Leaving,
    Reason::LeaveQuorum,
    Reason::MajorityUnreachable,
    Reason::ChangeUncommitted,
    Reason::ShareHostUnreachable,
    Reason::ReplicasBehind,
    Reason::DataAtRisk,
    Reason::DeclarationFailed,
    Reason::BackupIncomplete,
    Reason::VerificationIncomplete,
    Reason::RebalanceIncomplete,
];

/// Returns `result`, with the problem that explains its error if there is one.
pub(super) async fn explain(mut result: CommandResult, cx: CliCommandContext<'_>) -> CommandResult {
    let (error, json_error) = match &mut result {
        Ok(CliCommandResult { error: Some(error), json, .. }) => (error, json.get_mut("error")),
        Err(error) => (error, None),
        Ok(_) => return result,
    };

    let is_repair = cx.lock.command() == "node repair";
    if CONSEQUENCES.contains(&error.reason)
        && let Some(forest) = cx.ui.forest()
        && let Ok(Some(problems)) = timeout(DIAGNOSIS_TIMEOUT, Box::pin(find_problems(&forest, cx))).await
    {
        *error = with_cause(error.clone(), &problems, is_repair);
        if let Some(json_error) = json_error {
            *json_error = to_json(&error.to_reported());
        }
    }
    result
}

/// Returns `error` with the first of `problems` that explains it. The remedy of that problem replaces general advice.
fn with_cause(error: CliError, problems: &[Problem], is_repair: bool) -> CliError {
    let Some(cause) = problems.iter().find(|problem| explains(problem, error.reason)) else {
        return error;
    };

    // The command has made the same diagnosis itself.
    let is_specific = matches!(error.next, Some(NextStep::Specific(_)));
    if is_specific && cause.has_reason(error.reason) {
        return error;
    }

    let error = CliError { cause: Some(cause.describe()), ..error };
    if is_specific {
        return error;
    }

    let is_unfinished = problems.iter().any(|problem| problem.has_reason(Reason::OperationInterrupted));
    let repair = RemedyAction::Repair { accept_data_loss: false };
    match &cause.remedy.command {
        // Only `doctor` takes the time to find out that a repair cannot start a machine.
        Some(command) if is_repair && command.action == repair && command.precondition.is_none() => {
            error.with_next("run `morpheus doctor FOREST`")
        }
        // An instruction such as reading a log would not say how to resume or undo the operation.
        None if is_unfinished => error.or_next(&cause.remedy.next),
        _ => error.with_next(&cause.remedy.next),
    }
}

async fn find_problems(forest: &str, cx: CliCommandContext<'_>) -> Option<Vec<Problem>> {
    let lock = OperationLock::new(LockPolicy::Never, cx.env);
    let (opened, _) =
        open_forest(forest, ForestAccess::Observe, &CliCommandContext { lock: &lock, ..cx }).await.ok()?;
    let mut examination = Examination::read(&opened).await.ok()?;
    // The holder of the lock is the command that has failed.
    examination.is_command_running = false;
    examination.inspect_without_delay().await;
    Some(examination.diagnose().problems)
}

fn explains(problem: &Problem, failure: Reason) -> bool {
    match problem.reason.known() {
        Some(Reason::StoreFull | Reason::AccountFull) => {
            matches!(failure, Reason::DeclarationFailed | Reason::ReplicasBehind)
        }
        Some(Reason::StreamOffline | Reason::StreamLeaderless | Reason::QuorumLost) => true,
        _ => {
            problem.status == HealthStatus::Fail
                && matches!(problem.subject, ProblemSubject::Node | ProblemSubject::Share)
        }
    }
}

#[cfg(test)]
mod tests {
    use forest_core::diagnosis::Remedy;

    use super::*;

    const REPAIR: &str = "run `morpheus node repair grove`";

    fn repair() -> Remedy {
        Remedy::run("grove", RemedyAction::Repair { accept_data_loss: false })
    }

    fn problem(reason: Reason, remedy: Remedy) -> Problem {
        Problem::new(ProblemSubject::Node, reason, "it is down", "none", remedy)
    }

    fn failure() -> CliError {
        CliError::new(Reason::NotHealthy, "it failed")
    }

    #[test]
    fn remedy_of_the_cause_replaces_general_advice_but_not_specific_advice() {
        let problems = [problem(Reason::QuorumLost, repair())];

        for (error, is_repair, expected) in [
            (failure(), false, REPAIR),
            (failure().or_next("wait"), false, REPAIR),
            (failure().with_next("pass --force"), false, "pass --force"),
            (failure(), true, "run `morpheus doctor FOREST`"),
        ] {
            let text = with_cause(error, &problems, is_repair).to_reported().render();

            assert_eq!(text, format!("it failed\ncause: {}\nnext: {expected}", problems[0].describe()));
        }
    }

    #[test]
    fn unfinished_operation_keeps_its_advice_if_no_command_cures_the_cause() {
        let problems = [
            problem(Reason::QuorumLost, Remedy::manual("grove", "read the log")),
            problem(Reason::OperationInterrupted, repair()),
        ];

        let error = with_cause(failure().or_next("resume"), &problems, false);

        assert_eq!(error.next_step(), Some("resume"));
    }
}

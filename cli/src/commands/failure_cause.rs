//! Adds the cause and its remedy to the error of a command that has failed because the forest has a problem.

use std::time::Duration;

use forest_core::diagnosis::{Problem, ProblemSubject};
use forest_core::health::HealthStatus;
use forest_core::reason::Reason;
use tokio::time::timeout;

use super::examination::Examination;
use crate::machines::context::{CliCommandContext, ForestAccess};
use crate::machines::dispatch::open_forest;
use crate::share::operation_lock::{LockPolicy, OperationLock};
use crate::ui::{CliCommandResult, CommandResult};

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
    let (error, json_message) = match &mut result {
        Ok(CliCommandResult { error: Some(error), json, .. }) => (error, json.pointer_mut("/error/message")),
        Err(error) => (error, None),
        Ok(_) => return result,
    };
    let is_repair = cx.lock.command() == "node repair";
    if CONSEQUENCES.contains(&error.reason)
        && let Some(forest) = cx.ui.forest()
        && let Ok(Some(problem)) =
            timeout(DIAGNOSIS_TIMEOUT, Box::pin(find_cause(&forest, error.reason, cx))).await
        && !error.message.contains(&problem.remedy.next)
    {
        let general_advice = [
            format!("\nnext: try again with `morpheus node repair {forest}`"),
            format!("\nnext: morpheus doctor {forest}"),
            format!("; run `morpheus doctor {forest}`"),
        ];
        let message = general_advice
            .iter()
            .fold(error.message.as_str(), |message, advice| message.trim_end_matches(advice));
        // Only `doctor` takes the time to find out that a repair cannot start a machine.
        let is_circular = is_repair && problem.remedy.next == format!("run `morpheus node repair {forest}`");
        let next = if is_circular { &format!("morpheus doctor {forest}") } else { &problem.remedy.next };
        error.message = format!("{message}\ncause: {}\nnext: {next}", problem.describe());
        if let Some(json_message) = json_message {
            *json_message = error.message.clone().into();
        }
    }
    result
}

async fn find_cause(forest: &str, failure: Reason, cx: CliCommandContext<'_>) -> Option<Problem> {
    let lock = OperationLock::new(LockPolicy::Never, cx.env);
    let (opened, _) =
        open_forest(forest, ForestAccess::Observe, &CliCommandContext { lock: &lock, ..cx }).await.ok()?;
    let mut examination = Examination::read(&opened).await.ok()?;
    // The holder of the lock is the command that has failed.
    examination.is_command_running = false;
    examination.inspect_without_delay().await;
    examination.diagnose().problems.into_iter().find(|problem| match problem.reason.known() {
        Some(Reason::StoreFull | Reason::AccountFull) => {
            matches!(failure, Reason::DeclarationFailed | Reason::ReplicasBehind)
        }
        Some(Reason::StreamOffline | Reason::StreamLeaderless | Reason::QuorumLost) => true,
        _ => {
            problem.status == HealthStatus::Fail
                && matches!(problem.subject, ProblemSubject::Node | ProblemSubject::Share)
        }
    })
}

//! Runs the operations that the spec does not describe.

use std::time::Duration;

use forest_basics::id::{ForestId, NodeId};
use forest_basics::reason::Reason;
use forest_core::diagnosis::{Remedy, RemedyAction};
use forest_core::output::PromoteOutput;
use forest_core::rpc;
use forest_core::signed_document::{ForestDocument, ForestLifecycleStatus};
use forest_core::streams::declared::{DeclarationRefusal, RemovedDeclaration};
use forest_core::streams::restore::RestoreReport;
use forest_core::streams::verification::{StreamVerification, VerificationOutcome, VerificationReport};
use forest_core::streams::{BalancePlan, format_name_list};
use futures::future::try_join_all;

use crate::error::CliError;
use crate::execute::bucket::check_bucket;
use crate::execute::restore::check::check_restore;
use crate::execute::restore::run_restore;
use crate::execute::revoke::resume_lockout;
use crate::execute::rotation::{ClientCaBundleReport, await_new_root};
use crate::execute::sequence_gaps::advance_stream;
use crate::execute::{ExecutionResults, Executor, ssh_keys};
use crate::machines::NodeOutcome;
use crate::machines::discovery::LocatedForest;
use crate::machines::services::ShareAccounts;
use crate::observe::backup::instances::existing_backups_warning;
use crate::observe::backup::{StreamBackups, backups_of_created_streams};
use crate::observe::node_result::{NodeResultStatus, PerNodeCommandResult};
use crate::plan::declarations::comparison_request;
use crate::plan::summary::PlanSummary;
use crate::plan::task::Task;
use crate::record::launch_options::restart_instructions;
use crate::sanitize;
use crate::transport::probe::NodeProbeAddress;
use crate::ui::Text;
use crate::ui::progress::ProgressReporter;

/// Default time for which a rebalance may copy no messages.
pub(crate) const REBALANCE_TIMEOUT: Duration = Duration::from_hours(1);

/// The results of tasks, from which their commands build the details of the report.
#[derive(Debug, Clone, Default)]
pub(crate) struct TaskResults {
    /// The results for people, which `node repair` prints too.
    pub(crate) lines: Text,
    pub(crate) switchover: Option<PromoteOutput>,
    pub(crate) moves: Option<BalancePlan>,
    pub(crate) repairs: Vec<StreamVerification>,
    pub(crate) ca_bundle: Option<ClientCaBundleReport>,
    /// The streams of a restore as they are planned, and afterwards as they were restored.
    pub(crate) restored: RestoreReport,
}

/// Makes the checks of `task` that need I/O, and adds what they find to `summary`. It changes nothing.
pub(super) async fn check_task(
    executor: &mut Executor<'_>,
    task: &Task,
    target: &ForestDocument,
    summary: &mut PlanSummary,
) -> Result<(), CliError> {
    match task {
        Task::RotateShareAccounts => {
            require_share_accounts(&executor.forest)?;
            executor.forest.all_targets().map(drop)
        }
        // Wrong credentials must not replace working ones. A new forest has no node to ask yet.
        Task::CheckBucket if executor.forest.record.status != ForestLifecycleStatus::Provisioning => {
            // The spec chooses both the endpoint and the variable whose value is sent to it as the key's ID.
            if executor.is_spec_unconfirmed {
                summary.defer_check("the bucket of backup.to and its credentials");
                return Ok(());
            }
            check_bucket(executor, target, executor.options.safety.dry_run).await.map(drop)
        }
        Task::CheckBucket if executor.is_new => {
            if executor.is_spec_unconfirmed {
                summary
                    .defer_check("whether backup.to already has the backups of another forest of this name");
            } else {
                summary.warnings.extend(existing_backups_warning(target).await?);
            }
            Ok(())
        }
        Task::Restore(restore) => check_restore(executor, restore, target, summary).await,
        _ => Ok(()),
    }
}

/// Returns the provider's accounts on the share. Fails with `not_supported` if the operator has created the accounts.
fn require_share_accounts<'a>(forest: &LocatedForest<'a>) -> Result<&'a dyn ShareAccounts, CliError> {
    forest.provider.services.share_accounts.as_deref().ok_or_else(|| {
        let id = &forest.record.id;
        let message =
            format!("morpheus does not manage the share accounts of forest {id}, so it cannot rotate them");
        CliError::new(Reason::NotSupported, message)
    })
}

pub(super) async fn run_task(
    executor: &mut Executor<'_>,
    task: &Task,
    progress: &mut ProgressReporter,
) -> Result<(), CliError> {
    let forest = &executor.forest;
    let processes = forest.provider.services.processes.as_deref();

    match task {
        Task::ApplyDeclarations(removed) => {
            // What is deleted on purpose must not count against a restart of the same command.
            executor.compare_streams().await?;
            apply_declarations(executor, removed, progress).await?;
        }
        Task::Promote(node) => {
            let accept_data_loss = executor.options.safety.accept_data_loss;
            let request = rpc::Promote { wait: executor.restart_timeout(), accept_data_loss };
            executor.results.tasks.switchover = Some(forest.call(node, request, progress).await?);
            executor.report_node(node, NodeResultStatus::Pass);
        }
        Task::Rebalance => {
            let timeout = executor.options.timeout.unwrap_or(REBALANCE_TIMEOUT);
            let moves = forest
                .rebalance(rpc::Rebalance { timeout, ..rpc::Rebalance::default() }, executor.cx.ui)
                .await?;
            executor.results.tasks.lines.push(format!("moved {}", moves.summary()));
            executor.results.tasks.moves = Some(moves);
        }
        Task::RepairReplicas(streams) => repair_replicas(executor, streams, progress).await?,
        Task::PassVariables(names) => {
            let variables = executor.document.engine_variables().filter(|(name, _)| names.contains(name));
            let values: Vec<_> = variables.map(|(name, value)| (name.clone(), value.clone())).collect();
            executor.results.tasks.lines.push(match processes {
                Some(processes) => processes.set_env(&forest.record, &values, progress).await?,
                None => restart_instructions(&forest.record.launch_options, &values),
            });
        }
        Task::AdvanceStream(gap) => advance_stream(executor, gap, progress).await?,
        Task::PinOperators => forest.pin_operators(&executor.document, progress).await?,
        Task::UpdateSshKeys(update) => {
            executor.results.tasks.lines.extend(ssh_keys::update_servers(forest, update, progress).await?);
        }
        Task::SwitchRoot => await_new_root(executor, progress).await?,
        Task::RotateShareAccounts => {
            let mut outcomes = Vec::new();
            // An unreachable node must not block the others.
            for NodeProbeAddress { node, ip, .. } in &forest.nodes.targets {
                let result = require_share_accounts(forest)?.rotate(forest, node, progress).await;
                outcomes.push(NodeOutcome { node: node.clone(), address: Some(ip.to_string()), result });
            }
            executor.results.add_outcomes(outcomes, NodeResultStatus::Pass)?;
        }
        Task::CheckBucket => {
            let permissions = check_bucket(executor, &executor.document, false).await?;
            if permissions.is_some_and(|permissions| !permissions.can_delete) {
                executor.results.tasks.lines.push(Text::note(format!(
                    "the nodes cannot delete backups, so run `morpheus backup delete {} --expired` from time to time",
                    executor.document.forest
                )));
            }
        }
        Task::Restore(restore) => run_restore(executor, restore, progress).await?,
        Task::LockOut(node) => resume_lockout(executor, node, progress).await?,
        Task::Stop(_) => {
            let Some(processes) = processes else { return Ok(()) };
            progress.set_status(forest.record.id.as_str(), "stopping");
            let outcomes = processes.stop_all(&forest.record).await;
            progress.clear();
            executor.results.add_outcomes(outcomes, NodeResultStatus::Stopped)?;
        }
    }
    Ok(())
}

/// Has one node change the streams, and waits until a client of any node that responds can reach them.
async fn apply_declarations(
    executor: &Executor<'_>,
    removed: &[RemovedDeclaration],
    progress: &mut ProgressReporter,
) -> Result<(), CliError> {
    let forest = &executor.forest;
    let node = forest.select_working_node("apply the declared streams").await?;
    let planned = comparison_request(&executor.document, removed);
    progress.set_status(node.as_str(), "applying the declared streams");
    require_no_lost_stream(executor, &node, &planned).await?;
    let request = rpc::ApplyDeclarations { planned, accepted: executor.announced.clone() };
    let refusals = forest.call(&node, request, progress).await?;
    progress.clear();
    require_no_refusals(executor, &refusals, "the forest is running, and no stream was changed")?;
    let reports = forest.nodes.targets.iter().zip(forest.health_reports().await);
    let responding =
        reports.filter(|(_, report)| report.as_ref().is_ok_and(|report| report.leader.is_some()));
    let waits = responding.map(async |(target, _)| {
        let request = rpc::AwaitDeclaredStreams(executor.document.spec.clone().into());
        forest.call(&target.node, request, &mut ProgressReporter::silent()).await
    });
    try_join_all(waits).await.map(drop)
}

/// Fails if `planned` would create one of the expected streams empty, although a backup has it or may have it.
async fn require_no_lost_stream(
    executor: &Executor<'_>,
    node: &NodeId,
    planned: &rpc::PlanDeclarations,
) -> Result<(), CliError> {
    let Executor { forest, document, inputs, options, .. } = executor;
    if inputs.expected_streams.is_empty() || options.safety.accept_data_loss {
        return Ok(());
    }

    let compared = forest.call(node, planned.clone(), &mut ProgressReporter::silent()).await?;
    let mut backups = match backups_of_created_streams(executor.share(), document, &compared) {
        StreamBackups::Known(backups) => backups,
        StreamBackups::Unknown { streams, cause } => {
            let missing: Vec<_> =
                streams.into_iter().filter(|stream| inputs.expected_streams.contains(stream)).collect();
            if missing.is_empty() {
                return Ok(());
            }
            let message = format!(
                "stopped before the declared streams, because {} would be created empty, and the backups cannot be \
                 read: {}",
                format_name_list(&missing),
                cause.message
            );
            let next =
                "make the backups readable first; to give the messages up instead, add --accept-data-loss";
            return Err(CliError::new(Reason::DataAtRisk, message).with_next(next));
        }
    };
    backups.retain(|stream, _| inputs.expected_streams.contains(stream));
    let Some(newest) = backups.values().max().cloned() else { return Ok(()) };
    backups.retain(|_, backup| *backup == newest);

    let streams: Vec<_> = backups.into_keys().collect();
    let message = format!(
        "stopped before the declared streams, because {} would be created empty, although backup {newest} has a copy",
        format_name_list(&streams)
    );
    let restore = RemedyAction::Restore { backup: newest.to_string(), streams };
    let next = format!(
        "{} first; to give the messages up instead, add --accept-data-loss",
        Remedy::run(document.forest.as_str(), restore).next
    );
    Err(CliError::new(Reason::DataAtRisk, message).with_next(next))
}

/// Fails with all `refusals`, each at its position in the spec file, and with the `outcome` of the command.
pub(crate) fn require_no_refusals(
    executor: &Executor<'_>,
    refusals: &[DeclarationRefusal],
    outcome: &str,
) -> Result<(), CliError> {
    if refusals.is_empty() {
        return Ok(());
    }
    let locate =
        |refusal: &DeclarationRefusal| Some(executor.options.spec_source.as_ref()?.position(&refusal.path()));
    let mut refusals = Vec::from_iter(refusals.iter().map(|refusal| (locate(refusal), refusal.to_string())));
    refusals.sort();
    let lines = refusals.iter().map(|(position, refusal)| {
        let position = position.map(|(path, at)| format!("{}:{}:{}: ", path.display(), at.line, at.column));
        format!("  {}{}", position.unwrap_or_default(), sanitize::line(refusal))
    });
    let lines = Vec::from_iter(lines).join("\n");
    let message = format!("the declarations cannot be applied:\n{lines}\n{outcome}");
    Err(CliError::with_remedy(Reason::DeclarationRefused, message))
}

async fn repair_replicas(
    executor: &mut Executor<'_>,
    streams: &[String],
    progress: &mut ProgressReporter,
) -> Result<(), CliError> {
    let node = executor.forest.select_working_node("repair the streams").await?;
    let accept_data_loss = executor.options.safety.accept_data_loss;
    let request = rpc::VerifyStreams { streams: streams.to_vec(), repair: true, accept_data_loss };
    let report = executor.forest.call(&node, request, progress).await?;
    let problem = verification_error(&report, &executor.document.forest, true);
    executor.results.tasks.repairs = report.streams;
    match problem {
        Some(error) => Err(error),
        None => Ok(()),
    }
}

impl ExecutionResults {
    /// Adds a result for each node, with the status `success` or `failed`. Returns all failures as one error.
    pub(crate) fn add_outcomes(
        &mut self,
        outcomes: Vec<NodeOutcome>,
        success: NodeResultStatus,
    ) -> Result<(), CliError> {
        let mut errors = Vec::new();
        for NodeOutcome { node, address, result } in outcomes {
            let status = if result.is_ok() { success } else { NodeResultStatus::Failed };
            self.nodes.push(PerNodeCommandResult { node_id: node, ip: address.unwrap_or_default(), status });
            errors.extend(result.err());
        }
        // The next attempt reports the advice for the failures that remain.
        let combined = errors.into_iter().reduce(|all, other| CliError {
            message: format!("{}; {}", all.message, other.message),
            next: all.next.or(other.next),
            ..all
        });
        match combined {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }
}

/// Returns the problem in the `report` of a comparison, or of a repair, with its remedy.
pub(crate) fn verification_error(
    report: &VerificationReport,
    forest: &ForestId,
    is_repair: bool,
) -> Option<CliError> {
    let (reason, message) = report.problem()?;
    let would_repair_lose_messages = report
        .streams
        .iter()
        .any(|stream| stream.outcome == VerificationOutcome::Diverged && !stream.has_intact_majority());

    let next = match reason {
        Reason::StreamDiverged if would_repair_lose_messages => {
            "keep every node, because one replica may have the only copy of some messages, and see \"When a repair is \
             refused\" in docs/guides/repair-streams.md".to_owned()
        }
        Reason::StreamDiverged if is_repair => {
            "see \"When a repair is refused\" in docs/guides/repair-streams.md".to_owned()
        }
        Reason::StreamDiverged => {
            format!("run `morpheus stream verify {forest} --repair` before you add, remove or replace a node")
        }
        _ => return Some(CliError::with_remedy(reason, sanitize::line(&message))),
    };
    Some(CliError::new(reason, sanitize::line(&message)).with_next(next))
}

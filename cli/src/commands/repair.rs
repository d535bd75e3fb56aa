//! `morpheus node repair`: makes a forest match its signed document. It starts nodes that are down, deletes leftovers,
//! admits machines again that have lost their keys, corrects consumers that are ahead of their streams, resolves a fork of
//! the document, and finishes or cancels interrupted commands.

use clap::Args;
use forest_basics::id::NodeId;
use forest_basics::reason::{HealthStatus, Reason};
use forest_core::diagnosis::{ForestState, NodeState, RemedyAction, diagnose};
use forest_core::streams::sequence_gap::SequenceGap;
use forest_core::streams::{DataAvailability, StreamHealthReport, StreamProblem};

use crate::args::NodeBinaryAndMachineArgs;
use crate::commands::change::{Change, ChangeReport, ChangeResult};
use crate::commands::examination::add_members;
use crate::commands::grow::advise_growth;
use crate::commands::verify::{compare_replicas, repair_replicas};
use crate::error::CliError;
use crate::execute::binaries::inspect_new_binaries;
use crate::execute::sequence_gaps::find_sequence_gaps;
use crate::execute::task::verification_error;
use crate::execute::{ExecutionOptions, Executor};
use crate::machines::context::{CliCommandContext, OpenedForest};
use crate::observe::drift::find_drift;
use crate::observe::node_result::NodeResultStatus;
use crate::observe::state::ObservedForest;
use crate::plan::ResumedWork;
use crate::plan::majority::plan_fork_resolution;
use crate::ui::{CommandResult, Text};

/// Arguments of `morpheus node repair`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus node repair grove
  morpheus node repair grove --dry-run
  morpheus node repair grove --cancel
  morpheus node repair grove --lost grove-node-2 --lost grove-node-3 --accept-data-loss")]
pub struct RepairForestArgs {
    /// Name of the forest; optional if `MORPHEUS_FOREST` is set
    pub forest: String,
    /// Give up the unfinished operations instead, and take back what they have left half done
    #[arg(long, conflicts_with = "machines")]
    pub cancel: bool,
    /// Restore the quorum without this node or host, which must never return; repeat it for each lost node, and add
    /// --accept-data-loss
    #[arg(long, value_name = "NODE", conflicts_with = "cancel")]
    pub lost: Vec<String>,
    /// The timeout applies to the health checks, and again to the replicas. The signed binaries must be named if neither
    /// this machine nor a node has them
    #[command(flatten)]
    pub(super) options: ExecutionOptions,
}

impl RepairForestArgs {
    pub(super) async fn run(&self, opened: OpenedForest, cx: &CliCommandContext<'_>) -> CommandResult {
        let OpenedForest { provider, record, .. } = &opened;
        self.options.binaries.require_machines_apply(provider.kind())?;
        let open = async || {
            let mut change = Change::open(provider, &record.id, cx, self.options.clone()).await?;
            change.target.resolves_fork = true;
            if !self.lost.is_empty() {
                let lost: Result<Vec<_>, _> =
                    self.lost.iter().map(|name| change.observed.resolve(name)).collect();
                change.target.give_up(&lost?, &change.observed)?;
            }
            Ok::<_, CliError>(change)
        };

        let mut change = open().await?;
        let mut resolution = Vec::new();
        if plan_fork_resolution(&change.target, &change.observed).is_some() {
            let report = change.run().await?;
            if !report.has_succeeded() {
                return Ok(report.into_result());
            }
            resolution = report.plan.changes;
            change = open().await?;
        }

        let mut report = if self.cancel {
            change.target.cancel_all(&change.observed)?;
            change.read_named_binaries().await?;
            change.named = self.options.binaries.clone();
            change.run().await?
        } else {
            self.repair(change).await?
        };
        report.prepend_changes(resolution);
        Ok(report.into_result())
    }

    async fn repair(&self, mut change: Change<'_>) -> Result<ChangeReport, CliError> {
        let cx = change.executor.cx;
        let provider = change.executor.forest.provider;
        let record = change.executor.forest.record.clone();
        let options = change.executor.options.clone();

        let is_complete = change.repair().await? == ResumedWork::Complete;
        // A second plan may still need the binaries. The inspection has already assigned each machine to a member.
        if is_complete {
            change.named = NodeBinaryAndMachineArgs { machines: Vec::new(), ..options.binaries.clone() };
        }

        let was_working = change.are_all_nodes_working();
        if was_working || change.reports_consumer_ahead() {
            for gap in change.readable_gaps().await {
                change.target.close_gap(gap);
            }
        }
        let has_lost_store = change.observed.drift.iter().any(|drift| !drift.without_store.is_empty());
        let mut report = change.run().await?;

        // A second plan may make a short replica lead a consumer, which would skip the missing messages.
        if has_lost_store
            && !is_complete
            && report.has_succeeded()
            && let Err(error) = Box::pin(complete_interest_replicas(&change.executor, &mut report)).await
        {
            report.fail(error);
        }

        // The flags of a rescue were given for the rescue, so they must not approve another plan.
        let has_rescued = report.results.nodes.iter().any(|node| node.status == NodeResultStatus::Removed);
        let may_continue = !has_rescued && report.has_succeeded();
        let has_unfinished = !is_complete
            && report.result == ChangeResult::Applied
            && change.executor.document.unfinished_operations().next().is_some();
        // What a power failure has done to the consumers shows only once the nodes run again.
        let gaps = if may_continue && !was_working { change.readable_gaps().await } else { Vec::new() };
        if may_continue && (has_unfinished || !gaps.is_empty()) {
            cx.ui.print_info(std::mem::take(&mut report.text));
            let second = async {
                change = Change::open(provider, &record.id, cx, options).await?;
                change.repair().await?;
                for gap in gaps {
                    change.target.close_gap(gap);
                }
                change.run().await
            };

            // The output must name what the first plan has given up, whatever becomes of the second.
            match second.await {
                Ok(second) => {
                    let first = std::mem::replace(&mut report, second);
                    report.prepend_changes(first.plan.changes);
                    report.plan.notes.splice(0..0, first.plan.notes);
                    if let Some(effects) = &first.plan.streams {
                        report.plan.add_stream_effects(effects);
                    }
                }
                Err(error) => report.fail(error),
            }
        }

        if report.has_succeeded()
            && let Some(rest) = change.executor.document.unfinished_operations().next()
        {
            let id = &record.id;
            let error = CliError::new(Reason::NotHealthy, format!("`{}` is still unfinished", rest.command));
            report.fail(match has_rescued {
                true => error.with_next(format!(
                    "the quorum is restored, so finish it with `morpheus node repair {id}`"
                )),
                false => error.or_next(format!("run `morpheus doctor {id}`")),
            });
        }

        // The nodes may be running only because an earlier repair was killed after it had started them.
        if report.has_succeeded()
            && let Err(error) = Box::pin(complete_interest_replicas(&change.executor, &mut report)).await
        {
            report.fail(error);
        }

        if report.has_succeeded() {
            report.add_line(format!("repair of {} finished: all nodes are running", record.id));
            if !self.lost.is_empty() {
                let grow = advise_growth(provider, &record.id, self.lost.len());
                report.add_line(Text::labelled("next: ", format!("to replace the lost nodes, {grow}")));
            }
        }
        Ok(report)
    }
}

/// Compares the replicas of the interest streams, rebuilds those that lack unread messages, and adds that to `report`.
async fn complete_interest_replicas(
    executor: &Executor<'_>,
    report: &mut ChangeReport,
) -> Result<(), CliError> {
    let Executor { forest, cx, .. } = executor;

    let inventory = match executor.read_streams().await {
        Ok(inventory) => inventory,
        // The nodes have been repaired all the same.
        Err(error) => {
            cx.ui.print_warning(&format!(
                "the replicas of interest streams were not compared, because the streams cannot be read: {}; run \
                 `morpheus stream verify {}`",
                crate::sanitize::line(&error.message),
                forest.record.id
            ));
            return Ok(());
        }
    };
    let names =
        inventory.streams_that_may_have_skipped(|group| group.availability == DataAvailability::Available);
    if names.is_empty() {
        return Ok(());
    }

    let mut comparison = compare_replicas(forest, names, cx).await?;
    match verification_error(&comparison, &forest.record.id, false) {
        None => return Ok(()),
        Some(error) if error.reason != Reason::StreamDiverged => return Err(error),
        Some(_) => {}
    }

    // A loss that the operator has accepted for a node must not approve one here, so this plan gets no flags.
    cx.ui.print_info(std::mem::take(&mut report.text));
    let change = Change::open(forest.provider, &forest.record.id, cx, ExecutionOptions::default()).await?;
    let rebuild = repair_replicas(change, &mut comparison).await?;
    report.plan.changes.extend(rebuild.plan.changes);
    report.add_line(rebuild.text);
    rebuild.error.map_or(Ok(()), Err)
}

impl Change<'_> {
    /// Has the provider find the nodes that are down and the leftovers, which the plan then repairs.
    pub(super) async fn inspect_machines(&mut self) -> Result<(), CliError> {
        let Executor { forest, options, .. } = &self.executor;
        let drift = find_drift(forest, &self.observed, &options.binaries).await?;
        self.executor.inputs.unrepairable.clone_from(&drift.unrepairable);
        self.observed.drift = Some(drift);
        if !self.executor.options.safety.accept_data_loss {
            self.postpone_empty_nodes();
        }
        Ok(())
    }

    /// Leaves the nodes without stores to the next repair if the stopped ones are needed for the quorum or a stream.
    /// Until they run, the effects of an empty store are unknown, and the whole plan would be refused.
    fn postpone_empty_nodes(&mut self) {
        let observed = &mut self.observed;
        let voters = observed.voters();
        let down: Vec<NodeId> =
            voters.iter().filter(|node| observed.report(node).is_none()).cloned().collect();
        let regains_quorum = observed.lost_quorum().is_none() && !observed.has_quorum_without(&down);
        let may_regain_data = StreamHealthReport::select(observed.reports())
            .is_some_and(|(_, health)| health.problems.iter().any(StreamProblem::is_unavailable));
        let Some(drift) = observed
            .drift
            .as_mut()
            .filter(|drift| (regains_quorum || may_regain_data) && !drift.stopped.is_empty())
        else {
            return;
        };

        for node in drift.without_store.extract_if(.., |node| voters.contains(node)) {
            let message = format!("{node} has lost its store, and is not created before the other nodes run");
            let next = format!("once they do, run `morpheus node repair {}` again", observed.document.forest);
            let error = CliError::new(Reason::NotHealthy, message).with_next(next);
            drift.notes.push(error.to_string());
            self.executor.inputs.unrepairable.push((node, error));
        }
    }

    fn are_all_nodes_working(&self) -> bool {
        self.observed
            .members()
            .iter()
            .all(|node| self.observed.report(node).is_some_and(|report| report.status != HealthStatus::Fail))
    }

    /// Returns whether the agents have reported a consumer that is ahead of its stream, which takes them some seconds.
    pub(super) fn reports_consumer_ahead(&self) -> bool {
        StreamHealthReport::select(self.observed.reports()).is_some_and(|(_, health)| {
            health.problems.iter().any(|problem| problem.reason.known() == Some(Reason::ConsumerAhead))
        })
    }

    /// Streams that cannot be read must not prevent the repair that brings them back. Its last wait reads them again.
    async fn readable_gaps(&self) -> Vec<SequenceGap> {
        Box::pin(find_sequence_gaps(&self.executor)).await.unwrap_or_else(|error| {
            self.executor.cx.ui.print_warning(&format!("could not check the consumers' positions: {error}"));
            Vec::new()
        })
    }

    /// Supplies the binaries on the command line to an upgrade that is resumed or taken back.
    async fn read_named_binaries(&mut self) -> Result<(), CliError> {
        let Executor { forest, options, inputs, cx, .. } = &mut self.executor;
        let agent = options.binaries.agent_binary.as_deref();
        let mut engine = options.binaries.named_engine().map(|(_, location)| location);
        if let Some(signed) = &forest.record.binaries {
            engine = engine.filter(|location| !signed.has_engine_from(location));
        }
        if agent.is_some() || engine.is_some() {
            inputs.new_binaries = Some(
                inspect_new_binaries(forest.provider, &forest.record, agent, engine.as_ref(), true, cx.ui)
                    .await?,
            );
        }
        Ok(())
    }

    /// Makes this change a repair. Returns how much of the unfinished work it has taken on.
    pub(super) async fn repair(&mut self) -> Result<ResumedWork, CliError> {
        // A repair that cannot see an unfinished rescue would start the nodes that it has given up.
        self.executor.forest.provider.registry_client().keyring.require_unsealed(&self.observed.document)?;
        self.target.resolves_fork = true;
        self.inspect_machines().await?;
        self.read_named_binaries().await?;
        let resumed = self.target.resume_all(&self.observed)?;
        self.target.summary.notes.extend(describe_pending_removals(&self.observed));
        if resumed == ResumedWork::Partial {
            self.target
                .summary
                .notes
                .push("the unfinished operations need a second plan, once the nodes run".to_owned());
        }
        Ok(resumed)
    }
}

/// Describes the members that are half removed, because a repair leaves those to `shrink`.
fn describe_pending_removals(observed: &ObservedForest) -> Vec<String> {
    let nodes = observed
        .reports()
        .map(|report| NodeState::new(report.node_id.as_str(), Some(report).into()))
        .collect();
    let mut state =
        ForestState::new(observed.document.forest.as_str(), observed.document.spec.provider, nodes);
    add_members(&mut state, observed);
    let mut problems = diagnose(&state).problems;
    problems.retain(|problem| matches!(problem.remedy.action(), Some(RemedyAction::Shrink(_))));
    problems.iter().map(|problem| format!("{}; {}", problem.message, problem.remedy.next)).collect()
}

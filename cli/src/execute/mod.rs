//! The executor, which makes every change to a forest.
//!
//! ```text
//! preflight ──confirmed──► sign the target ──► check the effects on data ──► run the operation ──► sign the stage ──► compare
//!                          and the record        ▲                                │                      │         the streams
//!                                                └────────────────────────────────┼──── next operation ──┘
//!                                                                                 └──► roll back, or leave the record
//! ```
//!
//! An operation succeeds only when it has observed its result. The caller holds the lock of an existing forest, and the
//! executor takes that of a new one.
//!
//! The methods of [`Executor`] maintain its own state: the signed document (`signing`, `commit`) and the streams that it
//! guards (`data_guard`). Each operation is a function of its module.
//!
//! Tearing down a forest, revoking a node, managing operators and deleting a backup must work with a missing or forged
//! document. They therefore bypass the planner, and share only its display and confirmation.

pub(crate) mod acknowledge;
mod balance;
pub(crate) mod binaries;
mod bucket;
pub(crate) mod certificates;
mod client_addresses;
mod commit;
mod data_guard;
mod delivery;
mod dns;
mod file_history;
mod load_balancer;
pub(crate) mod logins;
mod monitoring_access;
mod next_step;
mod nimsforest;
mod operators;
pub(crate) mod preflight;
#[cfg(test)]
mod quorum_tests;
mod recovery;
mod remove_nodes;
mod replacement;
mod restore;
pub(crate) mod revoke;
mod roll;
pub(crate) mod rotation;
pub(crate) mod sequence_gaps;
pub(crate) mod server_options;
mod settings;
mod share;
pub(crate) mod signing;
mod ssh_keys;
mod start_nodes;
pub(crate) mod task;
pub mod teardown;
mod tunnel;
mod unused_binaries;

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use forest_basics::binary::EngineKind;
use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_core::rpc::RestartOptions;
use forest_core::signed_document::{
    ForestDocument, ForestLifecycleStatus, OperationOutcome, TrustedDocument,
};
use forest_core::spec::AuthorizedKey;
use forest_core::streams::data_guard::DataGuard;
use forest_core::streams::{DataSafetyPlan, DataSafetyReport};
use schemars::JsonSchema;
use serde::Serialize;

use crate::args::{ClientSafetyArgs, DataSafetyArgs, NodeBinaryAndMachineArgs, TimeoutArg};
use crate::binaries::server_download::NatsServerDownloader;
use crate::binaries::set::NodeBinarySet;
use crate::clients::ingress::refresh_client_contexts;
use crate::config::SpecSource;
use crate::error::CliError;
use crate::execute::file_history::ReplacedFiles;
use crate::execute::start_nodes::OrderWithdrawal;
use crate::execute::task::TaskResults;
use crate::machines::MachineOrder;
use crate::machines::context::CliCommandContext;
use crate::machines::discovery::LocatedForest;
use crate::observe::backup::OpenedBackup;
use crate::observe::node_result::{NodeResultStatus, PerNodeCommandResult};
use crate::observe::readiness::NimsforestGoal;
use crate::observe::state::ObservedForest;
use crate::plan::steps::ExecutionStep;
use crate::plan::task::Task;
use crate::plan::{self, NodeChange, NodeRemoval, Operation, Plan, RollingChange, Target, journal};
use crate::share::registry_client::RegistryClient;
use crate::transport::hosts::ProviderReportedAddress;
use crate::ui::interrupt::InterruptedCommandHint;

/// The options of a command that apply to any plan.
#[derive(Debug, Clone, Default, clap::Args)]
pub(crate) struct ExecutionOptions {
    #[command(flatten)]
    pub(crate) safety: DataSafetyArgs,
    #[command(flatten)]
    pub(crate) clients: ClientSafetyArgs,
    #[command(flatten)]
    pub(crate) timeout: TimeoutArg,
    /// The binaries and machines for nodes that are created.
    #[command(flatten)]
    pub(crate) binaries: NodeBinaryAndMachineArgs,
    /// Whether the plan may open a webhook to everyone without a secret or a random path.
    #[arg(skip)]
    pub(crate) accept_open_webhooks: bool,
    /// Whether the plan may deploy a file that a later deployment has replaced.
    #[arg(skip)]
    pub(crate) accept_old_files: bool,
    /// Whether a new forest opens its monitoring port to this machine.
    #[arg(skip)]
    pub(crate) opens_monitoring_port: bool,
    /// The file that `apply` has read.
    #[arg(skip)]
    pub(crate) spec_source: Option<Arc<SpecSource>>,
}

impl ExecutionOptions {
    /// Returns the options of a command that cannot accept a loss of data.
    pub(crate) fn with_dry_run(dry_run: bool) -> Self {
        Self { safety: DataSafetyArgs { dry_run, accept_data_loss: false }, ..Self::default() }
    }
}

/// The inputs from this machine. They are never stored, so a resumed operation finds them again or names them.
#[derive(Default)]
pub(crate) struct LocalInputs<'a> {
    pub(crate) order: Option<Box<dyn MachineOrder + 'a>>,
    pub(crate) new_binaries: Option<NodeBinarySet>,
    /// The backup that the command line names. Its key may have come from a pipe, which can be read only once.
    pub(crate) backup: Option<Rc<OpenedBackup>>,
    /// The ssh keys in the file that `apply` has read. They must never come from a signed document or a backup.
    pub(crate) ssh_keys_of_file: Vec<AuthorizedKey>,
    /// The streams that the forest should have, if the plan could not make sure that none of them has to be restored.
    pub(crate) expected_streams: Vec<String>,
    /// The streams that the plan shows as replaced from a backup.
    replaced_streams: Vec<String>,
    /// Whether the plan's restore takes over an unfinished one, which may have deleted streams.
    takes_over_restore: bool,
    /// The members for which a repair must not wait, because the provider cannot start them.
    pub(crate) unrepairable: Vec<(NodeId, CliError)>,
}

/// The results of a plan's operations.
#[derive(Debug, Clone, Default, Serialize, JsonSchema)]
pub(crate) struct ExecutionResults {
    /// The nodes that the command acted on, each with the result of its last operation.
    pub(crate) nodes: Vec<PerNodeCommandResult>,
    /// The comparison of the streams with their state before the command, or `null` if none was needed.
    pub(crate) data_safety: Option<DataSafetyReport>,
    /// The streams that a rescue has emptied because only the lost nodes had them, or `null` if there was no rescue or
    /// they could not be listed.
    pub(crate) emptied_streams: Option<Vec<String>>,
    /// The servers that crashed while nodes were restarted, upgraded or reconfigured. Their agents have restarted them.
    pub(crate) crashes: Vec<roll::crashes::ServerCrash>,
    #[serde(skip)]
    pub(crate) tasks: TaskResults,
}

/// Checks and runs the plan of one command.
pub(crate) struct Executor<'a> {
    pub(crate) cx: &'a CliCommandContext<'a>,
    /// The forest, which is located again whenever its members change.
    pub(crate) forest: LocatedForest<'a>,
    /// The document from which the plan was made, and later the one that was last signed.
    pub(crate) document: ForestDocument,
    pub(crate) options: ExecutionOptions,
    pub(crate) inputs: LocalInputs<'a>,
    pub(crate) results: ExecutionResults,
    /// Whether the forest has no signed document yet.
    pub(crate) is_new: bool,
    /// Whether the target comes from a spec that anyone may have written, and whose plan is not confirmed yet. No check may
    /// then run a program that it names, or pass on a variable.
    pub(crate) is_spec_unconfirmed: bool,
    /// Whether the last record of the document is this command's.
    has_record: bool,
    /// The last document that this command has seen a majority store.
    committed: Option<TrustedDocument>,
    /// See [`Plan::excused`].
    excused: Vec<NodeId>,
    /// The effects on data that the operator has confirmed.
    announced: DataSafetyPlan,
    /// The streams before the first operation that stopped a server.
    baseline: Option<DataGuard>,
}

/// The reason why an operation stopped.
enum OperationError {
    /// The cause lies outside the change, so the operation can be resumed.
    Interrupted(CliError),
    /// A node does not work with the change, which must be taken back.
    Harmful(CliError),
}

impl From<CliError> for OperationError {
    fn from(error: CliError) -> Self {
        Self::Interrupted(error)
    }
}

impl<'a> Executor<'a> {
    pub(crate) fn new(
        cx: &'a CliCommandContext<'a>,
        forest: LocatedForest<'a>,
        document: ForestDocument,
        options: ExecutionOptions,
    ) -> Self {
        Self {
            cx,
            forest,
            document,
            options,
            inputs: LocalInputs::default(),
            results: ExecutionResults::default(),
            is_new: false,
            is_spec_unconfirmed: false,
            has_record: false,
            committed: None,
            excused: Vec::new(),
            announced: DataSafetyPlan::default(),
            baseline: None,
        }
    }

    /// Runs `plan`, which has passed [`preflight::preflight`], and stops at the first failure.
    ///
    /// # Errors
    /// Returns that failure, with the command that resumes the work if any is left.
    pub(crate) async fn execute(&mut self, plan: &Plan) -> Result<(), CliError> {
        self.announced = plan.summary.streams.clone().unwrap_or_default();
        self.excused.clone_from(&plan.excused);
        if self.document.share.is_some() && !self.is_new {
            // The share may have returned or moved since the command asked for its lock.
            self.cx.lock.acquire(self.share(), &plan.document.forest).await?;
        }

        let original = self.document.clone();
        for step in plan.steps(&self.document) {
            if let ExecutionStep::Run(operation) = step
                && let Err(error) = self.check_effects_again(operation).await
            {
                return Err(self.handle_failure(step, error.into(), &original).await);
            }
            if let Err(error) = self.run_step(step, plan).await {
                return Err(self.handle_failure(step, error, &original).await);
            }
        }
        Ok(())
    }

    async fn run_step(&mut self, step: ExecutionStep<'_>, plan: &Plan) -> Result<(), OperationError> {
        let CliCommandContext { env, ui, .. } = *self.cx;
        let is_final_check = !matches!(
            step,
            ExecutionStep::StageBinaries
                | ExecutionStep::UploadSshKeys(_)
                | ExecutionStep::PrepareValidation
                | ExecutionStep::SignTarget
                | ExecutionStep::Run(_)
        );
        if is_final_check {
            ui.progress().set_resume_hint(InterruptedCommandHint {
                notice: "all changes have been made, but the final checks have not".to_owned(),
                resume_command: format!("morpheus doctor {}", self.document.forest),
                undo_command: None,
            });
        }

        match step {
            ExecutionStep::StageBinaries => preflight::stage_binaries(self, plan).await?,
            ExecutionStep::UploadSshKeys(keys) => ssh_keys::upload(&self.forest, keys).await?,
            ExecutionStep::PrepareValidation => certificates::prepare_validation(self, &plan.document).await,
            ExecutionStep::SignTarget => self.sign_target(plan).await?,
            ExecutionStep::Run(operation) => self.run(operation).await?,
            ExecutionStep::PublishAddresses => _ = dns::publish_addresses(self, &[]).await?,
            ExecutionStep::AwaitNimsforest => {
                nimsforest::await_nimsforest(self, NimsforestGoal::Working, &mut ui.progress()).await?;
            }
            ExecutionStep::AwaitClientsServed => restore::await_clients_served(self).await?,
            ExecutionStep::EnforceAccountLimits => restore::enforce_account_limits(self).await?,
            ExecutionStep::CompareStreams => self.compare_streams().await?,
            ExecutionStep::EvenOutLeaders { keep_consumer_leaders } => {
                self.forest.even_out_leaders(keep_consumer_leaders, ui).await;
            }
            ExecutionStep::Settle => recovery::settle(self).await,
            ExecutionStep::PrintRemainingWarnings => recovery::print_remaining_warnings(self).await,
            ExecutionStep::RefreshClientContexts => {
                refresh_client_contexts(self.forest.provider, &self.document.forest, env, ui).await;
            }
        }
        Ok(())
    }

    async fn run(&mut self, operation: &Operation) -> Result<(), OperationError> {
        let progress = &mut self.cx.ui.progress();
        let was_planting = self.document.membership.status == ForestLifecycleStatus::Provisioning;
        let accepted_losses = acknowledge::losses_accepted_for(self, operation).await;
        if operation.suspends_nimsforest() {
            nimsforest::await_nimsforest(self, NimsforestGoal::Suspended, progress).await?;
        }

        match operation {
            Operation::ApplySettings(settings) => {
                settings::apply_settings(self, settings, progress).await?;
                if settings.changes_ports {
                    load_balancer::update(self, progress).await?;
                    load_balancer::await_service(self, &[], progress).await?;
                }
            }
            Operation::Roll(roll) => roll::roll(self, roll, progress).await?,
            Operation::StartNodes(start) => {
                // The founders need the load balancer for their certificates, and further nodes may need a larger one.
                if self.document.spec.hetzner.load_balancer && load_balancer::is_updated_by(operation) {
                    load_balancer::update(self, progress).await?;
                }
                start_nodes::start_nodes(self, start, progress).await?;
            }
            Operation::RemoveNodes(removal) => remove_nodes::remove_nodes(self, removal, progress).await?,
            Operation::Rescue(lost) => remove_nodes::rescue(self, lost, progress).await?,
            Operation::Task(task) => task::run_task(self, task, progress).await?,
            Operation::DeliverDocument { nodes } => delivery::offer_document(self, nodes).await,
            Operation::CleanUp(leftovers) => {
                self.forest.machines()?.reconcile(&self.forest.record, leftovers).await?;
                self.share().clean_registry(&self.forest.record.id)?;
            }
            Operation::ResolveFork => {
                let resolution = self.publish_current_document().await?;
                self.commit(resolution).await.map_err(CliError::from)?;
                // The members that held a conflicting document may be outside that majority.
                delivery::offer_document(self, &Vec::from_iter(self.document.admitted_nodes().cloned()))
                    .await;
            }
            Operation::MoveShare(share_move) => share::move_share(self, share_move, progress).await?,
            Operation::EncryptRoutes => tunnel::encrypt_routes(self, progress).await?,
            Operation::AwaitRecovery => {
                load_balancer::update(self, progress).await?;
                recovery::await_recovery(self, progress).await?;
            }
        }

        acknowledge::acknowledge_losses_of(self, &accepted_losses).await?;
        if operation.is_recorded() {
            let replaced_files = ReplacedFiles::store(self, operation);
            let complete = |document: &mut ForestDocument| {
                journal::complete_operation(document, operation);
                if let Some(replaced) = &replaced_files {
                    replaced.record_in(document);
                }
            };
            self.sign(complete).await?;
        }

        match operation {
            Operation::Roll(RollingChange { change: NodeChange::Binaries(_), .. }) => {
                unused_binaries::delete_unused(&self.forest)?;
            }
            Operation::Rescue(_) | Operation::RemoveNodes(_) => self.locate().await?,
            // The new nodes have just become active.
            Operation::StartNodes(start) => {
                // `apply` waits for the certificates of a new forest itself.
                if !was_planting || self.options.spec_source.is_none() {
                    certificates::await_new_certificates(self, &start.nodes, progress).await;
                }
                dns::publish_addresses(self, &[]).await?;
                load_balancer::await_service(self, &[], progress).await?;
            }
            _ => {}
        }
        Ok(())
    }

    /// Takes back what must not stay, and returns the error to report. `original` is the document before the plan.
    async fn handle_failure(
        &mut self,
        step: ExecutionStep<'_>,
        error: OperationError,
        original: &ForestDocument,
    ) -> CliError {
        let is_harmful = matches!(error, OperationError::Harmful(_));
        let (OperationError::Interrupted(mut error) | OperationError::Harmful(mut error)) = error;
        if step != ExecutionStep::SignTarget {
            self.record_error(&error).await;
        }

        let ExecutionStep::Run(operation) = step else { return error };
        // Taking the operation back would need a majority too.
        if error.reason == Reason::ChangeUncommitted {
            return self.advise_on_unfinished(operation, error);
        }

        match operation {
            Operation::Roll(roll)
                if is_harmful
                    && !roll.is_rollback
                    && !matches!(roll.change, NodeChange::Restart | NodeChange::Reboot(_)) =>
            {
                let outcome = match self.undo(operation, OperationOutcome::RolledBack).await {
                    Ok(()) if self.document.server_rollout.is_finished() => "the change was rolled back on all nodes, and no later step was run; users and client settings stay as signed".to_owned(),
                    Ok(()) => "the change was rolled back, but a node that has had server.jetstream.key keeps it, because its store may already be encrypted".to_owned(),
                    Err(cause) => format!("the change could not be rolled back: {}", cause.message),
                };
                error = error.with_note(outcome);
            }
            Operation::Task(Task::Restore(_)) if self.inputs.takes_over_restore => {}
            Operation::StartNodes(_) if start_nodes::is_refused_order(error.reason) => {
                match start_nodes::withdraw_order(self, original).await {
                    Ok(OrderWithdrawal::Done) => {
                        return error.with_note("the forest keeps its nodes, and has no new server");
                    }
                    Ok(OrderWithdrawal::LeftToOperator) => {}
                    Err(cause) => {
                        error =
                            error.with_note(format!("the order could not be withdrawn: {}", cause.message));
                    }
                }
            }
            Operation::Task(task) if task.stays_unfinished_after(&error) => {}
            // The agent continues to leave when nothing blocks it any more.
            Operation::RemoveNodes(_) if error.reason == Reason::Leaving => {}
            // These need no repair if they failed before they changed anything, and cannot be undone otherwise.
            Operation::RemoveNodes(NodeRemoval { successor: None, .. }) | Operation::Task(_)
                if operation.is_recorded() =>
            {
                _ = self.undo(operation, OperationOutcome::Failed).await;
            }
            _ => {}
        }

        self.advise_on_unfinished(operation, error)
    }

    /// Adds to `error` how the failed `operation` continues, if it is left unfinished.
    fn advise_on_unfinished(&self, operation: &Operation, mut error: CliError) -> CliError {
        let starts_nodes = matches!(operation, Operation::StartNodes(_));
        let record = match self.document.operations.last() {
            Some(record) if self.has_record && record.outcome.is_none() => record,
            _ if starts_nodes => {
                let retry = format!("try again with `morpheus node repair {}`", self.document.forest);
                return next_step::with_resume(error, &retry, starts_nodes);
            }
            _ => return error,
        };

        if record.suspends_nimsforest && self.runs_nimsforest() {
            error = error.with_note("NimsForest stays stopped until the operation has ended");
        }

        let hint = self.resume_hint(record);
        let must_finish =
            matches!(operation, Operation::Task(task) if task.obstacle_to_cancelling().is_some());
        let resume = match hint.undo_command {
            Some(undo) if !must_finish => {
                format!("resume with `{}`, or give up with `{undo}`", hint.resume_command)
            }
            _ => format!("resume with `{}`", hint.resume_command),
        };
        next_step::with_resume(error, &resume, starts_nodes)
    }

    /// Plans and runs the reverse of the running `operation`, as `node repair --cancel` would.
    async fn undo(&mut self, operation: &Operation, outcome: OperationOutcome) -> Result<(), CliError> {
        let registry = self.share().read(&self.forest.record.id)?;
        let observed = ObservedForest::read(&self.forest, &registry).await?;
        let mut target = Target::new(&observed);
        target.undo_failed(operation, outcome, &observed)?;
        let plan = plan::plan(&target, &observed)?;
        if plan.operations.is_empty() {
            self.sign(|document| document.clone_from(&plan.document)).await?;
            // A node that stays after all gets its DNS records back.
            return dns::publish_addresses(self, &[]).await.map(drop);
        }

        self.inputs.new_binaries = None;
        // The comparison would report what the failed change has done.
        self.baseline = None;

        // Staging is where each node's downgrade guard decides whether the previous binary may open its store.
        for step in plan.steps(&self.document) {
            if let Err(OperationError::Interrupted(error) | OperationError::Harmful(error)) =
                self.run_step(step, &plan).await
            {
                if let ExecutionStep::Run(_) = step {
                    self.record_error(&error).await;
                }
                return Err(error);
            }
        }
        Ok(())
    }

    /// Returns whether the signed spec names NimsForest as the engine.
    pub(crate) fn runs_nimsforest(&self) -> bool {
        self.document.spec.engine.kind == Some(EngineKind::Nimsforest)
    }

    fn restart_timeout(&self) -> Duration {
        self.options.timeout.unwrap_or(self.forest.provider.restart_timeout())
    }

    fn restart_options(&self, roll: &RollingChange) -> RestartOptions {
        RestartOptions {
            wait: self.restart_timeout(),
            accept_data_loss: self.options.safety.accept_data_loss,
            allow_downgrade: matches!(&roll.change, NodeChange::Binaries(upgrade) if upgrade.allow_downgrade),
            is_rollback: roll.is_rollback,
        }
    }

    fn share(&self) -> &'a RegistryClient {
        self.forest.provider.registry_client()
    }

    async fn locate(&mut self) -> Result<(), CliError> {
        self.forest = LocatedForest::locate_live(self.forest.provider, &self.document.forest).await?;
        Ok(())
    }

    pub(crate) fn downloader(&self) -> NatsServerDownloader<'a> {
        NatsServerDownloader { ui: self.cx.ui, env: self.cx.env, dry_run: self.options.safety.dry_run }
    }

    /// Records the result of an operation for `node`.
    fn report_node(&mut self, node: &NodeId, status: NodeResultStatus) {
        let ip = self.forest.target(node.as_str()).map(|target| target.ip);
        let ip = ip.or_else(|_| self.forest.host(node).map(ProviderReportedAddress::ip));
        self.results.nodes.retain(|earlier| earlier.node_id != *node);
        self.results.nodes.push(PerNodeCommandResult {
            node_id: node.clone(),
            ip: ip.map(|ip| ip.to_string()).unwrap_or_default(),
            status,
        });
    }
}

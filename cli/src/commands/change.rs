//! The path that every change takes: observe, edit the target, plan, show, confirm, execute, report.
//!
//! A command opens a [`Change`], edits its target, and runs it. The edits that need this machine's files are in
//! `new_forest`, `settings`, `launch_options` and `binaries`.

mod binaries;
mod flags;
mod launch_options;
mod losses;
mod named;
mod new_forest;
mod settings;
mod spec_file;
mod ssh_keys;
mod standby;
#[cfg(test)]
mod tests;
mod tls_ports;

use forest_basics::error::ReportedError;
use forest_basics::id::ForestId;
use forest_basics::reason::Reason;
use forest_basics::sanitize;
use forest_core::keys::OperatorKey;
use forest_core::registry::Registry;
use forest_core::signed_document::MemberState;
use futures::FutureExt as _;
use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Serialize, Serializer};
use serde_json::Value;

use self::flags::GivenFlags;
use crate::args::NodeBinaryAndMachineArgs;
use crate::config::operator_key;
use crate::error::CliError;
use crate::execute::preflight::preflight;
use crate::execute::task::require_no_refusals;
use crate::execute::{ExecutionOptions, ExecutionResults, Executor, LocalInputs};
use crate::machines::Provider;
use crate::machines::context::{CliCommandContext, OpenedForest};
use crate::machines::cost::MonthlyCost;
use crate::machines::discovery::LocatedForest;
use crate::observe::backup::backups_of_created_streams;
use crate::observe::node_result::NodeResultStatus;
use crate::observe::state::ObservedForest;
use crate::plan::summary::{ChangeAction, PlanSummary, PlannedChange};
use crate::plan::{self, Plan, Target, limits};
use crate::record::ForestRecord;
use crate::share::registry_client::removed_logins;
use crate::ui::progress::ProgressReporter;
use crate::ui::table::Table;
use crate::ui::{CliCommandResult, Text, Ui, warnings};

pub(super) use self::binaries::UpgradeInputs;
pub(super) use self::flags::outdated_file_advice;
pub(super) use self::new_forest::NewForestInputs;
pub(super) use self::spec_file::spec_file_advice;
pub(super) use self::tls_ports::ApplyOutput;

/// A change to a forest that is being prepared.
pub(super) struct Change<'a> {
    pub(super) executor: Executor<'a>,
    pub(super) registry: Registry,
    pub(super) observed: ObservedForest,
    pub(super) target: Target,
    pub(super) source: ChangeSource,
    /// The name of the file that `apply` has read.
    pub(super) spec_file: Option<String>,
    /// The machines and binaries from the command line that the planned forest must have.
    pub(super) named: NodeBinaryAndMachineArgs,
}

/// The source of a change, which decides how much the operator is assumed to know about it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ChangeSource {
    /// The command line names the change.
    CommandLine,
    /// The change follows from a file, which may be outdated. Removals need `prune`.
    File { prune: bool },
    /// The operator has left the decision to morpheus, and is not asked.
    Automatic,
}

/// The output of every command that changes a forest.
#[derive(Debug, Clone, Serialize, JsonSchema)]
pub(super) struct ChangeReport {
    pub(super) forest_id: ForestId,
    pub(super) result: ChangeResult,
    #[serde(flatten)]
    pub(super) plan: PlanSummary,
    #[serde(flatten)]
    pub(super) results: ExecutionResults,
    /// The current cost of the resources at a cloud provider, if the command has changed them.
    pub(super) cost: Option<MonthlyCost>,
    /// The results that only this command reports, or `null`. `morpheus config schema` lists the schemas.
    pub(super) details: Value,
    /// The reason for the result `refused` or `failed`, the drift that `apply --check` has found, and otherwise `null`.
    #[serde(serialize_with = "serialize_error")]
    #[schemars(with = "Option<ReportedError>")]
    pub(super) error: Option<CliError>,
    /// The output for people.
    #[serde(skip)]
    pub(super) text: Text,
    #[serde(skip)]
    is_dry_run: bool,
}

/// The result of a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub(super) enum ChangeResult {
    /// There was nothing to change.
    Unchanged,
    /// A dry run found changes.
    Planned,
    /// The plan needs a confirmation or a flag. Nothing was changed.
    Refused,
    /// All changes were made and checked.
    Applied,
    /// An operation failed, or a node did not respond. Earlier operations remain in effect.
    Failed,
}

// Many commands await these methods. The large futures in them are boxed, so that their drop code is not compiled
// into each command.
impl<'a> Change<'a> {
    /// Observes the existing forest `id`.
    ///
    /// # Errors
    /// Fails if the forest is being torn down, or if no signed document can be verified and unsealed.
    pub(super) async fn open(
        provider: &'a Provider,
        id: &ForestId,
        cx: &'a CliCommandContext<'a>,
        options: ExecutionOptions,
    ) -> Result<Self, CliError> {
        let change = Self::open_without_key(provider, id, cx, options).await?;
        provider.registry_client().keyring.require_unsealed(&change.observed.document)?;
        Ok(change)
    }

    /// Like [`Self::open`], for a command that signs nothing, and whose plan depends on nothing that is sealed.
    pub(super) async fn open_without_key(
        provider: &'a Provider,
        id: &ForestId,
        cx: &'a CliCommandContext<'a>,
        options: ExecutionOptions,
    ) -> Result<Self, CliError> {
        let share = provider.registry_client();
        let locate = async |registry: &Registry| {
            let record = ForestRecord::require_live(share, registry, id)?;
            Ok::<_, CliError>(LocatedForest::locate(provider, registry, record).await)
        };

        let mut registry = share.read(id)?;
        let mut forest = locate(&registry).await?;
        let located_by = share.documents().read_signed(id).ok();
        let mut observed = ObservedForest::read(&forest, &registry).boxed_local().await?;

        // The nodes had a newer document than the share, and it may name other members.
        if located_by.as_ref() != Some(&observed.document) {
            registry = share.read(id)?;
            forest = locate(&registry).await?;
            observed = ObservedForest::read(&forest, &registry).boxed_local().await?;
        }

        // A member that has yet to join, or that has already left, has no vote and serves no client. Waiting for it would
        // keep a resumed plan from ever reaching the operation that creates or removes it.
        for member in &observed.document.membership.members {
            let node = observed.node(&member.id);
            if member.state != MemberState::Active && !node.is_registered && node.report.is_none() {
                forest.nodes.targets.retain(|target| target.node != member.id);
                forest.nodes.absent.retain(|absent| absent.node_id != member.id.as_str());
            }
        }
        Ok(Self::new(Executor::new(cx, forest, observed.document.clone(), options), registry, observed))
    }

    pub(super) fn new(executor: Executor<'a>, registry: Registry, observed: ObservedForest) -> Self {
        Self {
            executor,
            registry,
            target: Target::new(&observed),
            observed,
            source: ChangeSource::CommandLine,
            spec_file: None,
            named: NodeBinaryAndMachineArgs::default(),
        }
    }

    /// Discards the target and the inputs of any earlier plan, so that the change can be planned again.
    pub(super) fn reset_target(&mut self) {
        self.target = Target::new(&self.observed);
        self.executor.inputs = LocalInputs::default();
    }

    /// Returns the plan, after all of its checks. It changes no node.
    pub(super) async fn plan(&mut self) -> Result<Plan, CliError> {
        self.provide_auxiliary_server().boxed_local().await?;
        let document = &self.target.document;
        let may_lower_server_limit = self.target.rolls_server_config
            && document
                .server_rollout
                .target
                .as_ref()
                .is_some_and(|desired| limits::may_lower(&document.committed_server_config(), desired));
        if may_lower_server_limit
            || self.target.adds_store_key(&self.observed.document)
            || !self.target.is_planting()
                && limits::lowers_account_limit(&self.observed.document.spec, &document.spec)
        {
            self.observed.streams = Some(self.executor.read_streams().boxed_local().await?);
        }

        if let Some(request) = self.target.declaration_comparison(&self.observed) {
            let forest = &self.executor.forest;
            let compare = async {
                let node = forest.select_working_node("compare the declared streams").await?;
                forest.call(&node, request, &mut ProgressReporter::silent()).await
            };
            let compared = compare.boxed_local().await;
            if let Ok(compared) = &compared {
                self.observed.backups =
                    backups_of_created_streams(forest.provider.registry_client(), document, compared);
            }
            // A repair must first bring the nodes back, whatever is missing.
            if compared.is_err() || self.observed.is_for_repair() {
                let declared = self.observed.document.spec.declared_streams();
                self.executor.inputs.expected_streams = declared.map(|stream| stream.stream_name()).collect();
            }
            self.observed.declarations = Some(compared);
        }

        let mut plan = plan::plan(&self.target, &self.observed)?;
        plan.check_size()?;
        if !self.executor.options.safety.dry_run {
            removed_logins::require_storage(&self.observed.document, &plan.document, self.executor.cx.env)?;
        }
        if let Some(Ok(compared)) = &self.observed.declarations {
            require_no_refusals(&self.executor, &compared.refusals, "nothing was changed")?;
        }
        preflight(&mut self.executor, &mut plan, &self.registry, self.observed.streams.as_ref())
            .boxed_local()
            .await?;
        // A new forest is made of what the command line names.
        if !self.executor.is_new {
            named::require_machines_used(&self.named, &plan.document)?;
            named::require_binaries_used(&self.named, &plan.document)?;
        }

        plan.note_nimsforest_nodes(&self.observed.document, self.executor.is_new);
        let spec = &plan.document.spec;
        if spec.keeps_backups() && spec.backup != self.observed.document.spec.backup {
            let cx = self.executor.cx;
            plan.summary.notes.push(operator_key::backup_key_notice(cx.config_path, cx.env));
        }
        self.note_backups_of_losses(&mut plan.summary);
        // The name alone is no reason to sign a new document.
        if let Some(name) = &self.spec_file
            && let Some(source) = &self.executor.options.spec_source
            && !plan.summary.changes.is_empty()
        {
            spec_file::record(&mut plan.document, name, source);
        }
        Ok(plan)
    }

    /// Plans the change, and executes it unless this is a dry run or the operator does not confirm it.
    ///
    /// # Errors
    /// Fails if there is no plan. Later failures are part of the report.
    pub(super) async fn run(&mut self) -> Result<ChangeReport, CliError> {
        let plan = self.plan().await?;
        let report = self.review(&plan);
        self.execute(&plan, report).await
    }

    /// Shows `plan`, and has it confirmed unless this is a dry run.
    pub(super) fn review(&self, plan: &Plan) -> ChangeReport {
        let summary = &plan.summary;
        let Executor { options, cx, .. } = &self.executor;
        let given = GivenFlags {
            source: self.source,
            options,
            can_confirm: cx.ui.assumes_yes() || cx.ui.can_prompt() || options.safety.dry_run,
        };
        let refusal = given.approve(plan, &self.observed).err();

        ChangeReport::review(
            &plan.document.forest,
            summary.clone(),
            refusal,
            self.source,
            options.safety.dry_run,
            cx.ui,
        )
    }

    /// Executes `plan` if the `report` of its review approves it.
    pub(super) async fn execute(
        &mut self,
        plan: &Plan,
        mut report: ChangeReport,
    ) -> Result<ChangeReport, CliError> {
        let summary = &plan.summary;
        let has_no_work = summary.changes.is_empty()
            && plan.operations.is_empty()
            && plan.document.operations == self.observed.document.operations;
        if !report.is_approved() || has_no_work {
            return Ok(report);
        }

        for warning in
            summary.warnings.iter().filter(|warning| summary.precondition.as_ref() != Some(warning))
        {
            warnings::remember(warning);
        }
        if self.executor.is_new {
            ensure_key(self.executor.cx).await?;
        }

        let began_at = Timestamp::now();
        if let Err(error) = self.executor.execute(plan).boxed_local().await {
            report.fail(error);
        }

        if summary.new_servers.is_some()
            || self.executor.results.nodes.iter().any(|node| node.status == NodeResultStatus::Removed)
        {
            report.cost = self.executor.forest.provider.services.cost().await;
        }
        // A command that resumes an operation may be completing the work of `apply`.
        if !matches!(self.source, ChangeSource::File { .. })
            && self.observed.document.unfinished_operations().next().is_none()
            && let Some(advice) = spec_file_advice(&self.observed.document, &self.executor.document)
        {
            self.executor.cx.ui.print_info(Text::note(advice));
        }

        report.add_results(self.executor.results.clone());
        self.advise_on_losses(&mut report, began_at).boxed_local().await;
        Ok(report)
    }
}

impl ChangeReport {
    /// Shows `plan` and has it confirmed, for a command that must work where no [`Change`] can be opened, because the
    /// registry or the signed document may be missing or forged. The command goes on if [`Self::is_approved`].
    pub(super) fn propose(forest: &ForestId, plan: PlanSummary, dry_run: bool, ui: &Ui) -> Self {
        Self::review(forest, plan, None, ChangeSource::CommandLine, dry_run, ui)
    }

    fn review(
        forest: &ForestId,
        plan: PlanSummary,
        refusal: Option<CliError>,
        source: ChangeSource,
        is_dry_run: bool,
        ui: &Ui,
    ) -> Self {
        let has_changes = !plan.changes.is_empty();
        let mut report = Self {
            forest_id: forest.clone(),
            result: if has_changes { ChangeResult::Planned } else { ChangeResult::Unchanged },
            text: plan.render(forest.as_str(), ui.is_verbose()),
            plan,
            results: ExecutionResults::default(),
            cost: None,
            details: Value::Null,
            error: None,
            is_dry_run,
        };

        if is_dry_run {
            if let Some(details) = &report.plan.machine_details {
                report.text.push_paragraph(details.clone());
                report.add_line(Text::verbatim(""));
            }
            if ui.is_verbose() {
                let files = report.plan.machine_files().map(|file| Text::verbatim(format!("{file}\n")));
                report.text.extend(files);
            }
            let verdict = refusal.map(|refusal| format!("this plan would be refused: {refusal}"));
            report.add_line(Text::labelled("dry run: ", verdict.as_deref().unwrap_or("nothing was changed")));
        } else if has_changes {
            report.error = match refusal {
                Some(refusal) => Some(refusal),
                None => report.confirm(source, ui).err(),
            };
            report.result =
                if report.error.is_some() { ChangeResult::Refused } else { ChangeResult::Applied };
        }
        report
    }

    /// Shows the plan and asks for confirmation. What cannot be undone is confirmed with the forest's name.
    ///
    /// Without a terminal, `--yes` is required, except for a change that the command line names and that removes, moves and
    /// restarts nothing. Scripts depend on that for `plant` and `grow`.
    fn confirm(&mut self, source: ChangeSource, ui: &Ui) -> Result<(), CliError> {
        let text = std::mem::take(&mut self.text);
        let summary = &self.plan;
        let forest = self.forest_id.as_str();
        let is_irreversible = summary.has_any(&[ChangeAction::Remove, ChangeAction::Replace])
            || summary.streams.as_ref().is_some_and(|streams| streams.requires_accept_data_loss);

        if ui.can_prompt() && source != ChangeSource::Automatic {
            // The operator must see what they confirm, even with --quiet.
            ui.print_message(text);
            if !is_irreversible {
                if ui.ask_yes_no("apply this plan?") {
                    return Ok(());
                }
                return Err(CliError::new(Reason::ConfirmationNeeded, "not confirmed: nothing was changed"));
            }
        } else {
            ui.print_info(text);
            let is_from_file = matches!(source, ChangeSource::File { .. });
            if !is_from_file
                && !is_irreversible
                && !summary.has_any(&[ChangeAction::Restart, ChangeAction::Move])
            {
                return Ok(());
            }
        }

        ui.confirm(&format!("this plan will be applied to forest {forest}"), forest)
    }

    /// Returns whether this is neither a dry run nor a refusal.
    pub(super) fn is_approved(&self) -> bool {
        !self.is_dry_run && self.result != ChangeResult::Refused
    }

    /// Returns whether the plan has changes that may be made. Their result is `Applied` from the review on, unless they fail.
    pub(super) fn has_approved_changes(&self) -> bool {
        self.result == ChangeResult::Applied
    }

    /// Returns whether the forest is as the command asked, after a real run.
    pub(super) fn has_succeeded(&self) -> bool {
        self.is_approved() && self.error.is_none()
    }

    /// Adds the `changes` that an earlier plan of the same command has applied.
    pub(super) fn prepend_changes(&mut self, changes: Vec<PlannedChange>) {
        if self.result == ChangeResult::Unchanged && !changes.is_empty() {
            self.result = ChangeResult::Applied;
        }
        self.plan.changes.splice(0..0, changes);
    }

    /// Appends `line` to the text.
    pub(super) fn add_line(&mut self, line: impl Into<Text>) {
        self.text.push(line);
    }

    /// Makes the command fail with `error`, unless it has already failed.
    pub(super) fn fail(&mut self, error: CliError) {
        if self.result == ChangeResult::Unchanged {
            // The text says that the forest is as requested.
            self.text = self.plan.remarks();
        }
        if self.error.is_none() {
            self.result = ChangeResult::Failed;
            self.error = Some(error);
        }
    }

    pub(super) fn add_results(&mut self, results: ExecutionResults) {
        if !results.nodes.is_empty() {
            let rows = results
                .nodes
                .iter()
                .map(|node| vec![node.node_id.to_string(), node.ip.clone(), node.status.to_string()]);
            self.add_line(Table::new(&["node", "address", "status"], rows).with_status("status"));
        }
        for crash in &results.crashes {
            self.add_line(crash.render(&self.forest_id));
        }
        self.add_line(results.tasks.lines.clone());
        if let Some(report) = &results.data_safety {
            self.add_line(report.render().trim_start());
        }
        for stream in results.emptied_streams.iter().flatten() {
            self.add_line(Text::field("emptied", sanitize::line(stream)));
        }
        self.text.extend(self.cost.as_ref().and_then(MonthlyCost::summary));

        self.results = results;
    }

    /// Returns the result, with what only this command reports.
    pub(super) fn with_details(self, details: &impl Serialize) -> CliCommandResult {
        Self { details: serde_json::json!(details), ..self }.into_result()
    }

    /// Returns the result, with the text and any error of `output`, and with its JSON as the details.
    pub(super) fn with_output(mut self, output: CliCommandResult) -> CliCommandResult {
        if let Some(error) = output.error {
            self.fail(error);
        }
        Self { details: output.json, text: output.text, ..self }.into_result()
    }

    pub(super) fn into_result(self) -> CliCommandResult {
        CliCommandResult::new(&self, self.text.clone()).with_error(self.error)
    }
}

/// Moves a built-in share whose host is down, for a command that signs a document without the planner.
///
/// # Errors
/// Fails if the share cannot move, or if the operator does not confirm the move.
pub(super) async fn move_unavailable_share(
    opened: &OpenedForest,
    cx: &CliCommandContext<'_>,
) -> Result<(), CliError> {
    let share = opened.provider.registry_client();
    if !share.storage.is_built_in() || share.storage.outage().is_none() {
        return Ok(());
    }
    let mut change =
        Change::open(&opened.provider, &opened.record.id, cx, ExecutionOptions::default()).await?;
    change.target.needs_share = true;
    change.run().await?.error.map_or(Ok(()), Err)
}

#[expect(clippy::ref_option, reason = "serde passes a reference to the field")]
fn serialize_error<S: Serializer>(error: &Option<CliError>, serializer: S) -> Result<S::Ok, S::Error> {
    error.as_ref().map(CliError::to_reported).serialize(serializer)
}

/// Returns this machine's operator key, and tells the operator if it had to be created.
pub(super) async fn ensure_key(cx: &CliCommandContext<'_>) -> Result<OperatorKey, CliError> {
    let operator_key::LoadedKey { key, created_in } =
        operator_key::load_or_create(cx.config_path, cx.env).await?;
    if let Some(path) = created_in {
        cx.ui.print_info(format!("created an operator key in {}; keep a copy of this file", path.display()));
    }
    Ok(key)
}

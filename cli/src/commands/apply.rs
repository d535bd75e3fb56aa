//! `morpheus apply`: creates or changes a forest so that it matches a spec file.

use std::path::{Path, PathBuf};

use clap::Args;
use forest_core::binary::EngineKind;
use forest_core::id::ForestId;
use forest_core::output::ReportedError;
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use forest_core::spec::{ForestSpec, MachineProviderKind};
use forest_core::yaml::{self, ConfigError};
use schemars::JsonSchema;
use serde::Serialize;

use crate::args::{DataSafetyArgs, EngineEnvAndFileArgs, NodeBinaryAndMachineArgs, TimeoutArg};
use crate::config::operator_key::backup_key_notice;
use crate::converge::StepContext;
use crate::converge::plan::{ForestPlan, PlanOptions};
use crate::converge::plant::PlantStep;
use crate::converge::report::{ChangeAction, PlanSummary};
use crate::converge::settings::wait_for_users;
use crate::error::CliError;
use crate::forest::ingress::refresh_client_contexts;
use crate::forest::keyring::ClientCredentialStore;
use crate::forest::provider::Provider;
use crate::forest::record::ForestRegistryRecord;
use crate::provider::{self, CliCommandContext, ExistingForestCommand, PlantForestCommand, unmanaged};
use crate::ui::{CliCommandResult, Ui, print_stderr};

/// Arguments of `morpheus apply`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus apply -f grove.yaml --dry-run
  morpheus apply -f grove.yaml
  morpheus apply -f grove.yaml --prune --yes")]
pub struct ApplySpecArgs {
    /// The forest spec, or - for standard input
    #[arg(long, short, value_name = "FILE")]
    pub file: PathBuf,
    /// Show the plan, and change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Allow the removal of nodes and users that the spec does not have
    #[arg(long)]
    pub prune: bool,
    /// With --prune: remove nodes even if they are dead
    #[arg(long, requires = "prune")]
    pub force: bool,
    /// Proceed even if the plan loses data or the streams cannot be read; no other option implies this
    #[arg(long)]
    pub accept_data_loss: bool,
    /// Allow an older nats-server, provided that it can read all streams
    #[arg(long)]
    pub downgrade: bool,
    /// Plant a local NimsForest although it accepts NATS clients from the whole network without a password
    #[arg(long)]
    pub accept_exposure: bool,
    /// Path of forest-agent for a new forest (default: next to morpheus, then in PATH)
    #[arg(long, value_name = "FILE")]
    pub agent_binary: Option<PathBuf>,
    /// How long to wait in each step until the nodes are healthy
    #[command(flatten)]
    pub timeout: TimeoutArg,
}

/// The plan of an `apply`, and its result.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct ApplyOutput<'a> {
    forest_id: &'a ForestId,
    result: ApplyResult,
    #[serde(flatten)]
    plan: &'a PlanSummary,
    /// The reason for the result `refused` or `failed`, and otherwise `null`.
    error: Option<ReportedError>,
}

/// How far an `apply` got.
#[derive(Debug, Clone, Copy, Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
enum ApplyResult {
    /// The forest already matched the spec.
    Unchanged,
    /// A dry run found changes.
    Planned,
    /// The plan needs a confirmation or a flag. Nothing was changed.
    Refused,
    /// All changes were made.
    Applied,
    /// A step failed, or a node did not respond. Earlier steps remain in effect.
    Failed,
}

pub(super) async fn run(
    args: &ApplySpecArgs,
    cx: &CliCommandContext<'_>,
) -> Result<CliCommandResult, CliError> {
    let operation = ApplyOperation { args, spec: load_spec(&args.file)? };
    let ForestSpec { name, provider: requested, .. } = &operation.spec;
    let existing = match provider::find_forest(name, cx) {
        // A local forest does not depend on the configured share.
        Err(_) if *requested == Some(MachineProviderKind::Local) => None,
        result => result?,
    };
    let current =
        existing.as_ref().and_then(|forest| MachineProviderKind::from_name(forest.provider.as_ref()?));
    if let Some(current) = current.filter(|current| requested.is_some_and(|requested| requested != *current))
    {
        let message = format!(
            "forest {name} already exists with the provider {}, which cannot be changed; choose another name",
            current.as_str()
        );
        return Err(CliError::new(Reason::NameTaken, message));
    }
    if existing.is_some_and(|forest| forest.status.as_deref() != Some("provisioning")) {
        return provider::run_on_forest(name.as_str(), &operation, cx).await;
    }
    let config = super::plant::load_config(cx)?;
    let target = requested.or(current).or(config.provider).unwrap_or(MachineProviderKind::Local);
    provider::run_with_provider(target, config.engine, &operation, cx).await
}

/// Reads and validates the spec at `path`, where `-` is standard input.
fn load_spec(path: &Path) -> Result<ForestSpec, CliError> {
    let source = if path == Path::new("-") { Path::new("/dev/stdin") } else { path };
    if !source.exists() || source.is_dir() {
        let remedy = "pass a spec with --file; `morpheus export FOREST` prints that of an existing forest";
        return Err(ConfigError::unreadable(path, "is not a file", remedy).into());
    }
    let mut spec =
        ForestSpec::parse(&yaml::load(source)?).map_err(|problem| ConfigError::invalid(path, problem))?;
    let absolute = std::path::absolute(path).map_err(|err| CliError::local_io("resolve", path, &err))?;
    spec.resolve_paths(absolute.parent().unwrap_or(&absolute));
    Ok(spec)
}

/// One run of `morpheus apply`.
struct ApplyOperation<'a> {
    args: &'a ApplySpecArgs,
    spec: ForestSpec,
}

impl PlantForestCommand for ApplyOperation<'_> {
    async fn run<P: Provider>(
        &self,
        provider: &P,
        _: &[String],
        cx: &CliCommandContext<'_>,
    ) -> Result<CliCommandResult, CliError> {
        let engine = self.spec.engine.clone();
        let mut context = self.step_context(provider, cx);
        context.binaries.agent_binary.clone_from(&self.args.agent_binary);
        context.binaries.engine_version = engine.version;
        context.binaries.standby_binary = engine.standby_binary;
        match engine.kind {
            Some(EngineKind::Nimsforest) => context.binaries.forest_binary = engine.binary,
            Some(EngineKind::NatsServer) | None => context.binaries.engine_binary = engine.binary,
        }
        let launch_options = EngineEnvAndFileArgs { env: engine.env, env_file: None, files: engine.files };
        let registry = cx.read_for_plant(provider.registry_client(), context.forest).await?;
        let step = PlantStep::plan(
            &context,
            &registry,
            self.spec.clone(),
            &launch_options,
            self.args.accept_exposure,
        )
        .await?;
        let summary = self.with_backup_note(step.summary(provider)?, cx);
        if let Some(output) = self.review(&summary, cx.ui) {
            return Ok(output);
        }
        super::operator::ensure_key(cx).await?;
        let planted = step.run(&context).await?;
        let error = match planted.error {
            None if !self.spec.users.is_empty() => wait_for_users(&context).await.err(),
            error => error,
        };
        Ok(self.finish(&context, &summary, planted.text, error).await)
    }
}

impl ExistingForestCommand for ApplyOperation<'_> {
    async fn run_on_unmanaged(
        &self,
        registry: &Registry,
        forest: &ForestId,
        cx: &CliCommandContext<'_>,
    ) -> Result<CliCommandResult, CliError> {
        unmanaged::require_no_machine_keys(&self.spec, registry)?;
        unmanaged::run(self, registry, forest, cx).await
    }

    async fn run<P: Provider>(
        &self,
        provider: &P,
        registry: Registry,
        _: ForestRegistryRecord<P::Binaries>,
        cx: &CliCommandContext<'_>,
    ) -> Result<CliCommandResult, CliError> {
        let ApplySpecArgs { dry_run, prune, force, downgrade, .. } = *self.args;
        let context = self.step_context(provider, cx);
        let id = context.forest;
        let plan =
            ForestPlan::new(&context, &registry, &self.spec, PlanOptions { prune, force, downgrade }).await?;
        let summary = self.with_backup_note(plan.summary.clone(), cx);
        let unpinned_error = plan.unpinned_nodes_error();
        if summary.changes.is_empty() {
            if !dry_run {
                plan.update_cloud_firewall().await?;
            }
            if let Some(error) = plan.require_all_confirmed().err().or(unpinned_error) {
                return Ok(self.output(ApplyResult::Failed, &summary, String::new(), Some(error)));
            }
            return Ok(self.output(ApplyResult::Unchanged, &summary, summary.render(id.as_str()), None));
        }
        if let Some(output) = self.review(&summary, cx.ui) {
            return Ok(output);
        }
        let error = plan.run().await.err().or(unpinned_error);
        let text = if error.is_none() { format!("forest {id} now matches the spec") } else { String::new() };
        Ok(self.finish(&context, &summary, text, error).await)
    }
}

impl ApplyOperation<'_> {
    fn step_context<'a, P: Provider>(
        &'a self,
        provider: &'a P,
        cx: &'a CliCommandContext<'a>,
    ) -> StepContext<'a, P> {
        let ApplySpecArgs { dry_run, accept_data_loss, timeout, .. } = *self.args;
        StepContext {
            // A new node gets the first of the machines that is not a node yet.
            binaries: NodeBinaryAndMachineArgs {
                machines: self.spec.machines.clone(),
                hetzner: self.spec.hetzner.clone(),
                ..NodeBinaryAndMachineArgs::default()
            },
            timeout,
            safety: DataSafetyArgs { dry_run, accept_data_loss },
            ..StepContext::new(provider, &self.spec.name, cx)
        }
    }

    /// Says which key backups depend on, if the plan enables or changes them.
    fn with_backup_note(&self, mut summary: PlanSummary, cx: &CliCommandContext<'_>) -> PlanSummary {
        let is_changed =
            summary.changes.iter().any(|change| change.subject.split('.').next() == Some("backup"));
        if is_changed && self.spec.backup.is_some() {
            summary.notes.push(backup_key_notice(cx.config_path, cx.env));
        }
        summary
    }

    /// Shows the plan and asks for confirmation. Returns the command's output if the plan is not to be run.
    fn review(&self, summary: &PlanSummary, ui: &Ui) -> Option<CliCommandResult> {
        let text = summary.render(self.spec.name.as_str());
        let refusal = self.require_flags(summary).err();
        if self.args.dry_run {
            let verdict = match refusal {
                Some(refusal) => format!("this plan would be refused: {refusal}"),
                None => "nothing was changed".to_owned(),
            };
            return Some(self.output(
                ApplyResult::Planned,
                summary,
                format!("{text}\ndry run: {verdict}"),
                None,
            ));
        }
        if refusal.is_some() {
            return Some(self.output(ApplyResult::Refused, summary, text, refusal));
        }
        // The operator must see what they confirm, even with --quiet.
        match ui.can_prompt() {
            true => print_stderr(&text, "\n"),
            false => ui.print_info(&text),
        }
        let prompt = format!("this plan will be applied to forest {}", self.spec.name);
        let refusal = ui.confirm(&prompt, self.spec.name.as_str()).err()?;
        Some(self.output(ApplyResult::Refused, summary, String::new(), Some(refusal)))
    }

    /// Checks that the command line allows everything that the plan removes or loses.
    fn require_flags(&self, summary: &PlanSummary) -> Result<(), CliError> {
        let pruned = summary.pruned_subjects();
        if !pruned.is_empty() && !self.args.prune {
            let message = format!(
                "removing {} requires --prune; nothing was changed; if the file is outdated, update it from \
                 `morpheus export {}`",
                pruned.join(", "),
                self.spec.name
            );
            return Err(CliError::new(Reason::ConfirmationNeeded, message));
        }
        let Some(streams) = &summary.streams else { return Ok(()) };
        if !(self.args.force && self.args.accept_data_loss) {
            streams.require_movable().map_err(|err| CliError::new(Reason::LeaveStreams, err.to_string()))?;
        }
        streams
            .approve(self.args.accept_data_loss)
            .map_err(|err| CliError::new(Reason::DataAtRisk, err.to_string()))
    }

    /// Updates this machine's client contexts after a plan has run, and says where the keys of new users are.
    async fn finish<P: Provider>(
        &self,
        context: &StepContext<'_, P>,
        summary: &PlanSummary,
        mut text: String,
        error: Option<CliError>,
    ) -> CliCommandResult {
        if error.is_some() {
            return self.output(ApplyResult::Failed, summary, text, error);
        }
        let StepContext { provider, forest, cx, .. } = *context;
        refresh_client_contexts(provider, forest, cx.env, cx.ui).await;
        let added = summary.changes.iter().filter(|change| change.action == ChangeAction::Add);
        let users = added.filter_map(|change| change.subject.strip_prefix("users.")?.parse().ok());
        if let Ok(keyring) = ClientCredentialStore::for_forest(forest, cx.env) {
            for name in users {
                let seed = keyring.seed_path(&name);
                text.push_str(&format!(
                    "\nuser:     {name} has the key {}; `morpheus user add {forest} {name}` shows how to connect",
                    seed.display()
                ));
            }
        }
        if summary.changes.iter().any(|change| change.subject.starts_with("clients.")) {
            text.push_str(&format!(
                "\nclients:  `morpheus user add {forest} NAME` prints and tests the URLs for a user"
            ));
        }
        self.output(ApplyResult::Applied, summary, text, None)
    }

    fn output(
        &self,
        result: ApplyResult,
        plan: &PlanSummary,
        text: String,
        error: Option<CliError>,
    ) -> CliCommandResult {
        let output = ApplyOutput {
            forest_id: &self.spec.name,
            result,
            plan,
            error: error.as_ref().map(CliError::to_reported),
        };
        CliCommandResult::new(&output, text).with_error(error)
    }
}

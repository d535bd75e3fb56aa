//! `morpheus apply`: creates or changes a forest so that it matches a spec file.

use std::path::PathBuf;
use std::sync::Arc;

use clap::Args;
use forest_basics::binary::EngineKind;
use forest_basics::binary_location::BinaryLocation;
use forest_basics::reason::Reason;
use forest_core::signed_document::{ExternalNatsUser, ForestDocument};
use forest_core::spec::{EngineSpec, ForestSpec, MachineProviderKind};
use forest_core::streams::format_name_list;
use futures::FutureExt as _;

use crate::args::{
    ClientSafetyArgs, DataSafetyArgs, EngineEnvAndFileArgs, NodeBinaryAndMachineArgs, TimeoutArg,
};
use crate::clients::supplied_certificate::has_local_files;
use crate::clients::{passwords, retired_keys};
use crate::commands::change::{
    Change, ChangeReport, ChangeResult, ChangeSource, NewForestInputs, UpgradeInputs, outdated_file_advice,
};
use crate::commands::plant::client_hint;
use crate::commands::user::permissions::add_command;
use crate::config::{SpecSource, load_spec};
use crate::error::CliError;
use crate::execute::task::require_no_refusals;
use crate::execute::{ExecutionOptions, server_options};
use crate::machines::context::{CliCommandContext, ForestAccess, OpenedForest};
use crate::machines::{dispatch, listing, spec_file};
use crate::observe::state::ObservedForest;
use crate::plan::first_declarations::foresee_refusals;
use crate::plan::members::PruneOptions;
use crate::plan::settings::{enforces_local_users, require_usable_user_names};
use crate::plan::summary::ChangeAction;
use crate::plan::{Operation, Plan, journal};
use crate::transport::shell_quote;
use crate::ui::{CommandResult, Text, format_node_list, pluralize};

/// Maximum number of a spec's mistakes that a plan describes.
const MAX_LISTED_MISTAKES: usize = 10;

/// Arguments of `morpheus apply`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus apply -f grove.yaml --dry-run
  morpheus apply -f grove.yaml
  morpheus apply -f grove.yaml --check
  morpheus apply -f grove.yaml --prune --yes")]
pub struct ApplySpecArgs {
    /// The forest spec, or - for standard input
    #[arg(long, short, value_name = "FILE")]
    pub file: PathBuf,
    /// Show the plan, and change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Like --dry-run, but fail if the forest differs from the spec
    #[arg(long, conflicts_with = "dry_run")]
    pub check: bool,
    /// Allow the removal of nodes, users, accounts, ssh keys, declared streams, sources and protections that the files no longer have
    #[arg(long)]
    pub prune: bool,
    /// Keep the streams, buckets and consumers that the spec no longer declares, and stop managing them
    #[arg(long)]
    pub keep_undeclared: bool,
    /// With --prune: remove nodes even if they are dead
    #[arg(long, requires = "prune")]
    pub force: bool,
    /// Proceed even if the plan loses data or the streams cannot be read; no other option implies this
    #[arg(long)]
    pub accept_data_loss: bool,
    /// Deploy a file of NimsForest although a later deployment has replaced that version, as after a revert
    #[arg(long)]
    pub accept_old_files: bool,
    /// Whether clients may lose their last address
    #[command(flatten)]
    pub clients: ClientSafetyArgs,
    /// Use a machine although it has the ssh destination or the host key of a revoked node; no other option implies this
    #[arg(long)]
    pub accept_revoked_machine: bool,
    /// Install the ssh key with this fingerprint although it was removed earlier; repeatable
    #[arg(long, value_name = "FINGERPRINT")]
    pub reinstate_ssh_key: Vec<String>,
    /// Allow an older nats-server, provided that it can read all streams
    #[arg(long)]
    pub downgrade: bool,
    /// Open a webhook to everyone without a secret or a random path, or plant a local NimsForest, which needs no password
    #[arg(long)]
    pub accept_exposure: bool,
    /// Path of forest-agent for a new forest (default: next to morpheus, then in PATH)
    #[arg(long, value_name = "FILE")]
    pub agent_binary: Option<PathBuf>,
    /// How long to wait in each step until the nodes are healthy
    #[command(flatten)]
    pub timeout: TimeoutArg,
}

pub(super) async fn run(args: &ApplySpecArgs, cx: &CliCommandContext<'_>) -> CommandResult {
    let (spec, source) = load_spec(&args.file)?;
    let operation = ApplyOperation { args, spec, source: Arc::new(source) };
    let ForestSpec { name, provider: requested, .. } = &operation.spec;

    spec_file::find_on_machines(&operation.spec, cx).await?;
    let existing = match listing::find_forest(name, cx) {
        // A local forest does not depend on the configured share.
        Err(_) if *requested == Some(MachineProviderKind::Local) => None,
        result => result?,
    };

    if let Some(forest) = &existing {
        if let Some(provider) = &forest.provider {
            require_same_provider(&operation.spec, provider)?;
        }
        spec_file::accept_signers(&operation.spec, cx)?;
        return cx.with_forest(name.as_str(), ForestAccess::Manage, |forest| operation.run(forest, cx)).await;
    }

    let config = super::plant::load_config(cx)?;
    let target = requested.or(config.provider).unwrap_or(MachineProviderKind::Local);
    let provider = dispatch::open_provider(target, name, config.engine, cx)?;
    operation.apply(Change::open_or_create(&provider, name, cx, operation.options()).await?).await
}

/// Fails if `spec` asks for another provider than the one that the forest has.
fn require_same_provider(spec: &ForestSpec, current_name: &str) -> Result<(), CliError> {
    let (Some(requested), Some(current)) = (spec.provider, current_name.parse::<MachineProviderKind>().ok())
    else {
        return Ok(());
    };
    if requested == current {
        return Ok(());
    }

    let message = format!(
        "forest {} already exists with the provider {}, which cannot be changed",
        spec.name,
        current.as_str()
    );
    Err(CliError::new(Reason::NameTaken, message).with_next("choose another name"))
}

/// Whether the operator has vouched for the spec, which may come from a pull request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SpecTrust {
    /// The checks that would run its programs or pass on variables are left out.
    Unconfirmed,
    Confirmed,
}

/// One run of `morpheus apply`.
struct ApplyOperation<'a> {
    args: &'a ApplySpecArgs,
    spec: ForestSpec,
    source: Arc<SpecSource>,
}

impl ApplyOperation<'_> {
    async fn run(&self, opened: OpenedForest, cx: &CliCommandContext<'_>) -> CommandResult {
        let mut change = Change::open(&opened.provider, &opened.record.id, cx, self.options()).await?;

        // From here on, the spec's machines have the ssh accounts that are recorded for them.
        let machines = cx.ssh.with_recorded_accounts(&self.spec.machines);
        change.executor.options.binaries.machines.clone_from(&machines);
        let spec = ForestSpec { machines, ..self.spec.clone() };
        Self { args: self.args, spec, source: Arc::clone(&self.source) }.apply(change).await
    }

    fn options(&self) -> ExecutionOptions {
        let ApplySpecArgs { dry_run, check, accept_data_loss, timeout, .. } = *self.args;
        let dry_run = dry_run || check;
        // A new node gets the first of the machines that is not a node yet.
        let binaries = NodeBinaryAndMachineArgs {
            machines: self.spec.machines.clone(),
            hetzner: self.spec.hetzner.clone(),
            accept_revoked_machine: self.args.accept_revoked_machine,
            ..NodeBinaryAndMachineArgs::default()
        };
        ExecutionOptions {
            clients: self.args.clients,
            safety: DataSafetyArgs { dry_run, accept_data_loss },
            timeout,
            binaries,
            accept_open_webhooks: self.args.accept_exposure,
            accept_old_files: self.args.accept_old_files,
            opens_monitoring_port: false,
            spec_source: Some(Arc::clone(&self.source)),
        }
    }

    async fn apply(&self, mut change: Change<'_>) -> CommandResult {
        if change.observed.document.unfinished_restore().is_some()
            && self.spec.declared_streams().next().is_some()
        {
            let message = "a restore is unfinished, and empty declared streams would take the place of its own; \
                nothing was changed";
            let next = journal::finish_or_cancel_advice(&self.spec.name);
            return Err(CliError::new(Reason::OperationInterrupted, message).with_next(next));
        }

        change.source = ChangeSource::File { prune: self.args.prune };
        change.named.agent_binary.clone_from(&self.args.agent_binary);
        // Standard input and pipes cannot be updated later.
        if self.args.file.is_file() {
            change.spec_file = self.args.file.file_name().map(|name| name.to_string_lossy().into_owned());
        }

        let (plan, report) = self.plan_and_review(&mut change).await?;
        let mut report = change.execute(&plan, report).await?;
        if let Some(error) = unconfirmed_nodes_error(&change.observed, report.result) {
            report.fail(error);
        }
        if self.args.check && report.result == ChangeResult::Planned {
            let message = format!("forest {} differs from the spec", self.spec.name);
            let path = self.args.file.to_string_lossy();
            let file = shell_quote::quote(&path);
            let mut flags = String::new();
            if !plan.summary.outdated_files.is_empty() {
                flags += " --accept-old-files";
            }
            if !plan.summary.pruned_subjects().is_empty() {
                flags += " --prune";
            }
            let next = if flags.is_empty() {
                format!("run `morpheus apply -f {file}`, or update the file")
            } else {
                format!("{}; otherwise run `morpheus apply -f {file}{flags}`", outdated_file_advice(&plan))
            };
            report.error = Some(CliError::new(Reason::SpecDrift, message).with_next(next));
        }

        if report.has_succeeded() {
            change.verify_certificates(&plan, &mut report).await;
        }

        if report.result == ChangeResult::Applied {
            let id = &self.spec.name;
            if change.target.is_planting() {
                report.add_line(format!("{id} is ready"));
                report.text.push_paragraph(client_hint(&change.executor).await);
            } else {
                report.add_line(format!("forest {id} now matches the spec"));
            }
            self.add_client_advice(&change.observed.document.spec, &mut report);
        }
        if report.has_succeeded() {
            change.report_urls(&mut report).await;
        }
        Ok(report.into_result())
    }

    /// Returns the plan and its review. If checks had to wait for the confirmation, it plans a second time, and asks again if
    /// they have changed the plan.
    async fn plan_and_review(&self, change: &mut Change<'_>) -> Result<(Plan, ChangeReport), CliError> {
        let ui = change.executor.cx.ui;
        let trust = if ui.assumes_yes() && !change.executor.options.safety.dry_run {
            SpecTrust::Confirmed
        } else {
            SpecTrust::Unconfirmed
        };
        let planned = self.plan(change, trust).boxed_local().await;
        let first_plan = planned.map_err(|error| advise_on_rescue(error, &change.observed.document))?;
        let mut report = change.review(&first_plan);
        if !report.has_approved_changes() || !first_plan.summary.has_deferred_checks {
            return Ok((first_plan, report));
        }

        let plan = self.plan(change, SpecTrust::Confirmed).boxed_local().await?;
        // The warnings about a running forest name its clients, and would differ too often.
        let has_new_warning = change.executor.is_new
            && plan.summary.warnings.iter().any(|warning| !report.plan.warnings.contains(warning));
        if plan.summary.has_same_effects(&report.plan) && !has_new_warning {
            report.plan = plan.summary.clone();
        } else {
            ui.print_info("the remaining checks have changed the plan");
            report = change.review(&plan);
        }
        Ok((plan, report))
    }

    /// Makes the spec the target, in place of any earlier one, and returns its plan.
    async fn plan(&self, change: &mut Change<'_>, trust: SpecTrust) -> Result<Plan, CliError> {
        // A download is never run, so its checks need not wait.
        let names_server = matches!(self.spec.engine.binary, Some(BinaryLocation::File(_)))
            || self.spec.engine.standby_binary.is_some();

        let is_unconfirmed = trust == SpecTrust::Unconfirmed;
        change.executor.is_spec_unconfirmed = is_unconfirmed;
        change.executor.options.binaries.has_unconfirmed_servers = names_server && is_unconfirmed;

        require_usable_user_names(&change.observed.document.spec, &self.spec)?;
        change.reset_target();
        if change.executor.is_new {
            self.add_first_operators(change)?;
        } else {
            self.require_same_operators(&change.observed.document)?;
        }
        match change.target.is_planting() {
            true => self.edit_new_forest(change).await?,
            false => self.edit_existing_forest(change).await?,
        }

        self.require_no_retired_credential(change)?;
        change.set_ssh_keys(&self.spec.hetzner.ssh_keys).await?;
        change.target.apply_declarations(&change.observed, self.args.keep_undeclared)?;

        change.target.summary.warnings.extend(describe_mistakes(&self.spec));

        let generated = users_without_key(&change.target.document);
        if !generated.is_empty() {
            change.target.summary.notes.push(format!(
                "only this machine gets the keys of {}; in CI, give each user `keys` or a `password`",
                format_name_list(&generated)
            ));
        }

        change.plan().await
    }

    /// Refuses the passwords, NKeys and ssh keys that an outdated file or variable would bring back.
    fn require_no_retired_credential(&self, change: &Change<'_>) -> Result<(), CliError> {
        let current = &change.observed.document;
        let target = &change.target.document;
        let add_user = |user: &ExternalNatsUser| add_command(&current.spec, user);
        passwords::require_none_retired(current, target, change.executor.cx.upload_guard(), add_user)?;
        retired_keys::require_none_retired(current, target, add_user)?;

        for key in &self.spec.hetzner.ssh_keys {
            let fingerprint = key.fingerprint();
            if !current.has_retired_ssh_key(key) || self.args.reinstate_ssh_key.contains(&fingerprint) {
                continue;
            }

            let message = format!(
                "the ssh key {fingerprint} was removed from the forest, and would have root again; nothing was changed"
            );
            let next = format!(
                "if the file is outdated, remove the key from hetzner.ssh_keys; otherwise add --reinstate-ssh-key {fingerprint}"
            );
            return Err(CliError::usage(message).with_next(next));
        }
        Ok(())
    }

    /// Adds the listed operators to the plan of a new forest. The list must include this machine's key.
    fn add_first_operators(&self, change: &mut Change<'_>) -> Result<(), CliError> {
        let listed = self.spec.operator_keys();
        if listed.is_empty() {
            return Ok(());
        }

        let own = change.executor.forest.provider.registry_client().keyring.own_key()?;
        let lists_own_key = own.is_some_and(|own| listed.contains(own.public_key()));
        if !lists_own_key {
            let message = "the list under `operators` lacks this machine's key; nothing was changed";
            let next = "add the output of `morpheus auth operator key` to it";
            return Err(CliError::new(Reason::OperatorKey, message).with_next(next));
        }

        for (name, key) in &self.spec.operators {
            change.target.summary.add(
                ChangeAction::Add,
                format!("operators.{name}"),
                format!("{key} may sign and read all secrets"),
            );
        }
        Ok(())
    }

    /// Refuses a list of operators that differs from that of the signed `document`.
    fn require_same_operators(&self, document: &ForestDocument) -> Result<(), CliError> {
        let forest = &self.spec.name;
        let listed = self.spec.operator_keys();
        if listed.is_empty() {
            return Ok(());
        }

        let current = &document.operators;
        let added = listed
            .iter()
            .filter(|key| !current.contains(key))
            .map(|key| format!("`morpheus auth operator add {forest} {key}`"));
        let removed = current
            .iter()
            .filter(|key| !listed.contains(key))
            .map(|key| format!("`morpheus auth operator remove {forest} {key}`"));
        let commands: Vec<_> = added.chain(removed).collect();
        if commands.is_empty() {
            return Ok(());
        }

        let message = format!(
            "the list under `operators` differs from the keys that the nodes of {forest} trust; nothing was changed"
        );
        let next = format!(
            "update it from `morpheus auth operator list {forest}`, or have an operator run {}",
            commands.join(" and ")
        );
        Err(CliError::new(Reason::OperatorKey, message).with_next(next))
    }

    async fn edit_new_forest(&self, change: &mut Change<'_>) -> Result<(), CliError> {
        require_no_refusals(&change.executor, &foresee_refusals(&self.spec), "nothing was changed")
            .map_err(|error| error.with_next("correct the spec, and apply it again"))?;

        let engine = self.spec.engine.clone();
        let binaries = &mut change.executor.options.binaries;
        binaries.agent_binary.clone_from(&self.args.agent_binary);
        binaries.engine_version = engine.version;
        binaries.standby_binary = engine.standby_binary;
        if let Some(location) = engine.binary {
            binaries.set_engine(engine.kind, location);
        }
        let launch_options =
            EngineEnvAndFileArgs { env: engine.env, env_file: None, files: engine.files, nims: engine.nims };
        let inputs =
            NewForestInputs { launch_options, accept_exposure: self.args.accept_exposure, lost: None };
        change.plant(self.spec.clone(), &inputs).await
    }

    async fn edit_existing_forest(&self, change: &mut Change<'_>) -> Result<(), CliError> {
        let ApplySpecArgs { prune, force, downgrade, .. } = *self.args;
        let mut spec = self.spec.clone();
        // Without the provider's list, every machine would seem to match the spec.
        change.executor.forest.nodes.require_hosts()?;
        change.set_settings(spec.clone())?;
        change.set_engine_files(&spec.engine)?;
        change.target.edits_webhooks = true;
        if let Some(files) = spec.clients.certificate_files().filter(|files| !has_local_files(files)) {
            let note =
                format!("{} does not exist, so the forest keeps its certificate", files.cert_file.display());
            change.target.summary.notes.push(note);
        }

        spec.engine.kind = change.observed.engine_kind();
        let config =
            server_options::read(Some(&change.observed.document), &spec, change.executor.cx.upload_guard())?;
        change.target.set_server_config(config);
        change.target.match_members(&spec, PruneOptions { prune, force }, &change.observed)?;

        let EngineSpec { binary, standby_binary, version, .. } = spec.engine;
        // The spec need not name the kind, so only now is it known what the key would select.
        if version.is_some() && spec.engine.kind == Some(EngineKind::Nimsforest) {
            let message = format!(
                "engine.version applies only to nats-server, but forest {} runs NimsForest",
                spec.name
            );
            let next = "set engine.binary or engine.standby_binary instead";
            return Err(CliError::new(Reason::BinaryKind, message).with_next(next));
        }

        change
            .set_binaries(UpgradeInputs {
                agent: None,
                engine: binary,
                standby: standby_binary,
                version,
                refreshes_url: false,
                allow_downgrade: downgrade,
            })
            .await
    }

    /// Says how the users connect that the spec `before` did not have, and how to get changed URLs.
    fn add_client_advice(&self, before: &ForestSpec, report: &mut ChangeReport) {
        let forest = &self.spec.name;
        if self.spec.users().is_empty() {
            return;
        }

        let earlier_users = before.users();
        for name in self.spec.users().into_keys().filter(|name| !earlier_users.contains_key(name)) {
            let advice = format!("`morpheus user show {forest} {name}` shows how to connect as {name}");
            report.add_line(Text::field("user", advice));
        }
        if report
            .plan
            .changes
            .iter()
            .any(|change| change.subject.starts_with("clients.") && change.subject != "clients.local_users")
        {
            let advice =
                format!("`morpheus user add {forest} NAME` updates a user's files and tests its URLs");
            report.add_line(Text::field("clients", advice));
        }
    }
}

/// Replaces the advice for an unreachable node while a rescue is unfinished, because the lost nodes must not return.
fn advise_on_rescue(error: CliError, document: &ForestDocument) -> CliError {
    let has_rescue = journal::resumable(document).any(|operation| matches!(operation, Operation::Rescue(_)));
    if !has_rescue || error.reason != Reason::AgentUnreachable {
        return error;
    }

    let forest = &document.forest;
    error.with_next(format!("finish the rescue with `morpheus node repair {forest} --accept-data-loss`"))
}

/// Returns a warning for each mistake in `spec`. They are repeated by every plan, because nothing else reveals them.
fn describe_mistakes(spec: &ForestSpec) -> Vec<String> {
    let mut mistakes = spec.mistakes();
    if mistakes.len() > MAX_LISTED_MISTAKES {
        let rest = mistakes.split_off(MAX_LISTED_MISTAKES);
        mistakes.push(format!("the spec has {} like these", pluralize(rest.len(), "more mistake")));
    }
    mistakes
}

/// Returns the users of `target` whose keys are yet to be generated.
fn users_without_key(target: &ForestDocument) -> Vec<String> {
    let users = target.spec.users().into_keys();
    users.filter(|name| !target.user_credentials.contains_key(*name)).map(ToString::to_string).collect()
}

/// Returns why the forest is not known to match the spec, although the plan had this `result`.
fn unconfirmed_nodes_error(observed: &ObservedForest, result: ChangeResult) -> Option<CliError> {
    if result != ChangeResult::Unchanged {
        return None;
    }

    let forest = &observed.document.forest;
    let mut silent = observed.members();
    silent.retain(|node| observed.report(node).is_none());
    if !silent.is_empty() {
        let message = format!(
            "there is nothing to change, but {} did not respond and may still have earlier users and settings",
            format_node_list(&silent)
        );
        let next = format!("run `morpheus node repair {forest}`");
        return Some(CliError::new(Reason::NotHealthy, message).or_next(next));
    }

    let mut unenforced = observed.members();
    unenforced.retain(|node| {
        observed.report(node).is_some_and(|report| !enforces_local_users(report, &observed.document.spec))
    });
    if !unenforced.is_empty() {
        let message = format!(
            "there is nothing to change, but clients.local_users is not enforced on {}",
            format_node_list(&unenforced)
        );
        let next = format!("run `morpheus doctor {forest}`");
        return Some(CliError::new(Reason::LocalUsersUnenforced, message).or_next(next));
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::tests::model::ModelForest;
    use crate::plan::tests::repairs::killed_rescue;

    #[test]
    fn missing_node_is_not_to_be_restored_during_a_rescue() {
        let missing = CliError::new(Reason::AgentUnreachable, "it is missing").or_next("restore it");

        let during_rescue = advise_on_rescue(missing.clone(), &killed_rescue().observe().document);
        let otherwise = advise_on_rescue(missing, &ModelForest::of(3).observe().document);

        assert!(during_rescue.next_step().unwrap().starts_with("finish the rescue"));
        assert_eq!(otherwise.next_step(), Some("restore it"));
    }
}

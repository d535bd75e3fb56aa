//! The step that creates a forest from a spec, or finishes one whose creation was interrupted.

use std::collections::BTreeSet;

use forest_core::binary::EngineKind;
use forest_core::id::ForestId;
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use forest_core::server_config::ServerConfig;
use forest_core::signed_document::ForestDocument;
use forest_core::spec::{ForestSpec, MachineProviderKind};
use jiff::Timestamp;

use super::StepContext;
use super::add_nodes::AddNodesStep;
use super::edit::{SpecEdit, changed_concurrently_error};
use super::report::{ChangeAction, PlanSummary, PlannedChange};
use super::server_config::desired;
use crate::args::EngineEnvAndFileArgs;
use crate::config::UploadGuard;
use crate::error::CliError;
use crate::forest::discovery::ForestWithNodeAddresses;
use crate::forest::launch_options::EngineEnvAndFiles;
use crate::forest::probe::NodeProbeAddress;
use crate::forest::provider::{
    ForestAccess, MachineProvisioning, NodeAccess, PreflightResult as _, ProviderExtras,
};
use crate::forest::provision::{NodeProvisioner, ProvisionOutcome, update_record};
use crate::forest::record::{
    self, ForestBinariesSpec, ForestLifecycleStatus, ForestRecordChange, ForestRegistryRecord,
    NewForestSettings,
};
use crate::forest::report::{MultiNodeCommandReport, PerNodeCommandResult, client_urls};
use crate::ui::CliCommandResult;
use crate::ui::interrupt::InterruptedCommandHint;

/// The error message for a local NimsForest forest whose open ports the operator has not accepted.
const EXPOSURE_MESSAGE: &str = "NimsForest listens on all of this machine's addresses without a password, so anyone who can \
    reach the machine could read, change and delete its data, and a local forest cannot close those ports. Add \
    --accept-exposure if this machine's firewall blocks incoming connections or you trust its network, or use \
    `morpheus plant ssh` or `morpheus plant cloud`, whose nodes close the ports";

/// A new forest that has passed all checks.
pub(crate) struct PlantStep<P: MachineProvisioning> {
    /// The forest's first nodes.
    pub(crate) founders: AddNodesStep<P>,
    edit: SpecEdit,
    server_config: ServerConfig,
    /// Whether the forest's nats-server could be run on this machine to check the server options.
    are_options_validated: bool,
    launch_inputs: EngineEnvAndFiles,
    /// Whether the registry had the forest when the step was planned. Only then was it planned under the lock.
    is_resumed: bool,
}

impl<P: NodeAccess + MachineProvisioning + ProviderExtras> PlantStep<P> {
    /// Plans the forest that `spec` describes. Its binaries and machines are those of the `context`.
    ///
    /// # Errors
    /// Returns the first reason why the forest cannot be created.
    pub(crate) async fn plan(
        context: &StepContext<'_, P>,
        registry: &Registry,
        mut spec: ForestSpec,
        launch_options: &EngineEnvAndFileArgs,
        accept_exposure: bool,
    ) -> Result<Self, CliError> {
        let StepContext { provider, forest, cx, .. } = *context;
        let unfinished = unfinished_document(context, registry);
        let count = spec.node_count().or_else(|| unfinished.as_ref()?.spec.node_count()).unwrap_or(1);
        spec.nodes = Some(count);
        let prepared = provider
            .prepare(registry, forest, None, usize::from(count), &context.binaries, context.downloader())
            .await?;
        let mut launch_inputs = EngineEnvAndFiles::read(launch_options, cx.upload_guard())?;
        if let Some(lost) = context.lost_document {
            check_restored_variables(lost, cx.upload_guard())?;
            for (name, value) in lost.engine_variables() {
                launch_inputs.launch_options.secrets.push(name.clone());
                launch_inputs.values.push((name.clone(), value.clone()));
            }
        }
        // Compute the record without storing it, so that a name conflict is found before anything costs money.
        let (_, record, nodes) = record_forest(provider, registry, &spec, &prepared, &launch_inputs)?;
        check_engine(&record, &spec, &launch_inputs, accept_exposure)?;
        spec.provider = MachineProviderKind::from_name(&record.provider);
        // The kind is signed so that a forged registry cannot give new nodes another engine.
        spec.engine.kind = record.binaries.engine_kind();
        let server_config =
            desired::read(unfinished.as_ref().or(context.lost_document), &spec, cx.upload_guard())?;
        check_existing_nodes(context, registry, &server_config).await?;
        let are_options_validated =
            desired::validate_locally(&server_config, prepared.local_engine_path()).await?;
        let edit = match context.lost_document {
            Some(lost) => SpecEdit::prepare(Some(lost), spec, cx)?.into_recreation(lost, unfinished.as_ref()),
            None => SpecEdit::prepare(unfinished.as_ref(), spec, cx)?,
        };
        provider.check_available(&record, &nodes).await?;
        Ok(Self {
            founders: AddNodesStep { record, nodes, prepared },
            edit,
            server_config,
            are_options_validated,
            launch_inputs,
            is_resumed: registry.forest(forest).is_some(),
        })
    }

    /// Returns the names of the variables whose values are uploaded, for the engines or for the server options.
    pub(crate) fn uploaded_variables(&self) -> BTreeSet<&str> {
        let for_engines = self.launch_inputs.values.iter().map(|(name, _)| name);
        for_engines.chain(self.server_config.secrets.keys()).map(String::as_str).collect()
    }

    /// Returns the plan to show: the settings, the users, the variables, and the nodes with their price.
    pub(crate) fn summary(&self, provider: &P) -> Result<PlanSummary, CliError> {
        let mut summary = PlanSummary { changes: self.edit.changes(), ..PlanSummary::default() };
        let record = &self.founders.record;
        let engine = record.binaries.engine_kind().unwrap_or(EngineKind::NatsServer).display_name();
        let detail = format!("a new {} forest that runs {engine}", record.provider);
        summary.changes.retain(|change| !matches!(change.subject.as_str(), "provider" | "engine.kind"));
        summary.changes.insert(0, PlannedChange::new(ChangeAction::Plant, record.id.as_str(), detail));
        summary.changes.extend(self.uploaded_variables().into_iter().map(PlannedChange::upload));
        self.founders.describe(provider, &mut summary)?;
        if !self.are_options_validated {
            let note = "the forest's nats-server cannot run on this machine, so only the new nodes will check `server`";
            summary.notes.push(note.to_owned());
        }
        Ok(summary)
    }

    /// Records the forest, signs its spec, creates its nodes and waits until they are healthy. This machine must have an
    /// operator key.
    ///
    /// # Errors
    /// Returns a [`CliError`] if no machine was created. Later failures are part of the result.
    pub(crate) async fn run(mut self, context: &StepContext<'_, P>) -> Result<CliCommandResult, CliError> {
        let StepContext { provider, forest, cx, timeout, .. } = *context;
        context.print_notes(&self.founders.prepared);
        context.cx.lock.acquire(context.provider.registry_client(), context.forest).await?;
        if !self.is_resumed && provider.registry_client().read_or_empty()?.forest(forest).is_some() {
            let message = format!(
                "another command has planted a forest named {forest} in the meantime; nothing was changed; check \
                 `morpheus status {forest}`"
            );
            return Err(CliError::new(Reason::NameTaken, message));
        }
        provider.prepare_share(forest)?;
        let mut progress = cx.ui.progress().with_resume_hint(InterruptedCommandHint {
            notice: P::interrupt_notice(forest),
            resume_command: context.resume_command.clone(),
            undo_command: Some(format!("morpheus teardown {forest}")),
        });
        let recorded = update_record(provider.registry_client(), |registry| {
            record_forest(provider, registry, &self.edit.after, &self.founders.prepared, &self.launch_inputs)
        })?;
        self.sign(context, &recorded.0).map_err(|error| context.with_resume_advice(&error))?;
        let provisioner = NodeProvisioner {
            provider,
            prepared: &self.founders.prepared,
            launch_inputs: &self.launch_inputs,
            timeout: timeout.unwrap_or(P::PROVISION_TIMEOUT),
        };
        let outcome = provisioner.run(recorded, &mut progress).await;
        if outcome.error.is_none() {
            context.record_nodes();
        }
        Ok(build_output(provider, forest, &outcome, &context.resume_command).await)
    }

    /// Publishes the signed document with the spec and the variables, before any node needs it. A resumed plant keeps
    /// the credentials of the existing document.
    fn sign(
        &mut self,
        context: &StepContext<'_, P>,
        record: &ForestRegistryRecord<P::Binaries>,
    ) -> Result<(), CliError> {
        let registry_client = context.provider.registry_client();
        let has_nodes = !registry_client.read()?.entries(&record.id).is_empty();
        registry_client.ensure_signed(&record.id, document_instance(record), |_| !has_nodes)?;
        self.edit.create_user_keys(context.cx)?;
        registry_client.update_signed(&record.id, |document| {
            document.env.extend(self.launch_inputs.values.iter().cloned());
            self.edit.write(document)?;
            document.commit_server_config(&self.server_config);
            Ok(())
        })?;
        Ok(())
    }
}

/// Checks the variables in the backup of a `lost` forest. Another operator, with other credentials, may have set them.
fn check_restored_variables(lost: &ForestDocument, guard: UploadGuard<'_>) -> Result<(), CliError> {
    let result =
        lost.variables().into_iter().try_for_each(|(name, value)| guard.check_variable(name, value.expose()));
    result.map_err(|error| {
        let message = format!(
            "{}\nnext: the variable comes from the backup, so first create forest {} with `morpheus apply -f FILE`",
            error.message, lost.forest
        );
        CliError::new(error.reason, message)
    })
}

/// Protects the nodes of a plant that is resumed. They may already hold data, because a forest counts as unfinished
/// while one founder is missing, and because any node can write that status.
async fn check_existing_nodes<P: NodeAccess>(
    context: &StepContext<'_, P>,
    registry: &Registry,
    server_config: &ServerConfig,
) -> Result<(), CliError> {
    let StepContext { provider, forest: id, .. } = *context;
    let Some(record) = ForestRegistryRecord::find(registry, id) else { return Ok(()) };
    let document = provider.registry_client().read_signed(id).ok();
    let is_own =
        |document: &ForestDocument| document_instance(&record).is_none_or(|own| own == document.instance);
    let Some(document) = document.filter(is_own) else { return Ok(()) };
    let forest = ForestWithNodeAddresses::locate(provider, registry, record).await;
    // A plan that is based on a replayed document would sign its users and operators again.
    forest.import_signed_documents().await?;
    if provider.registry_client().read_signed(id)?.version() != document.version() {
        return Err(changed_concurrently_error(&document.spec));
    }
    let mut changed = document.clone();
    changed.commit_server_config(server_config);
    if changed != document
        && forest.health_reports().await.iter().flatten().any(|report| report.leader.is_some())
    {
        let message = format!(
            "forest {id} is unfinished but already serves JetStream, and a plant cannot change `server` or `jetstream` \
             one node at a time; nothing was changed; finish it with `morpheus repair {id}`, then run this command again"
        );
        return Err(CliError::new(Reason::NotSupported, message));
    }
    Ok(())
}

/// Returns the signed document of an interrupted plant of the forest, if it got as far as signing its spec.
pub(crate) fn unfinished_document<P: ForestAccess>(
    context: &StepContext<'_, P>,
    registry: &Registry,
) -> Option<ForestDocument> {
    let record = ForestRegistryRecord::<P::Binaries>::find(registry, context.forest)
        .filter(|record| record.status == ForestLifecycleStatus::Provisioning)?;
    let document = context.provider.registry_client().read_signed(context.forest).ok()?;
    let is_own = document_instance(&record).is_none_or(|instance| instance == document.instance);
    (is_own && document.spec.provider.is_some()).then_some(document)
}

/// Returns the instance that the forest's signed document must name. A local forest has no such id, and its provider
/// deletes the document of an earlier forest instead.
fn document_instance<B>(record: &ForestRegistryRecord<B>) -> Option<&str> {
    Some(record.provisioning_id.as_str()).filter(|id| !id.is_empty())
}

/// Returns `registry` with the record of the new forest.
fn record_forest<P: MachineProvisioning>(
    provider: &P,
    registry: &Registry,
    spec: &ForestSpec,
    prepared: &P::Preflight,
    launch_inputs: &EngineEnvAndFiles,
) -> Result<ForestRecordChange<P::Binaries>, CliError> {
    let request = NewForestSettings {
        count: spec.node_count().unwrap_or(1),
        launch_options: launch_inputs.launch_options.clone(),
        ..provider.plant_request(registry, &spec.name, prepared)?
    };
    record::plant(registry, &spec.name, &request, Timestamp::now())
}

/// Rejects what does not apply to the engine that the provider selected, which may come from config.yaml.
fn check_engine<B: ForestBinariesSpec>(
    record: &ForestRegistryRecord<B>,
    spec: &ForestSpec,
    launch_inputs: &EngineEnvAndFiles,
    accept_exposure: bool,
) -> Result<(), CliError> {
    let kind = record.binaries.engine_kind();
    let is_nimsforest = kind == Some(EngineKind::Nimsforest);
    let message = if let Some(requested) = spec.engine.kind.filter(|requested| Some(*requested) != kind) {
        format!(
            "the forest's engine.kind is {}, but no such binary was named; set engine.binary",
            requested.as_str()
        )
    } else if kind == Some(EngineKind::NatsServer) && !launch_inputs.contents.is_empty() {
        "--file applies only to NimsForest; nats-server reads no additional files".to_owned()
    } else if is_nimsforest && let Some(key) = spec.jetstream.key_ignored_by_embedded_server() {
        format!(
            "{key} cannot be applied, because NimsForest's embedded server syncs every 2m and chooses its own \
             limits; plant without --sync and without the `jetstream` section of config.yaml, or use nats-server"
        )
    } else if is_nimsforest && record.network.is_some() && !accept_exposure {
        EXPOSURE_MESSAGE.to_owned()
    } else {
        return Ok(());
    };
    Err(CliError::usage(message))
}

/// Builds the output of `plant`. `resume_command` is the command that resumes an unfinished plant.
async fn build_output<P: MachineProvisioning + ProviderExtras>(
    provider: &P,
    forest: &ForestId,
    outcome: &ProvisionOutcome,
    resume_command: &str,
) -> CliCommandResult {
    let nodes = outcome.nodes.iter().map(|node| PerNodeCommandResult {
        node_id: node.to_string(),
        ip: outcome.addresses.get(node).map(ToString::to_string).unwrap_or_default(),
        status: outcome
            .wait_outcomes
            .get(node)
            .map_or("planned", |wait_outcome| wait_outcome.status_label())
            .to_owned(),
    });
    let problem = outcome.to_error(resume_command);
    let report = MultiNodeCommandReport::new(forest, "plant", nodes.collect(), problem.as_ref());
    let mut text = report.render_table();
    if problem.is_none() {
        // Only local nodes accept clients directly. Remote nodes need a tunnel.
        let local = outcome.addresses.iter().filter(|(_, ip)| ip.is_loopback());
        let local: Vec<NodeProbeAddress> =
            local.map(|(node, ip)| NodeProbeAddress::with_default_ports(node.clone(), *ip)).collect();
        let client_hint = match format_client_hint(&client_urls(&provider.http().probe_all(&local).await)) {
            client_hint if client_hint.is_empty() => {
                format!("\n\nclients:  morpheus connect {forest}\nhealth:   morpheus status {forest}")
            }
            client_hint => client_hint,
        };
        text = format!("{forest} is ready\n{text}{client_hint}");
    }
    let report = report.with_cost(provider.cost().await, &mut text);
    CliCommandResult::new(&report, text).with_error(problem)
}

/// Returns the client URLs and a sample `nats` command, or an empty string if there is no URL.
pub(crate) fn format_client_hint(urls: &[String]) -> String {
    match urls.first() {
        None => String::new(),
        Some(first) => {
            format!("\n\nclients:  {}\ntry:      nats --server {first} pub hello world", urls.join(","))
        }
    }
}

//! Compares a spec with an existing forest, and runs the steps that remove the differences.
//!
//! Settings come first, so that a revoked user loses access at once and new nodes start with the new settings. The
//! upgrade comes last, because it needs every node to be healthy. Each step is checked when the plan is made, and again
//! when its turn comes, because the steps before it have changed the forest.

use std::path::{Path, PathBuf};

use forest_core::binary::EngineKind;
use forest_core::health::HealthReport;
use forest_core::id::NodeId;
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use forest_core::signed_document::ForestDocument;
use forest_core::spec::{EngineSpec, ForestSpec, MachineProviderKind};
use forest_core::streams::ServerOperation;

use super::StepContext;
use super::add_nodes::AddNodesStep;
use super::edit::changed_concurrently_error;
use super::node_changes::{NodeChanges, ObservedNodes};
use super::remove_nodes::RemoveNodesStep;
use super::replace_node::{CATCH_UP_TIMEOUT, ReplaceNodeStep};
use super::report::{ChangeAction, PlanSummary, PlannedChange};
use super::server_config::ServerConfigStep;
use super::settings::SettingsStep;
use super::stored_spec::server_versions;
use super::upgrade::UpgradeStep;
use crate::args::EngineEnvAndFileArgs;
use crate::error::CliError;
use crate::forest::data_guard::{CommandDataGuard, node_names, regression_error};
use crate::forest::deployment::{self, SignedBinaries};
use crate::forest::discovery::ForestWithNodeAddresses;
use crate::forest::engine_binary::find_or_download_release;
use crate::forest::launch_options::EngineEnvAndFiles;
use crate::forest::provider::{NodeMachine, Provider, UpgradeBinaryPaths};
use crate::forest::record::{ForestBinariesSpec as _, ForestRegistryRecord, removed_nodes};
use crate::ui::{CliCommandResult, format_node_list};

/// What the operator allows beyond changes that are always safe.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PlanOptions {
    /// Whether the machines of nodes that have already left are removed.
    pub(crate) prune: bool,
    /// Whether nodes are removed even if they are dead.
    pub(crate) force: bool,
    /// Whether nats-server may become older.
    pub(crate) downgrade: bool,
}

/// The checked steps that make an existing forest match a spec.
pub(crate) struct ForestPlan<'a, P: Provider> {
    context: &'a StepContext<'a, P>,
    options: PlanOptions,
    /// The forest when the plan was made.
    forest: ForestWithNodeAddresses<'a, P>,
    /// Its signed document at that time.
    document: ForestDocument,
    settings: Option<SettingsStep>,
    server_config: Option<ServerConfigStep>,
    observed: ObservedNodes,
    /// The nodes that ignore the spec, because they pin no operator key.
    unpinned: Vec<NodeId>,
    nodes: NodeChanges,
    /// The engine binary to upgrade to.
    new_engine: Option<PathBuf>,
    pub(crate) summary: PlanSummary,
}

impl<'a, P: Provider> ForestPlan<'a, P> {
    /// Plans the changes from the forest in `registry` to `spec`. It changes nothing.
    ///
    /// # Errors
    /// Returns the first reason why a step could not be run.
    pub(crate) async fn new(
        context: &'a StepContext<'a, P>,
        registry: &Registry,
        spec: &ForestSpec,
        options: PlanOptions,
    ) -> Result<Self, CliError> {
        let record = ForestRegistryRecord::require_live(registry, context.forest)?;
        let forest = ForestWithNodeAddresses::locate(context.provider, registry, record).await;
        let (document, reports) = forest.read_newest_document().await?;
        // An unfinished rollout may be what keeps an ingress server down, so the settings must not wait for that server.
        let settled_reports = if document.server_rollout.is_finished() { reports.as_slice() } else { &[] };
        let settings = SettingsStep::plan(context, &forest, &document, settled_reports, spec.clone()).await?;
        let changes_servers = settings.edit.before.hetzner != settings.edit.after.hetzner;
        let mut summary = PlanSummary::default();
        settings.describe(&mut summary);
        let settings = (!summary.changes.is_empty()).then_some(settings);
        let server_config =
            ServerConfigStep::plan(context, &forest, &document, &reports, spec, &mut summary).await?;
        let nodes = NodeChanges::default();
        let ignores_spec = |node: &&NodeId| {
            reports.iter().any(|report| report.ignores_spec && report.node_id == node.as_str())
        };
        let unpinned = forest.record.members.iter().filter(ignores_spec).cloned().collect();
        let mut plan = Self {
            context,
            options,
            forest,
            document,
            settings,
            server_config,
            nodes,
            observed: ObservedNodes::default(),
            unpinned,
            new_engine: None,
            summary,
        };
        plan.require_same_launch_options(&spec.engine)?;
        let observed = plan.observe_nodes(registry, &reports)?;
        plan.nodes = NodeChanges::plan(spec, &observed)?;
        plan.plan_new_nodes(&observed, changes_servers).await?;
        plan.plan_replacements(&observed).await?;
        plan.plan_removals(registry, &observed).await?;
        plan.plan_upgrade(&spec.engine, &reports).await?;
        plan.observed = observed;
        plan.require_no_stray_machine()?;
        Ok(plan)
    }

    /// Refuses to add nodes while the forest has a machine that is not a member. Any node can drop members from the
    /// registry, and every `apply` would then order more servers.
    fn require_no_stray_machine(&self) -> Result<(), CliError> {
        let NodeChanges { replace, remove, add } = &self.nodes;
        let is_stray = |node: &&NodeId| {
            !self.observed.members.contains(node)
                && !remove.contains(node)
                && replace.iter().all(|other| other.old != **node)
        };
        let Some(node) = self.observed.machines.keys().find(is_stray).filter(|_| *add > 0) else {
            return Ok(());
        };
        let id = self.context.forest;
        let message = format!(
            "not adding nodes, because {node} still has a machine but is not a member of forest {id}; nothing was \
             changed; check it with `morpheus doctor {id}`, or remove it with `morpheus shrink {id} {node}`"
        );
        Err(CliError::new(Reason::NotHealthy, message))
    }

    /// Returns the failure to report if a node ignores the spec. The plan still runs, so that one node cannot keep a
    /// change from the others.
    pub(crate) fn unpinned_nodes_error(&self) -> Option<CliError> {
        (!self.unpinned.is_empty()).then(|| {
            let nodes = format_node_list(&self.unpinned);
            let message = format!(
                "the spec has no effect on {nodes}, where no operator key is pinned; run the pin_command of `morpheus \
                 operator list {} --json` there",
                self.context.forest
            );
            CliError::new(Reason::OperatorKey, message)
        })
    }

    /// Checks that the forest is known to match the spec, given that the plan is empty.
    ///
    /// # Errors
    /// Fails with `not_healthy` if a node did not respond. It may, for example, still accept a removed user.
    pub(crate) fn require_all_confirmed(&self) -> Result<(), CliError> {
        if self.observed.unreachable.is_empty() {
            return Ok(());
        }
        let message = format!(
            "there is nothing to change, but {} did not respond and may still have earlier users and settings; run \
             `morpheus repair {}`",
            format_node_list(&self.observed.unreachable),
            self.context.forest
        );
        Err(CliError::new(Reason::NotHealthy, message))
    }

    /// Refuses variables and files that the forest was not given, because nodes get them when they are installed.
    fn require_same_launch_options(&self, engine: &EngineSpec) -> Result<(), CliError> {
        let id = self.context.forest;
        let args = EngineEnvAndFileArgs { files: engine.files.clone(), ..EngineEnvAndFileArgs::default() };
        let files = EngineEnvAndFiles::read(&args, self.context.cx.upload_guard())?.launch_options.files;
        let problem = if let Some(name) =
            engine.env.iter().find(|name| !self.document.has_engine_variable(name))
        {
            format!("engine.env: forest {id} has no variable {name}; add it with `morpheus env {id} {name}`")
        } else if let Some(file) =
            files.iter().find(|file| !self.forest.record.launch_options.files.contains(file))
        {
            format!(
                "engine.files: {} is not what forest {id} was planted with, and the files of a forest cannot be \
                 changed; restore the file, or remove the key",
                file.path
            )
        } else {
            return Ok(());
        };
        Err(CliError::new(Reason::NotSupported, format!("{problem}; nothing was changed")))
    }

    fn observe_nodes(
        &mut self,
        registry: &Registry,
        reports: &[HealthReport],
    ) -> Result<ObservedNodes, CliError> {
        let ForestWithNodeAddresses { provider, record, nodes } = &self.forest;
        nodes.hosts.as_ref().map_err(Clone::clone)?;
        let is_unreachable = |node: &&NodeId| {
            !record.is_pending(node) && reports.iter().all(|report| report.node_id != node.as_str())
        };
        let unreachable: Vec<NodeId> = record.members.iter().filter(is_unreachable).cloned().collect();
        if !unreachable.is_empty() {
            self.summary.notes.push(format!(
                "{} did not respond and may not follow the spec; run `morpheus repair {}`",
                format_node_list(&unreachable),
                record.id
            ));
        }
        Ok(ObservedNodes {
            members: record.members.clone(),
            pending: record.pending.clone(),
            unreachable,
            machines: provider.node_machines(record)?,
            successors: registry.replacements(&record.id),
        })
    }

    /// Checks and describes all new machines together, including those of successors. If the spec `changes_servers`, the
    /// provider checks it even if no server is needed yet.
    async fn plan_new_nodes(
        &mut self,
        observed: &ObservedNodes,
        changes_servers: bool,
    ) -> Result<(), CliError> {
        let NodeChanges { replace, remove, add } = &self.nodes;
        let successors = replace.iter().map(|replacement| replacement.successor.as_ref());
        let count =
            add + successors.filter(|new| new.is_none_or(|new| observed.pending.contains(new))).count();
        if count == 0 && !changes_servers {
            return Ok(());
        }
        // The step counts every pending node as one of its own, including those that this plan gives up.
        let is_leaving =
            |node: &NodeId| remove.contains(node) || replace.iter().any(|other| other.old == *node);
        let given_up = observed.pending.iter().filter(|node| is_leaving(node)).count();
        let mut step =
            AddNodesStep::plan(self.context, u8::try_from(count + given_up).unwrap_or(u8::MAX)).await?;
        step.nodes.retain(|node| !is_leaving(node));
        step.describe(self.context.provider, &mut self.summary)
    }

    async fn plan_replacements(&mut self, observed: &ObservedNodes) -> Result<(), CliError> {
        for old in self.nodes.replace.iter().map(|replacement| &replacement.old) {
            let step = ReplaceNodeStep::plan(self.context, old.as_str()).await?;
            let machine = observed.machines.get(old);
            let detail = format!("a new node takes over, and then {}", describe_removal(machine));
            self.summary.changes.push(PlannedChange {
                // Otherwise an outdated list of machines would undo a `replace`.
                requires_prune: matches!(machine, Some(NodeMachine::Ssh(_))),
                ..PlannedChange::new(ChangeAction::Replace, old.as_str(), detail)
            });
            self.summary.add_stream_effects(step.guard.plan());
        }
        Ok(())
    }

    async fn plan_removals(&mut self, registry: &Registry, observed: &ObservedNodes) -> Result<(), CliError> {
        // A removal that was interrupted after the node had left still has its machine to remove.
        let mut left = removed_nodes(registry, self.context.forest);
        left.retain(|node| {
            observed.machines.contains_key(node) && self.nodes.replace.iter().all(|other| other.old != *node)
        });
        if self.options.prune {
            self.nodes.remove.splice(0..0, left);
        } else {
            let note = |node| format!("{node} has left the forest; add --prune to remove its machine");
            self.summary.notes.extend(left.iter().map(note));
        }
        if self.nodes.remove.is_empty() {
            return Ok(());
        }
        let step =
            RemoveNodesStep::plan(self.context, &node_names(&self.nodes.remove), self.options.force).await?;
        for node in &self.nodes.remove {
            let detail = describe_removal(observed.machines.get(node));
            self.summary.changes.push(PlannedChange::new(ChangeAction::Remove, node.as_str(), detail));
        }
        self.summary.add_stream_effects(step.guard.plan());
        Ok(())
    }

    async fn plan_upgrade(&mut self, engine: &EngineSpec, reports: &[HealthReport]) -> Result<(), CliError> {
        let StepContext { forest: id, cx, safety, .. } = *self.context;
        let record = &self.forest.record;
        let is_unfinished = record.upgrading.is_some();
        let mut running = server_versions(reports);
        if running.is_empty() {
            running.extend(self.document.spec.engine.version);
        }
        let change = match (&engine.binary, engine.version) {
            (Some(path), _) if is_unfinished || !self.is_deployed_engine(path)? => {
                self.new_engine = Some(path.clone());
                PlannedChange::new(ChangeAction::Change, "engine.binary", path.display().to_string())
            }
            (_, Some(_)) if self.document.spec.engine.kind == Some(EngineKind::Nimsforest) => {
                let message =
                    format!("forest {id} runs NimsForest, so set engine.binary instead of engine.version");
                return Err(CliError::new(Reason::BinaryKind, message));
            }
            (_, Some(version)) if is_unfinished || running.iter().any(|other| *other != version) => {
                let architecture = record.binaries.architecture().unwrap_or(std::env::consts::ARCH);
                let server =
                    find_or_download_release(version, architecture, self.context.downloader()).await?;
                self.new_engine = server.into_path();
                let running: Vec<String> = running.iter().map(ToString::to_string).collect();
                let detail = format!("{} → {version}", running.join(", "));
                PlannedChange::new(ChangeAction::Change, "engine.version", detail)
            }
            _ => return Ok(()),
        };
        let guard = match self.new_engine.as_deref() {
            Some(path) if self.forest.nodes.absent.is_empty() => {
                let paths = UpgradeBinaryPaths { agent: None, engine: Some(path) };
                UpgradeStep::plan(self.context, paths, self.options.downgrade).await?.guard
            }
            // The binary is checked once it has been downloaded and the earlier steps have created all nodes.
            _ => {
                let nodes = node_names(self.forest.nodes.targets.iter().map(|target| &target.node));
                self.forest.guard_data(ServerOperation::Restart { nodes }, safety, cx.ui).await
            }
        };
        let restart =
            PlannedChange::new(ChangeAction::Restart, "engines", "one node at a time, to run the new binary");
        self.summary.changes.extend([change, restart]);
        self.summary.add_stream_effects(guard.plan());
        Ok(())
    }

    /// Returns whether the forest was given the engine at `path`. A remote node could hold back an upgrade by writing
    /// the new digest into the registry, so only a local forest's record counts.
    fn is_deployed_engine(&self, path: &Path) -> Result<bool, CliError> {
        match self.document.spec.provider {
            Some(MachineProviderKind::Local) => self.forest.record.binaries.is_same_engine(path),
            _ => deployment::section::<SignedBinaries>(&self.document)?.is_same_engine(path),
        }
    }

    /// Runs the steps in order, and stops at the first failure. The caller holds the forest's lock.
    ///
    /// # Errors
    /// Fails with `busy` if the forest has changed since the plan was made, or with the error of a step.
    pub(crate) async fn run(mut self) -> Result<(), CliError> {
        let context = self.context;
        self.require_unchanged_forest().await?;
        let problem = match self.settings.take() {
            Some(settings) => settings.run(context, &self.forest).await?.problem,
            None => None,
        };
        let firewall_result = self.update_cloud_firewall().await;
        problem.map_or(firewall_result, Err)?;
        if let Some(step) = &self.server_config {
            self.roll_out(step).await?;
        }
        if !self.nodes.replace.is_empty() || !self.nodes.remove.is_empty() {
            self.wait_for_earlier_successors().await?;
        }
        for replacement in &self.nodes.replace {
            let step = ReplaceNodeStep::plan(context, replacement.old.as_str()).await?;
            self.approve(&step.guard)?;
            self.finish_step(step.run(context).await?)?;
        }
        if !self.nodes.remove.is_empty() {
            let step =
                RemoveNodesStep::plan(context, &node_names(&self.nodes.remove), self.options.force).await?;
            self.approve(&step.guard)?;
            self.finish_step(step.run(context).await)?;
        }
        if self.nodes.add > 0 {
            let step = AddNodesStep::plan(context, u8::try_from(self.nodes.add).unwrap_or(u8::MAX)).await?;
            step.run(context, |_| true).await?.to_error(&context.resume_command).map_or(Ok(()), Err)?;
        }
        if let Some(path) = &self.new_engine {
            let paths = UpgradeBinaryPaths { agent: None, engine: Some(path) };
            let step = UpgradeStep::plan(context, paths, self.options.downgrade).await?;
            self.approve(&step.guard)?;
            self.finish_step(step.run(context).await?)?;
        }
        Ok(())
    }

    /// Rolls the server configuration out, and compares the streams afterwards if engines were restarted.
    async fn roll_out(&self, step: &ServerConfigStep) -> Result<(), CliError> {
        let Some(guard) = step.guard_data(self.context, &self.forest).await else {
            return step.run(self.context, &self.forest).await;
        };
        self.approve(&guard)?;
        step.run(self.context, &self.forest).await?;
        regression_error(&guard.finish_rolling_operation(&self.forest, self.context.cx.ui).await)
            .map_or(Ok(()), Err)
    }

    /// Waits for the replicas of the nodes that earlier commands added as successors. Such a command may have been
    /// interrupted after it had removed the old machine, and no further node may leave before they have caught up.
    async fn wait_for_earlier_successors(&self) -> Result<(), CliError> {
        let ObservedNodes { members, pending, unreachable, successors, .. } = &self.observed;
        let finished = successors.iter().filter(|(old, _)| !members.contains(old));
        let mut nodes: Vec<NodeId> = finished.map(|(_, new)| new.clone()).collect();
        nodes.retain(|node| {
            let is_running = members.contains(node) && !pending.contains(node) && !unreachable.contains(node);
            is_running && !self.nodes.remove.contains(node) && !successors.contains_key(node)
        });
        let timeout = self.context.timeout.unwrap_or(CATCH_UP_TIMEOUT);
        self.forest.wait_for_replicas(&nodes, timeout, &mut self.context.cx.ui.progress()).await
    }

    /// Makes the provider's firewall match the stored spec. Even an empty plan needs this, because an earlier command may
    /// have been interrupted after it signed the spec.
    pub(crate) async fn update_cloud_firewall(&self) -> Result<(), CliError> {
        self.context.provider.apply_client_networks(&self.forest.record).await
    }

    /// Checks that the plan still applies, because a node can leave through its own agent, which takes no lock.
    async fn require_unchanged_forest(&self) -> Result<(), CliError> {
        self.forest.refresh_signed_document().await?;
        let document = self.context.provider.registry_client().read_signed(self.context.forest)?;
        if document.version() != self.document.version()
            || self.context.read_record()?.1 != self.forest.record
        {
            return Err(changed_concurrently_error(&document.spec));
        }
        Ok(())
    }

    /// Lets a step proceed if the operator has seen and accepted each loss that it would cause now.
    fn approve(&self, guard: &CommandDataGuard) -> Result<(), CliError> {
        let effects = guard.plan();
        let is_announced = self.summary.streams.as_ref().is_some_and(|shown| shown.covers_losses_of(effects));
        if is_announced && effects.approve(self.context.safety.accept_data_loss).is_ok() {
            return Ok(());
        }
        let message = format!(
            "stopped, because the next step would now have effects that the plan did not show:\n{}",
            effects.render()
        );
        Err(self.context.with_resume_advice(&CliError::new(Reason::DataAtRisk, message)))
    }

    fn finish_step(&self, result: CliCommandResult) -> Result<(), CliError> {
        self.context.cx.ui.print_info(&result.text);
        result.error.map_or(Ok(()), Err)
    }
}

/// Describes what happens to the machine of a node that leaves.
fn describe_removal(machine: Option<&NodeMachine>) -> String {
    match machine {
        Some(NodeMachine::Local) => "its directory is deleted".to_owned(),
        Some(NodeMachine::Ssh(item)) => format!("it is uninstalled from {item}"),
        Some(NodeMachine::Cloud(server_type)) => format!("its {server_type} server is deleted"),
        None => "it has no machine".to_owned(),
    }
}

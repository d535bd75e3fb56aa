//! The step that changes the `server` and `jetstream` sections of a running forest. This file validates and plans the
//! change, and `rollout` makes it.

pub(super) mod desired;
mod rollout;

use std::collections::BTreeSet;

use forest_core::binary::EngineKind;
use forest_core::health::{HealthCheckName, HealthReport, HealthStatus};
use forest_core::id::NodeId;
use forest_core::jetstream_config::JetStreamSection;
use forest_core::reason::Reason;
use forest_core::secret::Secret;
use forest_core::server_config::{CheckOptionsOutput, ConfiguredServer, ServerConfig, ServerConfigState};
use forest_core::signed_document::ForestDocument;
use forest_core::spec::ForestSpec;
use forest_core::streams::ServerOperation;
use futures::future::join_all;

use super::StepContext;
use super::edit::describe_difference;
use super::report::{ChangeAction, PlanSummary, PlannedChange};
use crate::error::CliError;
use crate::forest::data_guard::{CommandDataGuard, node_names};
use crate::forest::discovery::ForestWithNodeAddresses;
use crate::forest::probe::NodeProbeAddress;
use crate::forest::provider::NodeAccess;
use crate::sanitize;
use crate::ui::format_node_list;
use crate::ui::progress::ProgressReporter;

/// The default of `ingress.max_pending` in agent.yaml, in bytes.
const DEFAULT_INGRESS_PENDING: u64 = 16 << 20;

/// A change to the servers' configuration that every node has validated.
pub(super) struct ServerConfigStep {
    /// The configuration to which a node is rolled back.
    committed: ServerConfig,
    desired: ServerConfig,
    targets: Vec<NodeProbeAddress>,
    /// The nodes whose running engine must restart.
    restarted_engines: Vec<NodeId>,
    /// Whether any ingress server must restart, which its agent does without being asked.
    restarts_ingress: bool,
}

impl ServerConfigStep {
    /// Plans the change from `document` to `spec`, and adds it to `summary`. Returns `None`, without contacting any
    /// node, if there is no change and no rollout to finish. `reports` are those of the nodes that respond.
    ///
    /// # Errors
    /// Returns a [`CliError`] if the options are refused, or if a node does not respond.
    pub(super) async fn plan<P: NodeAccess>(
        context: &StepContext<'_, P>,
        forest: &ForestWithNodeAddresses<'_, P>,
        document: &ForestDocument,
        reports: &[HealthReport],
        spec: &ForestSpec,
        summary: &mut PlanSummary,
    ) -> Result<Option<Self>, CliError> {
        // The document of a forest that was set up by hand does not name its engine.
        let mut spec = spec.clone();
        spec.engine.kind = reports.iter().find_map(|report| EngineKind::from_name(&report.engine.kind));
        let desired = desired::read(Some(document), &spec, context.cx.upload_guard())?;
        let committed = document.committed_server_config();
        if desired == committed && document.server_rollout.is_finished() {
            summary.notes.extend(reports.iter().filter(|report| awaits_restart(report)).map(|report| {
                let node = sanitize::line(&report.node_id);
                format!("{node} is waiting for a restart; run `morpheus restart {} {node}`", context.forest)
            }));
            return Ok(None);
        }
        let mut step = Self {
            committed,
            desired,
            targets: Vec::new(),
            restarted_engines: Vec::new(),
            restarts_ingress: false,
        };
        for node in &forest.record.members {
            match reports.iter().find(|report| report.node_id == node.as_str()) {
                Some(report) => {
                    step.add_node(forest.target(node.as_str())?, &document.server_config_of(node), report);
                }
                // A node that has yet to be created starts with the committed configuration.
                None if forest.record.is_pending(node) => {}
                // A node that is down must not prevent an undo. It returns to a configuration that is known to work.
                None if step.desired == step.committed => {}
                None => {
                    let message = format!(
                        "{node} does not respond, so it cannot check the new server configuration; nothing was \
                         changed; run `morpheus repair {}` first",
                        context.forest
                    );
                    return Err(CliError::new(Reason::AgentUnreachable, message));
                }
            }
        }
        for notes in join_all(step.targets.iter().map(|target| step.validate_on(forest, &target.node))).await
        {
            summary.notes.extend(notes?);
        }
        step.describe_secrets(document, summary);
        step.describe(document, summary);
        if let Some(guard) = step.guard_data(context, forest).await {
            summary.add_stream_effects(guard.plan());
        }
        Ok(Some(step))
    }

    fn add_node(&mut self, target: NodeProbeAddress, current: &ServerConfig, report: &HealthReport) {
        let needs_restart = |server| !keys_that_need_restart(current, &self.desired, server).is_empty();
        // An engine that is down gets the new configuration when its supervisor next starts it.
        let restarts_engine =
            is_engine_running(report) && (needs_restart(ConfiguredServer::Engine) || awaits_restart(report));
        self.restarts_ingress |= report.ingress.is_some() && needs_restart(ConfiguredServer::Ingress);
        if restarts_engine {
            self.restarted_engines.push(target.node.clone());
        }
        self.targets.push(target);
    }

    /// Has `node` check the configuration with its own nats-server and agent.yaml. Returns notes for the plan.
    async fn validate_on<P: NodeAccess>(
        &self,
        forest: &ForestWithNodeAddresses<'_, P>,
        node: &NodeId,
    ) -> Result<Vec<String>, CliError> {
        if forest.host(node).is_err() {
            return Ok(vec![format!(
                "morpheus cannot run commands on {node}, so it checks the options at its turn"
            )]);
        }
        let input = Secret::from(serde_json::json!(self.desired).to_string());
        let output: CheckOptionsOutput = forest
            .exec_with_secret(node, &["check-options"], &input, &mut ProgressReporter::silent())
            .await
            .map_err(|err| CliError::new(err.reason, format!("{}; nothing was changed", err.message)))?;
        let note = |key: &String| format!("agent.yaml on {node} overrides {}", sanitize::line(key));
        Ok(output.overridden.iter().map(note).collect())
    }

    /// Names each secret that the options start to use, use with another value, or stop using.
    fn describe_secrets(&self, document: &ForestDocument, summary: &mut PlanSummary) {
        let change =
            |name: &str, detail: &str| PlannedChange::of_variable(ChangeAction::Change, name, detail);
        let stored = document.variables();
        for (name, value) in &self.desired.secrets {
            if !stored.contains_key(name.as_str()) {
                summary.changes.push(PlannedChange::upload(name));
            } else if self.committed.secrets.get(name) != Some(value) {
                summary.changes.push(change(name, "the server options get the forest's latest value"));
            }
        }
        let is_released =
            |name: &&str| document.server_rollout.uses(name) && !self.desired.secrets.contains_key(*name);
        for name in stored.into_keys().filter(is_released) {
            if document.has_engine_variable(name) {
                summary.notes.push(format!(
                    "the server options no longer use {name}, but it is kept as a variable of the engines; delete it with \
                     `morpheus env {} --unset {name}`",
                    document.forest
                ));
            } else {
                summary
                    .changes
                    .push(change(name, "its value is dropped once every node has the new options"));
            }
        }
    }

    fn describe(&self, document: &ForestDocument, summary: &mut PlanSummary) {
        let PlanSummary { changes, notes, .. } = summary;
        let mut finished = document.clone();
        finished.commit_server_config(&self.desired);
        changes.extend(document.spec.differences(&finished.spec).iter().map(describe_difference));
        if self.restarted_engines.len() < self.targets.len() {
            changes.push(PlannedChange::new(
                ChangeAction::Reload,
                "engines",
                "one node first, to test the options",
            ));
        }
        let restart = |subject: &str, server, order: String| {
            let keys = Vec::from_iter(keys_that_need_restart(&self.committed, &self.desired, server));
            let cause = if keys.is_empty() { "an earlier change".to_owned() } else { keys.join(", ") };
            PlannedChange::new(ChangeAction::Restart, subject, format!("{order}, for {cause}"))
        };
        if !self.restarted_engines.is_empty() {
            let order = format!("{}, one at a time", format_node_list(&self.restarted_engines));
            changes.push(restart("engines", ConfiguredServer::Engine, order));
        }
        if self.restarts_ingress {
            changes.push(restart(
                "ingress servers",
                ConfiguredServer::Ingress,
                "one node at a time".to_owned(),
            ));
        }
        if !document.server_rollout.is_finished() {
            notes
                .push("an earlier change to the server configuration has reached only some nodes".to_owned());
        }
        if finished.store_encryption_digests() != document.store_encryption_digests() {
            notes.push(
                "encryption at rest cannot be turned off again, and its key cannot be changed".to_owned(),
            );
        }
    }

    /// Computes what the restarts would do to the streams now. Returns `None` if this step restarts no engine.
    pub(super) async fn guard_data<P: NodeAccess>(
        &self,
        context: &StepContext<'_, P>,
        forest: &ForestWithNodeAddresses<'_, P>,
    ) -> Option<CommandDataGuard> {
        // Without access to a machine, the operator runs `forest-agent restart` there, which makes the same check.
        let nodes = node_names(self.restarted_engines.iter().filter(|node| forest.host(node).is_ok()));
        if nodes.is_empty() {
            return None;
        }
        Some(forest.guard_data(ServerOperation::Restart { nodes }, context.safety, context.cx.ui).await)
    }
}

fn is_engine_running(report: &HealthReport) -> bool {
    report.checks[HealthCheckName::EngineProcess].status != HealthStatus::Fail
}

fn awaits_restart(report: &HealthReport) -> bool {
    report.server_config.is_some_and(|progress| progress.state == ServerConfigState::RestartNeeded)
}

/// Returns the dotted keys of the spec that keep `server` from going from one configuration to another by a reload.
fn keys_that_need_restart(
    from: &ServerConfig,
    to: &ServerConfig,
    server: ConfiguredServer,
) -> BTreeSet<String> {
    let start_only =
        |config: &ServerConfig| config.resolve().unwrap_or_default().for_server(server).start_only();
    let options = start_only(from).changes_to(&start_only(to));
    let mut keys: BTreeSet<_> = options.iter().map(|name| format!("server.{name}")).collect();
    let effective =
        |section: JetStreamSection| JetStreamSection { sync: Some(section.sync_policy()), ..section };
    if server == ConfiguredServer::Engine && effective(from.jetstream) != effective(to.jetstream) {
        keys.insert("jetstream".to_owned());
    }
    if server == ConfiguredServer::Ingress {
        let [before, after] = [from, to].map(|config| config.resolve().unwrap_or_default());
        // The agent derives the ingress server's `max_pending` and some of its mappings from these options.
        if before.raised_ingress_pending(DEFAULT_INGRESS_PENDING)
            != after.raised_ingress_pending(DEFAULT_INGRESS_PENDING)
        {
            keys.insert("server.max_payload".to_owned());
        }
        if before.get("jetstream.domain").is_some_and(|domain| Some(domain) != after.get("jetstream.domain"))
        {
            keys.insert("server.jetstream.domain".to_owned());
        }
    }
    keys
}

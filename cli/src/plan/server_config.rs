//! Plans a change to the `server` and `jetstream` sections of a running forest.

use std::collections::BTreeSet;

use forest_basics::binary::EngineKind;
use forest_basics::id::NodeId;
use forest_core::health::HealthReport;
use forest_core::nats::jetstream_config::{JetStreamSection, StoreSizeLimit};
use forest_core::nats::quirks::reloads_higher_store_limits;
use forest_core::signed_document::ForestDocument;
use forest_core::spec::server_config::{ConfiguredServer, ServerConfig};

use crate::error::CliError;
use crate::observe::state::{awaits_restart, is_engine_running};
use crate::plan::settings::describe_difference;
use crate::plan::summary::{ChangeAction, PlanSummary, PlannedChange};
use crate::plan::{NodeChange, Operation, Planner, RollingChange, Target, encryption, journal, limits};

/// The default of `ingress.max_pending` in agent.yaml, in bytes.
const DEFAULT_INGRESS_PENDING: u64 = 16 << 20;

impl Target {
    /// Makes `config` the target of a rollout. The spec keeps the last good configuration until every node has passed.
    pub(crate) fn set_server_config(&mut self, config: ServerConfig) {
        let is_committed = config == self.document.committed_server_config();
        self.document.server_rollout.target = if is_committed { None } else { Some(config) };
        self.rolls_server_config = true;
    }
}

impl Planner<'_> {
    pub(super) fn roll_server_config(&mut self) -> Result<(), CliError> {
        let Self { target, observed, .. } = *self;
        let document = &target.document;
        if !target.rolls_server_config {
            return Ok(());
        }

        let is_resumed = journal::resumable_rolls(&observed.document)
            .any(|roll| matches!(roll.change, NodeChange::ServerConfig { .. }));
        let report = |node: &NodeId| observed.report(node);
        if document.server_rollout.is_finished() && !is_resumed {
            for node in observed.nodes.keys().filter(|node| report(node).is_some_and(awaits_restart)) {
                self.note(format!(
                    "{node} is waiting for a restart; run `morpheus node restart {} {node}`",
                    document.forest
                ));
            }
            return Ok(());
        }

        let committed = document.committed_server_config();
        let desired = document.server_rollout.target.as_ref().unwrap_or(&committed);
        if let Some(streams) = &observed.streams {
            limits::check(&committed, desired, streams)?;
            if target.adds_store_key(&observed.document) {
                encryption::require_no_streams(document.forest.as_str(), streams)?;
            }
        }

        let is_rollback = document.server_rollout.target.is_none();
        let needs_turn = |node: &NodeId| {
            let is_unfinished = |report: &HealthReport| report.gate.is_some() || awaits_restart(report);
            !is_rollback
                || document.server_config_of(node) != committed
                || report(node).is_some_and(is_unfinished)
        };
        let nodes = self.order_turns(needs_turn, true)?;

        let mut restarted = Vec::new();
        let mut engine_keys = BTreeSet::new();
        let mut ingress_keys = BTreeSet::new();
        for (node, report) in nodes.iter().filter_map(|node| Some((node, report(node)?))) {
            let keys = |server| match document.spec.engine.kind {
                // Its only setting is `jetstream.sync`, which the agent carries out itself.
                Some(EngineKind::Nimsforest) => BTreeSet::new(),
                _ => keys_that_need_restart(&document.server_config_of(node), desired, server, report),
            };
            // An engine that is down gets the new configuration when its supervisor next starts it.
            if is_engine_running(report)
                && (!keys(ConfiguredServer::Engine).is_empty() || awaits_restart(report))
            {
                restarted.push(node.clone());
                engine_keys.extend(keys(ConfiguredServer::Engine));
            }
            if report.ingress.is_some() {
                ingress_keys.extend(keys(ConfiguredServer::Ingress));
            }
        }

        // A node that is down prevents only a restart. A reload risks no quorum, and may be what frees a full store. An undo
        // returns to a configuration that is known to work.
        let is_reload = restarted.is_empty() && ingress_keys.is_empty();
        if !is_rollback && let Err(refusal) = self.order_turns(needs_turn, false) {
            if !is_reload || nodes.is_empty() {
                return Err(refusal);
            }
            self.note("the nodes that are down take the new options when they return");
        }

        self.describe_options(desired);
        if restarted.len() < nodes.len() {
            self.describe(ChangeAction::Reload, "engines", "one node first, to test the options");
        }
        let cause = |keys: BTreeSet<String>| match keys.is_empty() {
            true => ", for an earlier change".to_owned(),
            false => format!(", for {}", Vec::from_iter(keys).join(", ")),
        };
        let change = NodeChange::ServerConfig { is_reload };
        self.describe_restarts("engines", &restarted, &cause(engine_keys));
        if !ingress_keys.is_empty() {
            self.describe_restarts("external listeners", &nodes, &cause(ingress_keys));
        }

        self.plan.operations.push(Operation::Roll(RollingChange { change, nodes, restarted, is_rollback }));
        Ok(())
    }

    fn describe_options(&mut self, desired: &ServerConfig) {
        let document = &self.observed.document;
        let mut finished = document.clone();
        finished.commit_server_config(desired);
        describe_secrets(document, desired, &mut self.plan.summary);
        self.plan
            .summary
            .changes
            .extend(document.spec.differences(&finished.spec).iter().map(describe_difference));
        if !document.server_rollout.is_finished() {
            self.note("an earlier change to the server configuration has reached only some nodes");
        }
        if finished.store_encryption_digests() != document.store_encryption_digests() {
            self.warn("encryption at rest cannot be turned off again, and its key cannot be changed");
        }
    }
}

/// Names each secret that the options start to use, use with another value, or stop using.
fn describe_secrets(document: &ForestDocument, desired: &ServerConfig, summary: &mut PlanSummary) {
    let change = |name: &str, detail: &str| PlannedChange::of_variable(ChangeAction::Change, name, detail);
    let stored = document.variables();
    for (name, value) in &desired.secrets {
        if !stored.contains_key(name.as_str()) {
            summary.changes.push(PlannedChange::upload(name));
        } else if document.committed_server_config().secrets.get(name) != Some(value) {
            summary.changes.push(change(name, "the server options get the forest's latest value"));
        }
    }

    let is_released =
        |name: &&str| document.server_rollout.uses(name) && !desired.secrets.contains_key(*name);
    for name in stored.into_keys().filter(is_released) {
        if document.has_engine_variable(name) {
            summary.notes.push(format!(
                    "the server options no longer use {name}, but it is kept as a variable of the engines; delete it with \
                     `morpheus env {} --unset {name}`",
                    document.forest
                ));
        } else {
            summary.changes.push(change(name, "its value is dropped once every node has the new options"));
        }
    }
}

/// Returns the dotted keys of the spec that keep `server` on the node of `report` from going from one configuration to another
/// by a reload.
fn keys_that_need_restart(
    from: &ServerConfig,
    to: &ServerConfig,
    server: ConfiguredServer,
    report: &HealthReport,
) -> BTreeSet<String> {
    let start_only =
        |config: &ServerConfig| config.resolve().unwrap_or_default().for_server(server).start_only();
    let options = start_only(from).changes_to(&start_only(to));
    let mut keys: BTreeSet<_> = options.iter().map(|name| format!("server.{name}")).collect();

    let effective =
        |section: JetStreamSection| JetStreamSection { sync: Some(section.sync_policy()), ..section };
    if server == ConfiguredServer::Engine
        && effective(from.jetstream) != effective(to.jetstream)
        && !reloads_limits(from.jetstream, to.jetstream, report)
    {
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

/// Returns whether the engine of `report` is certain to go from one section to the other by reloading higher limits.
fn reloads_limits(from: JetStreamSection, to: JetStreamSection, report: &HealthReport) -> bool {
    let version = report.engine.version.as_ref().and_then(|version| version.parse().ok());
    let Some(usage) = &report.jetstream else { return false };

    let is_not_lower = |from, to, running_bytes| match (from, to) {
        _ if from == to => true,
        (_, Some(StoreSizeLimit::Bytes(bytes))) => bytes >= running_bytes,
        (Some(StoreSizeLimit::Percent(old)), Some(StoreSizeLimit::Percent(new))) => new >= old,
        // Only the node knows the size of its disk and its memory.
        _ => false,
    };
    let file_limit =
        |section: JetStreamSection| section.max_file_store.or(Some(StoreSizeLimit::DEFAULT_FOR_FILES));
    version.is_some_and(reloads_higher_store_limits)
        && from.sync_policy() == to.sync_policy()
        && is_not_lower(file_limit(from), file_limit(to), usage.storage_limit_bytes)
        && is_not_lower(from.max_memory_store, to.max_memory_store, usage.memory_limit_bytes)
}

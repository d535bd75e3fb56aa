//! Compares the declarations with the existing streams and consumers. The module is pure.

use std::collections::{BTreeMap, BTreeSet};

use forest_core::account::account_of;
use forest_core::nats_monitor::{
    ConsumerConfig, ConsumerInfo, JetStreamServerLimits, StreamConfig, StreamInfo,
};
use forest_core::rpc::PlanDeclarations;
use forest_core::spec::{
    CONSUMER_FIELDS, DeclaredStream, Field, FieldValues, ForestSpec, Mutability, StreamKind, format_value,
};
use forest_core::streams::declared::{DeclarationAction, DeclarationChange, RemovedDeclaration};
use forest_core::streams::{DataEffectKind, PlannedDataEffect, RESTORING_KEY, format_count};
use forest_core::subjects::subjects_overlap;
use serde_json::Value;

use super::config::{Defaults, REPLICAS_FIELD, capped, consumer_values, stream_values, without_start};

/// A stream as its leader reports it.
#[derive(Debug, Clone, Default)]
pub(super) struct ExistingStream {
    pub(super) info: StreamInfo,
    /// The consumers by name. They are read only for a stream that is declared or removed.
    pub(super) consumers: BTreeMap<String, ConsumerInfo>,
}

/// The requests for one declared stream and its consumers.
#[derive(Debug, Clone)]
pub(super) struct StreamStep {
    /// The qualified name of the stream.
    pub(super) stream: String,
    /// The dotted key of its declaration.
    pub(super) key: String,
    pub(super) config: StreamConfig,
    /// What happens to the stream itself, or `None` if only consumers change.
    pub(super) action: Option<DeclarationAction>,
    /// The consumers to create, update or delete, by name.
    pub(super) consumers: BTreeMap<String, (DeclarationAction, ConsumerConfig)>,
    /// Whether the consumers must come first. A stream that gets interest retention drops what no consumer needs.
    pub(super) needs_consumers_first: bool,
    /// Whether the mover has a new replica count to reach.
    pub(super) changes_replicas: bool,
}

/// Everything that takes the servers to the declarations.
#[derive(Debug, Default)]
pub(super) struct DeclarationSteps {
    /// The qualified names of the streams to delete.
    pub(super) deletions: BTreeSet<String>,
    pub(super) steps: Vec<StreamStep>,
    pub(super) changes: Vec<DeclarationChange>,
    pub(super) refusals: Vec<String>,
    /// The qualified names of the streams that are left out, because they do not respond.
    pub(super) unavailable: BTreeSet<String>,
    /// The losses, except for those from lower limits, which only the server can count.
    pub(super) effects: Vec<PlannedDataEffect>,
}

/// Returns the defaults for `account` of `spec` in a forest with `nodes` nodes and the servers' `limits`.
pub(super) fn defaults_for(
    spec: &ForestSpec,
    account: &str,
    nodes: usize,
    limits: JetStreamServerLimits,
) -> Defaults {
    let own = spec.account(account).and_then(|account| account.api_limits()["max_ack_pending"].as_i64());
    let max_ack_pending = own.map_or(limits.max_ack_pending, |own| capped(own, limits.max_ack_pending));
    Defaults { nodes, limits: JetStreamServerLimits { max_ack_pending, ..limits } }
}

/// Returns the steps that take the `existing` streams, by qualified name, to the declarations of `request`.
/// The `unavailable` streams exist too, but could not be read.
pub(super) fn plan(
    request: &PlanDeclarations,
    existing: &BTreeMap<String, ExistingStream>,
    unavailable: BTreeSet<String>,
    limits: JetStreamServerLimits,
) -> DeclarationSteps {
    let mut plan = DeclarationSteps::default();
    for removal in &request.removed {
        match removal {
            RemovedDeclaration::Account(account) => {
                for (name, stream) in existing.iter().filter(|(name, _)| account_of(name) == account) {
                    plan.delete_stream(&format!("stream {name}"), name, stream);
                }
            }
            RemovedDeclaration::Stream { key, stream: name } => {
                existing.get(name).into_iter().for_each(|stream| plan.delete_stream(key, name, stream));
            }
            RemovedDeclaration::Consumer { .. } => {}
        }
    }
    let declared: BTreeMap<_, _> =
        request.spec.declared_streams().map(|stream| (stream.stream_name(), stream)).collect();
    for (name, stream) in declared.iter().filter(|(name, _)| !unavailable.contains(*name)) {
        let defaults = defaults_for(&request.spec, stream.account, request.nodes, limits);
        let mut step = plan.compare_stream(*stream, existing.get(name), defaults);
        plan.compare_consumers(&mut step, *stream, existing.get(name), defaults);
        plan.delete_consumers(&mut step, &request.removed, existing.get(name));
        if step.action.is_some() {
            // The spec's own rules keep the declared streams apart.
            plan.check_overlap(&step, existing.iter().filter(|(other, _)| !declared.contains_key(*other)));
        }
        if step.needs_consumers_first {
            plan.check_copies(&step, existing);
        }
        if let Some(existing) = existing.get(name) {
            plan.predict_interest_loss(&step, existing);
        }
        if step.action.is_some() || !step.consumers.is_empty() {
            plan.steps.push(step);
        }
    }
    DeclarationSteps { unavailable, ..plan }
}

impl DeclarationSteps {
    fn describe(&mut self, action: DeclarationAction, key: &str, detail: String) {
        self.changes.push(DeclarationChange { action, key: key.to_owned(), field: None, detail });
    }

    fn predict(&mut self, kind: DataEffectKind, stream: &str, consumer: Option<&str>, detail: String) {
        let consumer = consumer.map(str::to_owned);
        self.effects.push(PlannedDataEffect { kind, stream: stream.to_owned(), consumer, detail });
    }

    /// Refuses interest retention for a stream that another is copying. If the hidden consumer of such a copy existed
    /// during that change, a replica of 2.15.1 dropped the unacknowledged messages at its next start in seven of seven
    /// runs. The consumer outlives its copy by some seconds.
    fn check_copies(&mut self, step: &StreamStep, existing: &BTreeMap<String, ExistingStream>) {
        for (name, ExistingStream { info, .. }) in existing {
            let is_beside = account_of(name) == account_of(&step.stream);
            let mut origins = info.config.sources.iter().chain(&info.config.mirror);
            if origins
                .any(|origin| origin.name == step.config.name && (is_beside || origin.external.is_some()))
            {
                self.refusals.push(format!(
                    "{}.retention cannot change until a minute after {name} has stopped copying the stream, because a \
                     restart could then remove its messages",
                    step.key
                ));
            }
        }
    }

    fn delete_stream(&mut self, key: &str, name: &str, stream: &ExistingStream) {
        if !self.deletions.insert(name.to_owned()) {
            return;
        }
        let messages = stream.info.state.messages;
        let contents = format!(
            "{} and {}",
            format_count(messages, "message"),
            format_count(stream.consumers.len() as u64, "consumer")
        );
        if messages > 0 {
            self.predict(DataEffectKind::Lost, name, None, format!("it is deleted with {contents}"));
        }
        self.describe(DeclarationAction::Delete, key, format!("it has {contents}"));
    }

    fn compare_stream(
        &mut self,
        declared: DeclaredStream<'_>,
        existing: Option<&ExistingStream>,
        defaults: Defaults,
    ) -> StreamStep {
        let present = existing.map(|existing| &existing.info.config);
        let mut step = StreamStep {
            stream: declared.stream_name(),
            key: declared.key(),
            config: defaults.stream_config(declared, present),
            action: None,
            consumers: BTreeMap::new(),
            needs_consumers_first: false,
            changes_replicas: false,
        };
        let Some(present) = present else {
            let replicas = step.config.replica_setting();
            let shortfall = replicas.journal.map(|_| " until the forest has more nodes").unwrap_or_default();
            let replicas = format_count(replicas.count as u64, "replica");
            let detail = format!("{}, with {replicas}{shortfall}", format_values(&declared.spec.values));
            self.describe(DeclarationAction::Create, &step.key, detail);
            return StreamStep { action: Some(DeclarationAction::Create), ..step };
        };
        if present.metadata.get(RESTORING_KEY).is_some() {
            self.refusals.push(format!("{} is being restored; finish the restore first", step.key));
            return step;
        }
        let [mut before, after] = [present, &step.config].map(|config| stream_values(declared.kind, config));
        // The journal has the lower count as soon as a scale-down is requested, even if the mover then refuses it.
        let replicas = step.config.replica_setting();
        if replicas.count > replicas.desired_for_stream() {
            before.0.insert(REPLICAS_FIELD.to_owned(), replicas.count.into());
        }
        let changed = self.compare_fields(&step.key, declared.kind.fields(), &before, &after);
        if changed.is_empty() {
            return step;
        }
        if present.other.get("sealed") == Some(&Value::Bool(true)) {
            self.refusals.push(format!("{} is sealed", step.key));
        }
        if declared.kind == StreamKind::Stream && present.is_work_queue() != step.config.is_work_queue() {
            self.refusals.push(format!("{}.retention cannot change to or from workqueue", step.key));
        }
        for source in &step.config.sources {
            let namesakes: Vec<_> =
                present.sources.iter().filter(|other| other.name == source.name).collect();
            if !namesakes.is_empty()
                && namesakes.iter().all(|other| without_start(other) != without_start(source))
            {
                let detail = format!(
                    "it copies the old messages of {} again, because that source changes",
                    source.name
                );
                self.predict(DataEffectKind::Refilled, &step.stream, None, detail);
            }
        }
        step.action = Some(DeclarationAction::Update);
        step.needs_consumers_first = changed.contains(&"retention") && !step.config.has_limits_retention();
        step.changes_replicas = changed.contains(&"num_replicas");
        step
    }

    fn compare_consumers(
        &mut self,
        step: &mut StreamStep,
        declared: DeclaredStream<'_>,
        existing: Option<&ExistingStream>,
        defaults: Defaults,
    ) {
        for (name, values) in &declared.spec.consumers {
            let key = declared.consumer_key(name);
            let present =
                existing.and_then(|existing| existing.consumers.get(name)).map(|present| &present.config);
            let config = defaults.consumer_config(name, values, &step.config, present);
            let Some(present) = present else {
                self.describe(DeclarationAction::Create, &key, format_values(values));
                step.consumers.insert(name.clone(), (DeclarationAction::Create, config));
                continue;
            };
            let [before, after] = [present, &config].map(|config| consumer_values(config, &step.config));
            let changed = self.compare_fields(&key, CONSUMER_FIELDS, &before, &after);
            step.changes_replicas |= changed.contains(&"num_replicas");
            let old = present.inactive_threshold;
            let new = config.inactive_threshold;
            if new > 0 && (old == 0 || new < old) {
                let detail = "the server deletes it once it has no client for its inactive_threshold, with its position and \
                              any messages that only it needs";
                self.predict(DataEffectKind::Lost, &step.stream, Some(name), detail.to_owned());
            }
            if !changed.is_empty() {
                step.consumers.insert(name.clone(), (DeclarationAction::Update, config));
            }
        }
    }

    fn delete_consumers(
        &mut self,
        step: &mut StreamStep,
        removed: &[RemovedDeclaration],
        existing: Option<&ExistingStream>,
    ) {
        for removal in removed {
            if let RemovedDeclaration::Consumer { key, stream, consumer: name } = removal
                && *stream == step.stream
                && !step.consumers.contains_key(name)
                && let Some(consumer) = existing.and_then(|existing| existing.consumers.get(name))
            {
                let detail = format!(
                    "it has made {}",
                    format_count(consumer.delivered.consumer_seq, "delivery attempt")
                );
                self.describe(DeclarationAction::Delete, key, detail);
                if consumer.delivered.consumer_seq > 0 {
                    let detail =
                        format!("its position at sequence {} is deleted", consumer.ack_floor.stream_seq);
                    self.predict(DataEffectKind::Lost, stream, Some(name), detail);
                }
                step.consumers.insert(name.clone(), (DeclarationAction::Delete, consumer.config.clone()));
            }
        }
    }

    /// Describes or refuses each field that differs between `before` and `after`, and returns their names.
    fn compare_fields(
        &mut self,
        key: &str,
        fields: &[Field],
        before: &FieldValues,
        after: &FieldValues,
    ) -> Vec<&'static str> {
        let mut changed = Vec::new();
        for field in fields {
            let [old, new] = [before, after].map(|values| values.get(field.name));
            if old == new {
                continue;
            }
            let [from, to] = [before, after].map(|values| field.format(values));
            let is_refused = match field.mutability {
                Mutability::Free => false,
                Mutability::Fixed => true,
                Mutability::OnlyOn => new.is_none(),
                Mutability::FixedPresence => old.is_none() || new.is_none(),
            };
            if is_refused {
                self.refusals.push(format!("{key}.{} cannot change from {from} to {to}", field.name));
            }
            self.changes.push(DeclarationChange {
                action: DeclarationAction::Update,
                key: key.to_owned(),
                field: Some(field.name.to_owned()),
                detail: format!("{from} → {to}"),
            });
            changed.push(field.name);
        }
        changed
    }

    fn check_overlap<'a>(
        &mut self,
        step: &StreamStep,
        undeclared: impl Iterator<Item = (&'a String, &'a ExistingStream)>,
    ) {
        for (name, other) in undeclared.filter(|(name, _)| account_of(name) == account_of(&step.stream)) {
            let overlaps =
                |own: &&String| other.info.config.subjects.iter().any(|theirs| subjects_overlap(own, theirs));
            if let Some(subject) =
                step.config.subjects.iter().find(overlaps).filter(|_| !self.deletions.contains(name))
            {
                self.refusals.push(format!(
                    "{} has the subject {subject}, which the undeclared stream {name} stores",
                    step.key
                ));
            }
        }
    }

    /// Predicts what a stream with interest retention drops because it gets that retention, or because a consumer is
    /// deleted or gets another filter. A message stays if a consumer without a filter has yet to receive it.
    fn predict_interest_loss(&mut self, step: &StreamStep, existing: &ExistingStream) {
        let loses_interest = step.consumers.iter().any(|(name, (action, config))| {
            let has_same_filters = |present: &ConsumerInfo| present.config.filters().eq(config.filters());
            *action == DeclarationAction::Delete
                || existing.consumers.get(name).is_some_and(|present| !has_same_filters(present))
        });
        if step.config.retention.as_deref() != Some("interest")
            || !loses_interest && !step.needs_consumers_first
        {
            return;
        }
        let messages = existing.info.state.messages;
        let mut needed = Vec::new();
        for (name, consumer) in &existing.consumers {
            let keeps_all = |(action, config): &(DeclarationAction, ConsumerConfig)| {
                *action == DeclarationAction::Update && config.filters().next().is_none()
            };
            if consumer.config.filters().next().is_none() && step.consumers.get(name).is_none_or(keeps_all) {
                needed.push(consumer.num_pending + consumer.num_ack_pending);
            }
        }
        let reads_everything = |(action, config): &(DeclarationAction, ConsumerConfig)| {
            *action == DeclarationAction::Create
                && config.filters().next().is_none()
                && config.deliver_policy.as_deref() == Some("all")
        };
        // A consumer is deleted before the new ones are created.
        needed.extend(
            (step.needs_consumers_first && step.consumers.values().any(reads_everything)).then_some(messages),
        );
        let dropped = messages.saturating_sub(needed.into_iter().max().unwrap_or(0));
        if dropped > 0 {
            let detail = format!(
                "interest retention removes up to {dropped} of {}",
                format_count(messages, "message")
            );
            self.predict(DataEffectKind::Lost, &step.stream, None, detail);
        }
    }
}

fn format_values(values: &FieldValues) -> String {
    format_value(&values.0.clone().into())
}

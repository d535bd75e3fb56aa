//! Compares the declarations with the existing streams and consumers. The module is pure.

use std::collections::{BTreeMap, BTreeSet};

use forest_core::nats::account::{account_of, qualify, split_qualified};
use forest_core::nats::monitor::{
    ConsumerConfig, ConsumerInfo, JetStreamServerLimits, StreamConfig, StreamInfo, StreamOrigin,
};
use forest_core::nats::subjects::{all_covered, subjects_overlap};
use forest_core::rpc::PlanDeclarations;
use forest_core::spec::{
    CONSUMER_FIELDS, DeclaredStream, Field, FieldValues, ForestSpec, LossRisk, SUBJECTS_FIELD, StreamKind,
    UpdateEffect, format_value,
};
use forest_core::streams::declared::{
    DeclarationAction, DeclarationChange, DeclarationRefusal, RemovedDeclaration,
};
use forest_core::streams::{DataEffectKind, PlannedDataEffect, RESTORING_KEY, format_count};

use super::config::{Defaults, capped, consumer_values};
use crate::stream_fields::{REPLICAS_FIELD, stream_values, without_start};

/// A stream as its leader reports it.
#[derive(Debug, Clone, Default)]
pub(super) struct ExistingStream {
    pub(super) info: StreamInfo,
    /// The consumers by name. They are read only for a stream that is declared or removed.
    pub(super) consumers: BTreeMap<String, ConsumerInfo>,
}

/// The streams of a forest, by qualified name.
pub(super) type ExistingStreams = BTreeMap<String, ExistingStream>;

/// The differences of one declared stream and its consumers.
#[derive(Debug, Clone, Default)]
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
    /// Those of the updated consumers that are deleted and created again. A work queue would otherwise take the jobs before
    /// the position of a consumer with a wider filter for finished, and delete them. One with a narrower filter would keep
    /// the jobs in progress that now belong to another.
    pub(super) recreated: BTreeSet<String>,
    /// Whether the server has room for new consumers only after the others have changed.
    pub(super) creates_consumers_last: bool,
    /// The origin of a mirror that is promoted.
    pub(super) promoted_from: Option<StreamOrigin>,
    /// Whether the plan has announced that a lower limit removes messages, which a stream with `discard: new` does only
    /// if it gets `discard: old` for a moment.
    pub(super) is_trimmed_first: bool,
    /// Whether the mover has a new replica count to reach.
    pub(super) changes_replicas: bool,
    /// The risks to examine, by kind and consumer, each with the indexes of the changes that cause it.
    pub(super) risks: BTreeMap<(LossRisk, Option<String>), Vec<usize>>,
}

impl StreamStep {
    fn is_empty(&self) -> bool {
        self.action.is_none() && self.consumers.is_empty()
    }

    pub(super) fn consumer_key(&self, consumer: &str) -> String {
        format!("{}.consumers.{consumer}", self.key)
    }

    pub(super) fn refusal(&self, field: Option<&str>, problem: String) -> DeclarationRefusal {
        DeclarationRefusal { key: self.key.clone(), field: field.map(str::to_owned), problem }
    }

    /// Returns the qualified name of an `origin` of this stream, or `None` if it is in another account or domain.
    pub(super) fn local_name(&self, origin: &StreamOrigin) -> Option<String> {
        origin.local_name().map(|name| qualify(account_of(&self.stream), name))
    }

    /// Returns the configuration that an existing `consumer` has afterwards, or `None` if it is deleted.
    pub(super) fn config_after<'a>(&'a self, consumer: &'a ConsumerInfo) -> Option<&'a ConsumerConfig> {
        match self.consumers.get(&consumer.name) {
            Some((DeclarationAction::Delete, _)) => None,
            Some((_, config)) => Some(config),
            None => Some(&consumer.config),
        }
    }

    /// Returns the number of consumers after the new ones have been created, and before any is deleted.
    pub(super) fn peak_consumers(&self, present: Option<&ExistingStream>) -> u64 {
        let created = self.consumers.values().filter(|(action, _)| *action == DeclarationAction::Create);
        (present.map_or(0, |present| present.consumers.len()) + created.count()) as u64
    }
}

/// An update that deletes the oldest messages of a stream.
#[derive(Debug)]
pub(super) struct Trim {
    pub(super) change: DeclarationChange,
    /// The configuration that a replica has.
    pub(super) stored: StreamConfig,
    /// The declared configuration, of which only `max_bytes` is applied.
    pub(super) wanted: StreamConfig,
}

/// Everything that takes the servers to the declarations.
#[derive(Debug, Default)]
pub(super) struct DeclarationSteps {
    /// The keys of the streams to delete, by qualified name.
    pub(super) deletions: BTreeMap<String, String>,
    /// Whether streams must be deleted or shrink first, because the others need their room.
    pub(super) needs_room: bool,
    /// The steps, in the order of their streams' names.
    pub(super) steps: Vec<StreamStep>,
    pub(super) changes: Vec<DeclarationChange>,
    pub(super) refusals: Vec<DeclarationRefusal>,
    pub(super) warnings: BTreeSet<String>,
    /// The qualified names of the streams that are left out, because they do not respond.
    pub(super) unavailable: BTreeSet<String>,
    /// The updates that free a full store, by the qualified names of their streams.
    pub(super) trims: BTreeMap<String, Trim>,
    /// The losses, except for the risks of the steps, which need requests to the servers.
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
    existing: &ExistingStreams,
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
                if let Some(stream) = existing.get(name) {
                    plan.delete_stream(key, name, stream);
                }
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
        if step.is_empty() {
            continue;
        }

        let limit = request
            .spec
            .account(stream.account)
            .and_then(|account| account.api_limits()["max_consumers"].as_u64());
        // The filters of a work queue's consumers must not overlap.
        step.creates_consumers_last = step.config.is_work_queue()
            || limit.is_some_and(|limit| step.peak_consumers(existing.get(name)) > limit);

        let count = |action| step.consumers.values().filter(|(own, _)| *own == action).count() as u64;
        let remaining = step.peak_consumers(existing.get(name)) - count(DeclarationAction::Delete);
        if count(DeclarationAction::Create) > 0 && limit.is_some_and(|limit| remaining > limit) {
            plan.refuse(
                &step.key,
                None,
                format!("would have {remaining} consumers, which exceeds the account's max_consumers"),
            );
        }

        // The spec's own rules keep the declared streams apart.
        plan.check_overlap(&step, existing, |other| !declared.contains_key(other));
        plan.check_consumers(&step, *stream, existing.get(name), request.nodes);
        plan.check_copies(&step, existing);
        plan.steps.push(step);
    }

    plan.predict_drained_queues(existing);
    plan.predict_uncopied_messages(existing);
    DeclarationSteps { unavailable, ..plan }
}

/// Returns whether a plan that removes nothing has no step for the `declared` stream.
pub(super) fn is_as_declared(
    declared: DeclaredStream<'_>,
    existing: &ExistingStream,
    defaults: Defaults,
) -> bool {
    let mut plan = DeclarationSteps::default();
    let mut step = plan.compare_stream(declared, Some(existing), defaults);
    plan.compare_consumers(&mut step, declared, Some(existing), defaults);
    step.is_empty()
}

impl DeclarationSteps {
    pub(super) fn step(&self, stream: &str) -> Option<&StreamStep> {
        self.steps.get(self.steps.binary_search_by_key(&stream, |step| &step.stream).ok()?)
    }

    pub(super) fn refusal_of(&self, key: &str) -> Option<&DeclarationRefusal> {
        self.refusals.iter().find(|refusal| refusal.key == key)
    }

    pub(super) fn refuse(&mut self, key: &str, field: Option<&str>, problem: impl Into<String>) {
        self.refusals.push(DeclarationRefusal {
            key: key.to_owned(),
            field: field.map(str::to_owned),
            problem: problem.into(),
        });
    }

    fn describe(&mut self, action: DeclarationAction, key: &str, detail: String) {
        self.changes.push(DeclarationChange { action, key: key.to_owned(), field: None, detail });
    }

    pub(super) fn predict(
        &mut self,
        kind: DataEffectKind,
        stream: &str,
        consumer: Option<&str>,
        detail: String,
    ) {
        let consumer = consumer.map(str::to_owned);
        self.effects.push(PlannedDataEffect { kind, stream: stream.to_owned(), consumer, detail });
    }

    /// Refuses interest retention for a stream that another is copying. If the hidden consumer of such a copy existed
    /// during that change, a replica of 2.15.1 dropped the unacknowledged messages at its next start in seven of seven
    /// runs. The consumer outlives its copy by some seconds.
    fn check_copies(&mut self, step: &StreamStep, existing: &ExistingStreams) {
        let had_limits =
            existing.get(&step.stream).is_some_and(|present| present.info.config.has_limits_retention());
        if had_limits
            && step.config.has_interest_retention()
            && let Some(name) = find_copy(&step.stream, existing)
        {
            let problem = format!(
                "cannot change until a minute after {name} has stopped copying the stream, because a restart could then remove its messages"
            );
            self.refuse(&step.key, Some("retention"), problem);
        }
    }

    fn delete_stream(&mut self, key: &str, name: &str, stream: &ExistingStream) {
        if self.deletions.insert(name.to_owned(), key.to_owned()).is_some() {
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
            ..StreamStep::default()
        };

        let Some(present) = present else {
            let replicas = step.config.replica_setting();
            let shortfall = if replicas.journal.is_some() { " until the forest has more nodes" } else { "" };
            let replicas = format_count(replicas.count as u64, "replica");
            let detail = format!("{}, with {replicas}{shortfall}", format_values(&declared.spec.values));
            self.describe(DeclarationAction::Create, &step.key, detail);
            return StreamStep { action: Some(DeclarationAction::Create), ..step };
        };

        if present.metadata.get(RESTORING_KEY).is_some() {
            self.refuse(&step.key, None, "is being restored; finish the restore first");
            return step;
        }

        let [mut before, mut after] =
            [present, &step.config].map(|config| stream_values(declared.kind, config));
        // The journal has the lower count as soon as a scale-down is requested, even if the mover then refuses it.
        let replicas = step.config.replica_setting();
        if replicas.count > replicas.desired_for_stream() {
            before.0.insert(REPLICAS_FIELD.to_owned(), replicas.count.into());
        }

        let mut fields = declared.kind.fields().to_vec();
        // A bucket cannot declare its subjects, but stops working if a client changes them.
        if declared.kind != StreamKind::Stream {
            fields.push(SUBJECTS_FIELD);
            for (values, config) in [(&mut before, present), (&mut after, &step.config)] {
                values.0.insert(SUBJECTS_FIELD.name.to_owned(), config.subjects.clone().into());
            }
        }
        if !self.compare_fields(&mut step, None, &fields, [&before, &after]) {
            return step;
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
        if present.mirror.is_some() && step.config.mirror.is_none() {
            step.promoted_from.clone_from(&present.mirror);
            self.warnings.insert("a promoted mirror cannot become a mirror again".to_owned());
        }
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
            let state = existing.and_then(|existing| existing.consumers.get(name));
            let present = state.map(|state| &state.config);
            let config = defaults.consumer_config(name, values, &step.config, present);
            let Some(present) = present else {
                self.describe(DeclarationAction::Create, &key, format_values(values));
                step.consumers.insert(name.clone(), (DeclarationAction::Create, config));
                continue;
            };

            let [before, after] = [present, &config].map(|config| consumer_values(config, &step.config));
            if !self.compare_fields(step, Some(name), CONSUMER_FIELDS, [&before, &after]) {
                continue;
            }

            // A rehearsal has no subscribers.
            if state.is_some_and(|state| state.push_bound)
                && before.get("deliver_subject") != after.get("deliver_subject")
            {
                self.refuse(
                    &key,
                    Some("deliver_subject"),
                    "cannot change while a client is subscribed to it",
                );
            }

            let [old, new] = [present, &config].map(ConsumerConfig::selected_subjects);
            if step.config.is_work_queue() && !(all_covered(&old, &new) && all_covered(&new, &old)) {
                step.recreated.insert(name.clone());
            }
            step.consumers.insert(name.clone(), (DeclarationAction::Update, config));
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
                && let Some(existing) = existing
                && let Some(consumer) = existing.consumers.get(name)
            {
                let detail = format!(
                    "it has made {}",
                    format_count(consumer.delivered.consumer_seq, "delivery attempt")
                );
                self.describe(DeclarationAction::Delete, key, detail);
                if step.config.has_interest_retention() {
                    step.risks.entry((LossRisk::Interest, None)).or_default();
                }

                // A position says nothing if the stream has removed all that the consumer has finished.
                let has_only_backlog = step.config.is_work_queue()
                    || step.config.has_interest_retention() && existing.consumers.len() == 1;
                if consumer.delivered.consumer_seq > 0 && !has_only_backlog {
                    let detail =
                        format!("its position at sequence {} is deleted", consumer.ack_floor.stream_seq);
                    self.predict(DataEffectKind::Lost, stream, Some(name), detail);
                }

                step.consumers.insert(name.clone(), (DeclarationAction::Delete, consumer.config.clone()));
            }
        }
    }

    /// Describes each field of the stream, or of its `consumer`, that differs between the two `values`, with its effect. Returns
    /// whether any differs.
    fn compare_fields(
        &mut self,
        step: &mut StreamStep,
        consumer: Option<&str>,
        fields: &[Field],
        values: [&FieldValues; 2],
    ) -> bool {
        if values[0] == values[1] {
            return false;
        }

        let key = consumer.map_or_else(|| step.key.clone(), |name| step.consumer_key(name));
        let objects = values.map(|values| values.to_api(fields));
        for field in fields.iter().filter(|field| values[0].get(field.name) != values[1].get(field.name)) {
            let [from, to] = values.map(|values| field.format(values));
            let effect = field.effect(&objects, &step.config.retention.clone().unwrap_or_default());
            let mut detail = format!("{from} → {to} ({})", effect.label());
            match effect {
                UpdateEffect::Harmless => {}
                UpdateEffect::Fixed => self.refuse(
                    &key,
                    Some(field.name),
                    format!(
                        "is fixed, and cannot change from {from} to {to}; keep it, or declare another name"
                    ),
                ),
                UpdateEffect::ActsLater(text) | UpdateEffect::InterruptsClients(text) => {
                    self.warnings.insert(format!("the change of {} {}: {text}", field.name, effect.label()));
                }
                UpdateEffect::LosesMessages(risk) => {
                    // The interest in a message depends on all consumers together.
                    let consumer =
                        if risk == LossRisk::Interest { None } else { consumer.map(str::to_owned) };
                    step.risks.entry((risk, consumer)).or_default().push(self.changes.len());
                    detail = format!("{from} → {to}");
                }
            }

            step.changes_replicas |= field.name == REPLICAS_FIELD;
            let field = Some(field.name.to_owned());
            self.changes.push(DeclarationChange {
                action: DeclarationAction::Update,
                key: key.clone(),
                field,
                detail,
            });
        }

        true
    }

    fn check_overlap(
        &mut self,
        step: &StreamStep,
        existing: &ExistingStreams,
        is_undeclared: impl Fn(&str) -> bool,
    ) {
        for subject in &step.config.subjects {
            let others = existing
                .iter()
                .filter(|(name, _)| is_undeclared(name) && !self.deletions.contains_key(*name));
            if let Some(name) =
                find_holder(&step.stream, subject, others.map(|(name, other)| (name, &other.info.config)))
            {
                self.refuse(
                    &step.key,
                    None,
                    format!("has the subject {subject}, which the undeclared stream {name} stores"),
                );
            }
        }
    }

    /// Checks the replica counts, which a rehearsal leaves out, and the number of consumers, which an update ignores but a
    /// restore does not.
    fn check_consumers(
        &mut self,
        step: &StreamStep,
        declared: DeclaredStream<'_>,
        present: Option<&ExistingStream>,
        nodes: usize,
    ) {
        let kept = present
            .iter()
            .flat_map(|present| present.consumers.values())
            .filter_map(|consumer| Some((&consumer.name, step.config_after(consumer)?)));
        let created = step.consumers.iter().filter(|(_, (action, _))| *action == DeclarationAction::Create);
        let consumers = Vec::from_iter(
            kept.chain(created.map(|(name, (_, config))| (name, config)))
                .filter(|(_, config)| config.is_declarable()),
        );
        if step.config.max_consumers().is_some_and(|limit| limit < consumers.len() as u64) {
            self.refuse(
                &step.key,
                Some("max_consumers"),
                format!("is below its {} durable consumers", consumers.len()),
            );
        }

        let replicas = step.config.replica_setting().desired_for_stream().min(nodes);
        if replicas > 1 && step.config.subjects == [">"] {
            self.refuse(&step.key, Some(REPLICAS_FIELD), "must be 1 with the subject >");
        }

        let changes_retention =
            present.is_some_and(|present| present.info.config.retention != step.config.retention);
        // When a stream is scaled, the mover adjusts the consumers of applications.
        for (name, config) in consumers
            .into_iter()
            .filter(|(name, _)| changes_retention || declared.spec.consumers.contains_key(*name))
        {
            let own = config.replica_setting().desired_for_consumer(step.config.num_replicas).min(nodes);
            if own > replicas || own > 0 && own < replicas && !step.config.has_limits_retention() {
                self.refuse(
                    &step.consumer_key(name),
                    Some(REPLICAS_FIELD),
                    format!("must be {replicas} like that of its stream, or be removed"),
                );
            }
        }
    }

    /// Predicts the messages that an interest stream drops, because it has kept them only for a copy that stops reading.
    fn predict_uncopied_messages(&mut self, existing: &ExistingStreams) {
        for (name, origin) in
            existing.iter().filter(|(_, stream)| stream.info.config.has_interest_retention())
        {
            let changed = self
                .steps
                .iter()
                .filter(|step| step.promoted_from.is_none())
                .map(|step| (&step.stream, Some(&step.config)));
            let stopping =
                changed.chain(self.deletions.keys().map(|copy| (copy, None))).find(|(copy, after)| {
                    existing.get(*copy).is_some_and(|ExistingStream { info, .. }| {
                        let mut read =
                            info.config.origins().filter(|read| read.name == origin.info.config.name);
                        copies(copy, &info.config, name)
                            && after.is_none_or(|after| {
                                read.any(|read| {
                                    after.origins().all(|kept| without_start(kept) != without_start(read))
                                })
                            })
                    })
                });

            let readers = origin.consumers.values().filter(|consumer| consumer.config.is_declarable());
            let dropped = origin
                .info
                .state
                .messages
                .saturating_sub(readers.map(ConsumerInfo::backlog).max().unwrap_or(0));
            if let Some((copy, _)) = stopping
                && dropped > 0
            {
                let detail =
                    format!("it drops up to {} that {copy} has not copied", format_count(dropped, "message"));
                self.predict(DataEffectKind::Lost, name, None, detail);
            }
        }
    }

    /// Predicts the jobs that a copy takes from a work queue, because no worker covers them while it reads.
    fn predict_drained_queues(&mut self, existing: &ExistingStreams) {
        for (name, queue) in existing.iter().filter(|(_, stream)| stream.info.config.is_work_queue()) {
            let step = self.step(name);
            let changes_workers = step.is_some_and(|step| !step.consumers.is_empty());
            let old_copy = if changes_workers { find_copy(name, existing) } else { None };
            let is_new_copy = |copy: &&StreamStep| {
                let present = existing.get(&copy.stream).map(|present| &present.info.config);
                copies(&copy.stream, &copy.config, name)
                    && present.is_none_or(|present| !present.origins().eq(copy.config.origins()))
            };
            let Some(copy) = old_copy.or(self.steps.iter().find(is_new_copy).map(|copy| &copy.stream)) else {
                continue;
            };

            let is_intact = |worker: &&ConsumerInfo| {
                let after = step.map_or(Some(&worker.config), |step| step.config_after(worker));
                after
                    .is_some_and(|after| after.is_declarable() && after.filters().eq(worker.config.filters()))
            };
            let covered = queue.consumers.values().filter(is_intact).map(ConsumerInfo::backlog).sum();
            let drained = queue.info.state.messages.saturating_sub(covered);
            if drained > 0 {
                let detail = format!(
                    "its copy {copy} takes up to {} that no worker covers",
                    format_count(drained, "job")
                );
                self.predict(DataEffectKind::Lost, name, None, detail);
            }
        }
    }
}

/// Returns whether the stream `copy` with `config` may be reading `origin`. An external origin can be in any account.
fn copies(copy: &str, config: &StreamConfig, origin: &str) -> bool {
    let (account, name) = split_qualified(origin);
    copy != origin
        && config
            .origins()
            .any(|own| own.name == name && (account == account_of(copy) || own.external.is_some()))
}

fn find_copy<'a>(origin: &str, existing: &'a ExistingStreams) -> Option<&'a String> {
    existing.iter().find(|(name, stream)| copies(name, &stream.info.config, origin)).map(|(name, _)| name)
}

fn format_values(values: &FieldValues) -> String {
    format_value(&values.0.clone().into())
}

/// Returns the first of `streams` in the account of `stream`, other than itself, whose subjects overlap with `subject`.
pub(super) fn find_holder<'a>(
    stream: &str,
    subject: &str,
    streams: impl Iterator<Item = (&'a String, &'a StreamConfig)>,
) -> Option<&'a String> {
    let mut others = streams.filter(|(name, _)| *name != stream && account_of(name) == account_of(stream));
    let (name, _) =
        others.find(|(_, config)| config.subjects.iter().any(|theirs| subjects_overlap(subject, theirs)))?;
    Some(name)
}

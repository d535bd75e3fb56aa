//! Turns the differences into requests, in an order that the server accepts and that keeps the messages. The module is pure.
//!
//! A stream may pass through other configurations on its way to the declared one. None of them is recorded, because the
//! next plan continues from any of them.

use std::collections::BTreeMap;

use forest_core::nats::account::split_qualified;
use forest_core::nats::monitor::{ConsumerConfig, StreamConfig};
use forest_core::nats::subjects::subject_covers;
use forest_core::spec::StreamKind;
use forest_core::streams::declared::DeclarationAction;
use serde_json::{Value, json};

use super::plan::{DeclarationSteps, ExistingStream, ExistingStreams, StreamStep, find_holder};
use crate::stream_fields::stream_values;

/// Starts the subject of a stream that must have one, but is not to receive messages.
const UNUSED_SUBJECT_PREFIX: &str = "_UNUSED";
const MAX_UNUSED_TOKENS: usize = 16;
/// Number of copies in a chain that are put in order. Streams may also copy each other in a circle.
const MAX_DEPTH: usize = 4;

/// The order of the operations. Those of one phase do not depend on each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Phase {
    /// Lifts the limits that are in the way of the consumers, and frees the room that other streams need.
    MakeRoom,
    CreateStreams,
    /// Deletes or narrows the consumers beside which the server would refuse their successors.
    MakeRoomForConsumers,
    CreateConsumers,
    /// Follows the creations, because an interest stream drops a message as soon as no consumer needs it.
    ChangeConsumers,
    /// Takes subjects from streams just before others get them, which keeps the pause for publishers short.
    ReleaseSubjects,
    UpdateStreams,
    DeleteStreams,
}

/// One request to the JetStream API.
#[derive(Debug, Clone)]
pub(super) struct Operation {
    /// The qualified name of the stream.
    pub(super) stream: String,
    /// The dotted key of the stream or the consumer in the spec.
    pub(super) key: String,
    pub(super) request: Request,
}

/// What an [`Operation`] does. Those for consumers have the consumer's name.
#[derive(Debug, Clone)]
pub(super) enum Request {
    CreateStream(StreamConfig),
    UpdateStream(StreamConfig),
    DeleteStream,
    CreateConsumer(String, ConsumerConfig),
    UpdateConsumer(String, ConsumerConfig),
    DeleteConsumer(String),
}

impl Request {
    /// Returns the subject below `$JS.API` and the body of this request about the qualified `stream`.
    pub(super) fn encode(&self, stream: &str) -> (String, Value) {
        let (_, stream) = split_qualified(stream);
        let for_consumer = |name, config, action| {
            let body = json!({"stream_name": stream, "config": config, "action": action});
            (format!("CONSUMER.CREATE.{stream}.{name}"), body)
        };
        match self {
            Self::CreateStream(config) => (format!("STREAM.CREATE.{stream}"), json!(config)),
            Self::UpdateStream(config) => (format!("STREAM.UPDATE.{stream}"), json!(config)),
            Self::DeleteStream => (format!("STREAM.DELETE.{stream}"), Value::Null),
            Self::CreateConsumer(name, config) => for_consumer(name, config, "create"),
            Self::UpdateConsumer(name, config) => for_consumer(name, config, "update"),
            Self::DeleteConsumer(name) => (format!("CONSUMER.DELETE.{stream}.{name}"), Value::Null),
        }
    }
}

/// The operations of a plan, by the depth of their stream and by phase. The depth is the number of origins above a stream.
/// An origin is complete before it is copied, because a copy drains a work queue that has no workers yet, and because a
/// copy that finds no origin retries only after ten seconds or more.
#[derive(Debug, Default)]
pub(super) struct Operations(pub(super) BTreeMap<(usize, Phase), Vec<Operation>>);

impl Operations {
    pub(super) fn new(plan: &DeclarationSteps, existing: &ExistingStreams) -> Self {
        let mut operations = Self::default();
        let wanted = || plan.steps.iter().map(|step| (&step.stream, &step.config));
        let held = || existing.iter().map(|(name, stream)| (name, &stream.info.config));
        let with_subjects = |stream: &str, config: &StreamConfig, mut subjects: Vec<String>| {
            if subjects.is_empty() {
                // Another stream may have a subject such as `*`.
                let mut unused = (0..MAX_UNUSED_TOKENS)
                    .map(|tokens| format!("{UNUSED_SUBJECT_PREFIX}_{}{}", config.name, "._".repeat(tokens)));
                subjects.extend(
                    unused.find(|subject| find_holder(stream, subject, held().chain(wanted())).is_none()),
                );
            }
            StreamConfig { subjects, ..config.clone() }
        };

        for (stream, key) in &plan.deletions {
            let order =
                if plan.needs_room { (0, Phase::MakeRoom) } else { (usize::MAX, Phase::DeleteStreams) };
            operations.add(order, stream, key, Request::DeleteStream);

            let present = &existing[stream].info.config;
            // A mirror that takes the place of its origin can catch up only once that is fenced.
            let is_succeeded = plan.steps.iter().any(|step| {
                step.promoted_from.as_ref().and_then(|origin| step.local_name(origin)).as_ref()
                    == Some(stream)
            });
            let is_released =
                |subject: &str| is_succeeded || find_holder(stream, subject, wanted()).is_some();
            if let Some(subjects) = release_subjects(present, &[], is_released)
                && !plan.needs_room
            {
                let request = Request::UpdateStream(with_subjects(stream, present, subjects));
                operations.add((0, Phase::ReleaseSubjects), stream, key, request);
            }
        }

        for step @ StreamStep { stream, key, config, .. } in &plan.steps {
            let depth = depth_of(plan, step, MAX_DEPTH);
            let mut add = |order, request| operations.add(order, stream, key, request);

            let needs_update = if let Some(present) = existing.get(stream) {
                let mut loosened = loosen(step, present, plan.needs_room);
                // A consumer cannot deliver to a subject that its stream still has.
                let is_delivered_to = |subject: &str| {
                    step.action.is_some()
                        && step
                            .consumers
                            .values()
                            .filter_map(|(_, consumer)| consumer.other.get("deliver_subject")?.as_str())
                            .any(|target| subject_covers(subject, target))
                };
                if let Some(subjects) = release_subjects(&loosened, &config.subjects, is_delivered_to) {
                    loosened = with_subjects(stream, &loosened, subjects);
                }

                let is_loosened = loosened != present.info.config;
                let is_wanted = |subject: &str| find_holder(stream, subject, wanted()).is_some();
                if let Some(subjects) = release_subjects(&loosened, &config.subjects, is_wanted) {
                    add(
                        (0, Phase::ReleaseSubjects),
                        Request::UpdateStream(with_subjects(stream, &loosened, subjects)),
                    );
                }
                if is_loosened {
                    add((0, Phase::MakeRoom), Request::UpdateStream(loosened));
                }
                is_loosened || step.action.is_some()
            } else {
                // An interest stream would acknowledge and drop what arrives before its consumers exist.
                let must_wait = config.has_interest_retention()
                    && !step.consumers.is_empty()
                    && config.mirror.is_none()
                    || config.subjects.iter().any(|subject| find_holder(stream, subject, held()).is_some());
                let first = match must_wait {
                    true => StreamConfig { sources: Vec::new(), ..with_subjects(stream, config, Vec::new()) },
                    false => config.clone(),
                };
                add((depth, Phase::CreateStreams), Request::CreateStream(first));
                must_wait
            };

            if needs_update {
                add(
                    (depth, Phase::UpdateStreams),
                    Request::UpdateStream(before_scaling(step, existing.get(stream))),
                );
            }
            operations.add_consumers(step, depth);
        }

        operations
    }

    fn add(&mut self, order: (usize, Phase), stream: &str, key: &str, request: Request) {
        self.0.entry(order).or_default().push(Operation {
            stream: stream.to_owned(),
            key: key.to_owned(),
            request,
        });
    }

    fn add_consumers(&mut self, step: &StreamStep, depth: usize) {
        let phase =
            if step.creates_consumers_last { Phase::MakeRoomForConsumers } else { Phase::ChangeConsumers };
        for (name, (action, config)) in &step.consumers {
            let mut add =
                |phase, request| self.add((depth, phase), &step.stream, &step.consumer_key(name), request);
            let is_recreated = step.recreated.contains(name);
            if *action == DeclarationAction::Delete || is_recreated {
                add(phase, Request::DeleteConsumer(name.clone()));
            }
            if *action == DeclarationAction::Create || is_recreated {
                add(Phase::CreateConsumers, Request::CreateConsumer(name.clone(), config.clone()));
            } else if *action == DeclarationAction::Update {
                add(phase, Request::UpdateConsumer(name.clone(), config.clone()));
            }
        }
    }
}

fn depth_of(plan: &DeclarationSteps, step: &StreamStep, limit: usize) -> usize {
    if limit == 0 {
        return 0;
    }

    let origins = step.config.origins().chain(&step.promoted_from);
    let depths = origins.map(|origin| {
        1 + step
            .local_name(origin)
            .and_then(|name| plan.step(&name))
            .map_or(0, |origin| depth_of(plan, origin, limit - 1))
    });
    depths.max().unwrap_or(0)
}

/// Returns the configuration that the stream needs while its consumers and the other streams change.
fn loosen(step: &StreamStep, present: &ExistingStream, needs_room: bool) -> StreamConfig {
    let mut config = present.info.config.clone();
    if needs_room && step.config.max_bytes < config.max_bytes {
        config.max_bytes = step.config.max_bytes;
    }

    if step.consumers.is_empty() {
        return config;
    }

    if step.config.has_limits_retention() {
        config.retention.clone_from(&step.config.retention);
    }
    let [old, new] = [&config, &step.config].map(|config| stream_values(StreamKind::Stream, config));
    if old.get("consumer_limits").is_some_and(|limits| Some(limits) != new.get("consumer_limits")) {
        config.consumer_limits = None;
    }
    if config.max_consumers().is_some_and(|limit| step.peak_consumers(Some(present)) > limit) {
        config.other.shift_remove("max_consumers");
    }
    config
}

/// Returns the declared configuration, without what must wait until the mover has changed the replicas.
fn before_scaling(step: &StreamStep, present: Option<&ExistingStream>) -> StreamConfig {
    let mut config = step.config.clone();
    // The account may have room for a higher `max_bytes` only with fewer replicas.
    if let Some(present) = present
        && config.num_replicas > config.replica_setting().desired_for_stream()
    {
        config.max_bytes = config.max_bytes.min(present.info.config.max_bytes);
    }
    config
}

/// Returns the subjects of `config` without the released ones, or `None` if none is released. Those parts of such a subject
/// stay that are among the stream's own `kept` subjects.
fn release_subjects(
    config: &StreamConfig,
    kept: &[String],
    is_released: impl Fn(&str) -> bool,
) -> Option<Vec<String>> {
    let (released, mut subjects): (Vec<_>, Vec<_>) =
        config.subjects.iter().cloned().partition(|subject| is_released(subject));
    if released.is_empty() {
        return None;
    }

    subjects
        .extend(kept.iter().filter(|part| released.iter().any(|whole| subject_covers(whole, part))).cloned());
    Some(subjects)
}

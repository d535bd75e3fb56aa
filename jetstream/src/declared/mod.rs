//! Takes streams and consumers to what a spec declares.
//!
//! ```text
//!   read ──► plan ──► nothing left? done
//!    ▲         │
//!    └─────────┴── delete, update, create ──► the mover reaches the new replica counts
//! ```
//!
//! Each round plans from a new reading, so a request that has failed or had to wait for another is repeated, and the last
//! reading confirms the result. A stream or consumer that is neither declared nor removed is never changed.

mod config;
mod drift;
mod plan;
mod reachability;
#[cfg(test)]
mod tests;
mod trimming;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use forest_core::account::{account_of, qualify, split_qualified};
use forest_core::fault::Fault;
use forest_core::nats_monitor::{ConsumerInfo, JetStreamServerLimits, StreamInfo};
use forest_core::reason::Reason;
use forest_core::rpc::{ApplyDeclarations, ExportDeclarations, PlanDeclarations};
use forest_core::spec::{BucketName, ForestSpec, StreamKind, StreamName, StreamSpec};
use forest_core::streams::declared::{
    DeclarationAction, DeclarationPlan, RemovedDeclaration, require_available,
};
use forest_core::streams::{DataEffectKind, DataSafetyPlan, PlannedDataEffect, format_name_list};
use forest_core::wait::Poller;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::{Value, json};

use crate::client::NatsClient;
use crate::error::NatsServerRequestError;
use crate::mover::{ReplicaCountGoal, ReplicaGoal, ReplicaMover};
pub(crate) use config::describe_config_differences;
pub use drift::find_drift;
use plan::{DeclarationSteps, ExistingStream, StreamStep, defaults_for};
pub use reachability::await_streams;

/// Number of streams for which requests are in flight at once.
const MAX_CONCURRENT_STREAMS: usize = 32;
/// Number of rounds that may change something.
const MAX_ROUNDS: usize = 4;
/// Maximum wait for the streams to be readable, which allows for a leader election.
const READ_TIMEOUT: Duration = Duration::from_secs(15);
/// Pause after a failure, in which a server can load a new account or elect a leader.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The declarable streams of a forest.
#[derive(Debug)]
pub struct DeclaredStreams {
    /// A client that reaches every account.
    pub nats: NatsClient,
    /// The limits of the servers, on which some defaults depend.
    pub limits: JetStreamServerLimits,
}

impl DeclaredStreams {
    /// Compares the declarations of `request` with the servers. It changes nothing.
    ///
    /// # Errors
    /// Fails with `declaration_failed` if the streams cannot be listed.
    pub async fn plan(&self, request: &PlanDeclarations) -> Result<DeclarationPlan, Fault> {
        let DeclarationSteps { changes, refusals, unavailable, effects, .. } =
            self.plan_steps(request).await?;
        Ok(DeclarationPlan { changes, refusals, unavailable, effects: DataSafetyPlan::with_effects(effects) })
    }

    /// Makes the servers match the declarations. `mover` is used if a replica count changes.
    ///
    /// # Errors
    /// Fails with `data_at_risk` before a loss that the request has not accepted, with `declaration_refused` if a
    /// difference cannot be changed, with `stream_leaderless` after all other work if a stream does not respond, and
    /// otherwise with `declaration_failed`. Repeating the request continues the work.
    pub async fn apply(&self, request: &ApplyDeclarations, mover: &mut ReplicaMover) -> Result<(), Fault> {
        let mut failures = Vec::new();
        for round in 0..=MAX_ROUNDS {
            let plan = self.plan_steps(&request.planned).await?;
            let effects = DataSafetyPlan::with_effects(plan.effects.clone());
            if plan.changes.is_empty() {
                return require_available(&plan.unavailable);
            } else if !plan.refusals.is_empty() {
                return Err(Fault::new(Reason::DeclarationRefused, plan.refusals.join("; ")));
            } else if !request.accepted.covers_losses_of(&effects) {
                let message = format!(
                    "the change would now have effects that the plan did not show: {}",
                    effects.render()
                );
                return Err(Fault::new(Reason::DataAtRisk, message));
            } else if round == MAX_ROUNDS {
                if failures.is_empty() {
                    failures.extend(
                        plan.changes
                            .iter()
                            .map(|change| format!("{} still differs ({})", change.key, change.detail)),
                    );
                }
                break;
            }
            failures = self.run(&plan).await;
            let resized = plan.steps.iter().filter(|step| step.changes_replicas);
            let goal = ReplicaGoal::with_count(ReplicaCountGoal::AtMost(request.planned.nodes));
            let goals: BTreeMap<_, _> = resized.map(|step| (step.stream.clone(), goal.clone())).collect();
            if !goals.is_empty() {
                mover
                    .reach(&goals, |_, _| {})
                    .await
                    .map_err(|err| failure(format!("failed to scale {err}")))?;
            }
            if !failures.is_empty() {
                Poller::without_timeout(RETRY_INTERVAL).pause().await;
            }
        }
        Err(failure(format_name_list(&failures)))
    }

    /// Returns the spec of `request` with a declaration of every stream and durable consumer, except for the streams in
    /// `excluded` and those of the servers and the agents.
    ///
    /// # Errors
    /// Fails with `stream_leaderless` if one of them does not respond, and with `declaration_failed` if none can be listed.
    pub async fn export(&self, request: &ExportDeclarations, excluded: &[&str]) -> Result<ForestSpec, Fault> {
        let mut spec = (*request.spec).clone();
        let is_exported = |stream: &str| {
            let (account, name) = split_qualified(stream);
            request.spec.account(account).is_some()
                && name.parse::<StreamName>().is_ok()
                && !excluded.contains(&stream)
        };
        for account in spec.accounts_mut() {
            StreamKind::ALL.into_iter().for_each(|kind| account.declarations_mut(kind).clear());
        }
        let (existing, unavailable) = self.read(is_exported, |_| Vec::new()).await?;
        require_available(&unavailable)?;
        for (stream, ExistingStream { info, mut consumers }) in existing {
            let (account, name) = split_qualified(&stream);
            let defaults = defaults_for(&spec, account, request.nodes, self.limits);
            let Some(account) = spec.account_mut(account).filter(|_| is_exported(&stream)) else { continue };
            // The server manages the consumers through which other streams copy this one.
            consumers.retain(|_, ConsumerInfo { config, .. }| {
                config.durable_name.is_some() && config.ack_policy.as_deref() != Some("flow_control")
            });
            let (kind, name) =
                classify(name, &info).filter(|_| consumers.is_empty()).unwrap_or((StreamKind::Stream, name));
            let declare = |(name, consumer): (String, ConsumerInfo)| {
                (name, defaults.declare_consumer(&consumer.config, &info.config))
            };
            let consumers = consumers.into_iter().map(declare).collect();
            let values = defaults.declare_stream(kind, name, &info.config);
            account.declarations_mut(kind).insert(name.to_owned(), StreamSpec { values, consumers });
        }
        Ok(spec)
    }

    async fn plan_steps(&self, request: &PlanDeclarations) -> Result<DeclarationSteps, Fault> {
        let mut wanted: BTreeMap<String, Vec<&str>> = BTreeMap::new();
        for declared in request.spec.declared_streams() {
            wanted
                .insert(declared.stream_name(), declared.spec.consumers.keys().map(String::as_str).collect());
        }
        let mut removed_accounts = BTreeSet::new();
        for removal in &request.removed {
            match removal {
                RemovedDeclaration::Account(account) => _ = removed_accounts.insert(account.as_str()),
                RemovedDeclaration::Stream { stream, .. } => _ = wanted.entry(stream.clone()).or_default(),
                RemovedDeclaration::Consumer { stream, consumer, .. } => {
                    wanted.entry(stream.clone()).or_default().push(consumer);
                }
            }
        }
        let is_wanted =
            |stream: &str| wanted.contains_key(stream) || removed_accounts.contains(account_of(stream));
        let (existing, unavailable) =
            self.read(is_wanted, |stream| wanted.get(stream).cloned().unwrap_or_default()).await?;
        let mut plan = plan::plan(request, &existing, unavailable, self.limits);
        for StreamStep { stream, config, action, .. } in &plan.steps {
            let Some(present) = existing.get(stream).filter(|_| action.is_some()) else { continue };
            let trimming = trimming::describe_trimming(&self.nats, stream, &present.info, config).await;
            let trimming = trimming
                .map_err(|err| failure(format!("failed to count the messages of {stream}: {err}")))?;
            plan.effects.extend(trimming.map(|detail| PlannedDataEffect {
                kind: DataEffectKind::Lost,
                stream: stream.clone(),
                consumer: None,
                detail,
            }));
        }
        Ok(plan)
    }

    /// Reads the streams of all accounts by qualified name, and the consumers of those that `is_wanted` selects. A list
    /// omits whatever has no leader, so the wanted streams and their `wanted_consumers` are checked against the names.
    /// Those that stay missing are returned as the second value.
    async fn read<'a>(
        &self,
        is_wanted: impl Fn(&str) -> bool,
        wanted_consumers: impl Fn(&str) -> Vec<&'a str>,
    ) -> Result<(BTreeMap<String, ExistingStream>, BTreeSet<String>), Fault> {
        let read_consumers = async |stream: &str| {
            let (nats, name) = self.nats.resolve(stream).await?;
            let listed: Vec<ConsumerInfo> = nats.fetch_all_pages(&format!("CONSUMER.LIST.{name}")).await?;
            let consumers: BTreeMap<_, _> =
                listed.into_iter().map(|consumer| (consumer.name.clone(), consumer)).collect();
            let mut unlisted = wanted_consumers(stream);
            unlisted.retain(|name| !consumers.contains_key(*name));
            if !unlisted.is_empty() {
                let names: Vec<String> = nats.fetch_all_pages(&format!("CONSUMER.NAMES.{name}")).await?;
                unlisted.retain(|name| names.iter().any(|existing| existing == name));
            }
            Ok::<_, NatsServerRequestError>(unlisted.is_empty().then_some(consumers))
        };
        let read_all = async || {
            let mut missing: BTreeSet<_> =
                self.nats.stream_names().await?.into_iter().filter(|name| is_wanted(name)).collect();
            let mut infos = BTreeMap::new();
            for account in self.nats.accounts() {
                let nats = self.nats.in_account(account).await?;
                let listed: Vec<StreamInfo> = nats.fetch_all_pages("STREAM.LIST").await?;
                infos.extend(listed.into_iter().map(|info| (qualify(account, &info.config.name), info)));
            }
            let reads = stream::iter(infos).map(async |(stream, info)| {
                let consumers =
                    if is_wanted(&stream) { read_consumers(&stream).await? } else { Some(BTreeMap::new()) };
                Ok::<_, NatsServerRequestError>(
                    consumers.map(|consumers| (stream, ExistingStream { info, consumers })),
                )
            });
            let streams: Vec<_> = reads.buffer_unordered(MAX_CONCURRENT_STREAMS).try_collect().await?;
            let existing: BTreeMap<_, _> = streams.into_iter().flatten().collect();
            missing.retain(|name| !existing.contains_key(name));
            Ok::<_, NatsServerRequestError>((existing, missing))
        };
        let poller = Poller::new(READ_TIMEOUT, RETRY_INTERVAL);
        loop {
            let result = read_all().await;
            if result.as_ref().is_ok_and(|(_, missing)| missing.is_empty()) || !poller.pause().await {
                return result.map_err(|err| failure(format!("failed to read the streams: {err}")));
            }
        }
    }

    /// Sends the requests of one round, and describes those that have failed.
    async fn run(&self, plan: &DeclarationSteps) -> Vec<String> {
        let deletions = stream::iter(&plan.deletions).map(async |stream| {
            self.nats.delete_stream(stream).await.err().map(|err| format!("stream {stream} ({})", err.cause))
        });
        let mut failures: Vec<_> = deletions.buffer_unordered(MAX_CONCURRENT_STREAMS).collect().await;
        // An update may free the subjects of a new stream. A stream that finds no origin retries only after ten seconds
        // or more. Its origin may be a new stream of another account.
        let phase = |step: &StreamStep| {
            (
                step.action == Some(DeclarationAction::Create),
                step.config.mirror.is_some() || !step.config.sources.is_empty(),
            )
        };
        for current in plan.steps.iter().map(phase).collect::<BTreeSet<_>>() {
            let steps = stream::iter(plan.steps.iter().filter(|step| phase(step) == current));
            let results = steps.map(|step| self.run_step(step)).buffer_unordered(MAX_CONCURRENT_STREAMS);
            failures.extend(results.map(|result| Some(result.err()?.message)).collect::<Vec<_>>().await);
        }
        failures.into_iter().flatten().collect()
    }

    async fn run_step(&self, step: &StreamStep) -> Result<(), Fault> {
        let describe = |key: &str, err: NatsServerRequestError| failure(format!("{key} ({})", err.cause));
        let (nats, name) = self.nats.resolve(&step.stream).await.map_err(|err| describe(&step.key, err))?;
        let change_stream = async {
            let result = match step.action {
                Some(DeclarationAction::Create) => nats
                    .jetstream_request(&format!("STREAM.CREATE.{name}"), &json!(step.config))
                    .await
                    .map(drop),
                Some(_) => nats.replace_stream_config(name, step.config.clone()).await,
                None => Ok(()),
            };
            result.map_err(|err| describe(&step.key, err))
        };
        let change_consumers = async {
            // The filters of a work queue's consumers must not overlap, so a successor waits for its predecessor.
            let (deleted, kept): (Vec<_>, Vec<_>) =
                step.consumers.iter().partition(|(_, (action, _))| *action == DeclarationAction::Delete);
            for (consumer, (action, config)) in deleted.into_iter().chain(kept) {
                let result = match action {
                    DeclarationAction::Create => {
                        let request = json!({"stream_name": name, "config": config, "action": "create"});
                        nats.jetstream_request(&format!("CONSUMER.CREATE.{name}.{consumer}"), &request)
                            .await
                            .map(drop)
                    }
                    DeclarationAction::Update => {
                        nats.replace_consumer_config(name, consumer, config.clone()).await
                    }
                    DeclarationAction::Delete => nats
                        .jetstream_request(&format!("CONSUMER.DELETE.{name}.{consumer}"), &Value::Null)
                        .await
                        .map(drop),
                };
                result.map_err(|err| describe(&format!("{}.consumers.{consumer}", step.key), err))?;
            }
            Ok(())
        };
        if step.needs_consumers_first {
            change_consumers.await?;
            return change_stream.await;
        }
        // An update can be refused because of a consumer that is about to change, and then succeeds in the next round.
        match change_stream.await {
            Err(failure) if step.action == Some(DeclarationAction::Create) => Err(failure),
            result => result.and(change_consumers.await),
        }
    }
}

/// Returns the kind and the name of the bucket that the stream `name` holds, if a declaration of a bucket describes it.
fn classify<'a>(name: &'a str, info: &StreamInfo) -> Option<(StreamKind, &'a str)> {
    [StreamKind::KeyValue, StreamKind::ObjectStore].into_iter().find_map(|kind| {
        let bucket =
            name.strip_prefix(&kind.stream_name("")).filter(|bucket| bucket.parse::<BucketName>().is_ok())?;
        let is_plain =
            info.config.subjects == kind.default_subjects(bucket) && info.config.sources.is_empty();
        is_plain.then_some((kind, bucket))
    })
}

fn failure(message: String) -> Fault {
    Fault::new(Reason::DeclarationFailed, message)
}

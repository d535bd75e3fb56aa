//! Takes streams and consumers to what a spec declares.
//!
//! ```text
//!   read ──► compare ──► check the room ──► rehearse ──► examine the risks ──► nothing left? done
//!    ▲                                     (first round)          │
//!    └── the mover reaches the new replica counts ◄── operations ◄┘
//! ```
//!
//! Each round plans from a new reading, so a request that has failed or had to wait for another is repeated, and the last
//! reading confirms the result. A stream or consumer that is neither declared nor removed is never changed.

mod capacity;
mod config;
mod drift;
mod full_store;
mod losses;
mod operation;
mod plan;
mod promotion;
mod reachability;
mod rehearsal;
#[cfg(test)]
mod tests;
mod trimming;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use capacity::Capacity;
use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::wait::Poller;
use forest_core::nats::account::{account_of, qualify, split_qualified};
use forest_core::nats::monitor::{ConsumerInfo, JetStreamServerLimits, StreamInfo};
use forest_core::rpc::{ApplyDeclarations, ExportDeclarations, PlanDeclarations};
use forest_core::spec::{BucketName, ForestSpec, LossRisk, StreamKind, StreamName, StreamSpec, UpdateEffect};
use forest_core::streams::declared::{
    DeclarationPlan, DeclarationRefusal, RemovedDeclaration, require_available,
};
use forest_core::streams::{DataEffectKind, DataSafetyPlan};
use futures::{StreamExt as _, TryStreamExt as _, stream};

use crate::client::NatsClient;
use crate::error::{NatsResult, NatsServerRequestError};
use crate::mover::{ReplicaCountGoal, ReplicaGoal, ReplicaMover, ReplicaMoverOptions};
use crate::observer::ClusterObserver;
pub use drift::find_drift;
use losses::ChangedStream;
use operation::{Operation, Operations, Phase, Request};
use plan::{DeclarationSteps, ExistingStream, ExistingStreams, defaults_for};
use promotion::MirrorEquality;
pub use reachability::await_streams;
pub use rehearsal::RehearsalClients;

/// Number of streams for which requests are in flight at once.
const MAX_CONCURRENT_STREAMS: usize = 32;
/// Number of risks that are examined at once. Each examination can hold 16 MB of messages.
const MAX_CONCURRENT_EXAMINATIONS: usize = 8;
/// Number of rounds in a row that may leave no fewer changes to make.
const MAX_ROUNDS: usize = 5;
/// Maximum wait for the streams to be readable, which allows for a leader election.
const READ_TIMEOUT: Duration = Duration::from_secs(15);
/// Pause after a failure, in which a server can load a new account or elect a leader.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// One reading of the streams of all accounts, by qualified name.
struct StreamReading {
    existing: ExistingStreams,
    /// The wanted streams that exist, but could not be read together with their wanted consumers.
    unavailable: BTreeSet<String>,
}

/// The declarable streams of a forest.
#[derive(Debug)]
pub struct DeclaredStreams {
    /// A client that reaches every account.
    pub nats: NatsClient,
    /// A client of the system account, if there is one. Without it, a stream on a full store cannot be trimmed.
    pub system: Option<NatsClient>,
    /// The limits of the servers, on which some defaults depend.
    pub limits: JetStreamServerLimits,
    /// Reads the room and the tags of the nodes, and the replicas that the mover changes.
    pub observer: Arc<dyn ClusterObserver>,
}

impl DeclaredStreams {
    /// Compares the declarations of `request` with the servers, and checks the changes. It changes nothing.
    ///
    /// If there are changes, it awaits `rehearsal`, which yields a server that stops when it is dropped, and its clients.
    ///
    /// # Errors
    /// Fails with `declaration_failed` if the streams cannot be listed.
    pub async fn plan<S>(
        &self,
        request: &PlanDeclarations,
        rehearsal: impl Future<Output = Result<(S, RehearsalClients), Fault>>,
    ) -> Result<DeclarationPlan, Fault> {
        let (DeclarationSteps { changes, refusals, warnings, unavailable, effects, .. }, _) =
            self.plan_steps(request, Some(rehearsal)).await?;
        Ok(DeclarationPlan {
            changes,
            refusals,
            warnings,
            unavailable,
            effects: DataSafetyPlan::with_effects(effects),
        })
    }

    /// Makes the servers match the declarations, unless the checks of [`Self::plan`] find refusals, which it returns. Once
    /// `is_cancelled`, it stops as soon as that leaves no subject without its stream and no work queue without its workers.
    ///
    /// # Errors
    /// Fails with `data_at_risk` before a loss that the request has not accepted, with `stream_leaderless` after all other
    /// work if a stream does not respond, and otherwise with `declaration_failed`. Repeating the request continues the work.
    pub async fn apply<S>(
        &self,
        request: &ApplyDeclarations,
        rehearsal: impl Future<Output = Result<(S, RehearsalClients), Fault>>,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<Vec<DeclarationRefusal>, Fault> {
        let mut rehearsal = Some(rehearsal);
        let mut mover =
            ReplicaMover::new(self.nats.clone(), Arc::clone(&self.observer), ReplicaMoverOptions::default());
        let mut accepted = request.accepted.clone();
        let mut failures = Vec::new();
        let mut fewest_changes = usize::MAX;
        let mut last_round = MAX_ROUNDS;

        for round in 0.. {
            let (plan, existing) = self.plan_steps(&request.planned, rehearsal.take()).await?;
            // Busy servers may finish only a part of many changes in each round.
            if plan.changes.len() < fewest_changes {
                fewest_changes = plan.changes.len();
                last_round = round + MAX_ROUNDS;
            }

            let effects = DataSafetyPlan::with_effects(plan.effects.clone());
            if !plan.refusals.is_empty() {
                if round == 0 {
                    return Ok(plan.refusals);
                }
                failures.extend(plan.refusals.iter().map(ToString::to_string));
                break;
            }
            if plan.changes.is_empty() {
                require_available(&plan.unavailable)?;
                return Ok(Vec::new());
            }
            if !accepted.covers_losses_of(&effects) {
                let message = format!(
                    "the change would now have effects that the plan did not show: {}",
                    effects.render()
                );
                return Err(Fault::new(Reason::DataAtRisk, message));
            }
            if round == last_round {
                if failures.is_empty() {
                    failures.extend(
                        plan.changes
                            .iter()
                            .map(|change| format!("{} still differs ({})", change.key, change.detail)),
                    );
                }
                break;
            }

            self.run_trims(&plan).await;
            // The other changes of those streams could not be examined, so the operator has not accepted their losses.
            accepted.effects.retain(|effect| !plan.trims.contains_key(&effect.stream));

            failures = self.run(&plan, &existing, is_cancelled).await;
            if is_cancelled() {
                return Err(Fault::new(Reason::Interrupted, "the change of the streams was cancelled"));
            }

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

        Err(failure(failures.join(", ")))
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
            for kind in StreamKind::ALL {
                account.declarations_mut(kind).clear();
            }
        }

        let StreamReading { existing, unavailable } = self.read(is_exported, |_| Vec::new()).await?;
        require_available(&unavailable)?;

        for (stream, ExistingStream { info, mut consumers }) in existing {
            let (account, name) = split_qualified(&stream);
            let defaults = defaults_for(&spec, account, request.nodes, self.limits);
            let Some(account) = spec.account_mut(account) else { continue };
            if !is_exported(&stream) {
                continue;
            }

            consumers.retain(|_, consumer| consumer.config.is_declarable());
            let (kind, name) = match classify(name, &info) {
                Some(bucket) if consumers.is_empty() => bucket,
                _ => (StreamKind::Stream, name),
            };
            let declare = |(name, consumer): (String, ConsumerInfo)| {
                (name, defaults.declare_consumer(&consumer.config, &info.config))
            };
            let consumers = consumers.into_iter().map(declare).collect();
            let values = defaults.declare_stream(kind, name, &info.config);
            let mut declared = StreamSpec { values, consumers };
            declared.spell_out_discard_policy(|_| true);
            account.declarations_mut(kind).insert(name.to_owned(), declared);
        }

        Ok(spec)
    }

    async fn plan_steps<S>(
        &self,
        request: &PlanDeclarations,
        rehearsal: Option<impl Future<Output = Result<(S, RehearsalClients), Fault>>>,
    ) -> Result<(DeclarationSteps, ExistingStreams), Fault> {
        let StreamReading { existing, unavailable } = self.read_declared(request).await?;
        let trims = self.find_trims(request, &unavailable).await;
        let mut plan = plan::plan(request, &existing, unavailable, self.limits);
        plan.add_trims(trims);
        if plan.steps.is_empty() {
            return Ok((plan, existing));
        }

        self.plan_capacity(&mut plan, &Capacity { request, existing: &existing }).await;
        if request.pending.engine {
            plan.warnings.insert(
                "whether nats-server accepts the streams is checked only after its upgrade".to_owned(),
            );
        } else if let Some(rehearsal) = rehearsal {
            match rehearsal.await {
                Ok((_server, clients)) => clients.rehearse(&mut plan, &existing).await,
                Err(fault) => {
                    plan.warnings
                        .insert(format!("it was not checked that nats-server accepts the streams: {fault}"));
                }
            }
        }

        if plan.refusals.is_empty() {
            self.examine_risks(&mut plan, &existing).await?;
        }
        Ok((plan, existing))
    }

    /// Adds the refusals and warnings about the room that the streams need to `plan`.
    async fn plan_capacity(&self, plan: &mut DeclarationSteps, capacity: &Capacity<'_>) {
        let mut inventory = None;
        if plan.steps.iter().any(|step| capacity.depends_on_nodes(step)) {
            let subject = "the placement and the size of the streams";
            if capacity.request.pending.nodes {
                plan.warnings.insert(format!("{subject} are checked only after the nodes have changed"));
            } else {
                match self.observer.inventory().await {
                    Ok(reading) => inventory = Some(reading),
                    Err(err) => {
                        plan.warnings.insert(format!("{subject} were not checked: {err}"));
                    }
                }
            }
        }

        capacity.find_room(plan, inventory.as_deref());
        if plan.needs_room && !plan.deletions.is_empty() {
            plan.warnings.insert(
                "the removed streams are deleted first, because the others need their room".to_owned(),
            );
        }
    }

    /// Turns each risk of the steps into a loss unless it can be ruled out, and says so in the changes that cause it.
    async fn examine_risks(
        &self,
        plan: &mut DeclarationSteps,
        existing: &ExistingStreams,
    ) -> Result<(), Fault> {
        let risks = plan
            .steps
            .iter()
            .enumerate()
            .flat_map(|(index, step)| step.risks.keys().map(move |risk| (index, step, risk)));
        let findings = stream::iter(risks).map(async |(index, step, key @ (risk, consumer))| {
            let changed =
                ChangedStream { nats: &self.nats, plan, existing, step, present: &existing[&step.stream] };
            let loss = changed.examine(*risk, consumer.as_deref()).await;
            Ok((
                index,
                key.clone(),
                loss.map_err(|err| failure(format!("failed to examine {}: {err}", step.stream)))?,
            ))
        });
        let findings: Result<Vec<_>, Fault> =
            findings.buffered(MAX_CONCURRENT_EXAMINATIONS).try_collect().await;

        for (index, key, loss) in findings? {
            let step = &mut plan.steps[index];
            let label = if loss.is_some() {
                UpdateEffect::LosesMessages(key.0).label()
            } else {
                "loses no stored message"
            };
            for change in &step.risks[&key] {
                let _ = write!(plan.changes[*change].detail, " ({label})");
            }

            let Some(detail) = loss else { continue };
            // An operator who accepts this loss does not want to wait for the origin.
            if key.0 == LossRisk::Promotion {
                step.promoted_from = None;
            }
            let stream = step.stream.clone();
            if matches!(key.0, LossRisk::Trimming("max_bytes" | "max_msgs"))
                && step.config.discards_new_messages()
            {
                step.is_trimmed_first = true;
                let config = step.config.clone();
                plan.warn_if_full_after_trim(&stream, &config);
            }
            plan.predict(DataEffectKind::Lost, &stream, key.1.as_deref(), detail);
        }
        Ok(())
    }

    /// Like [`Self::read`], for the streams that `request` declares or removes.
    async fn read_declared(&self, request: &PlanDeclarations) -> Result<StreamReading, Fault> {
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
        self.read(is_wanted, |stream| wanted.get(stream).cloned().unwrap_or_default()).await
    }

    /// Reads the streams of all accounts by qualified name, and the consumers of those that `is_wanted` selects. A list
    /// omits whatever has no leader, so the wanted streams and their `wanted_consumers` are checked against the names.
    /// Those that stay missing are returned as unavailable.
    async fn read<'a>(
        &self,
        is_wanted: impl Fn(&str) -> bool,
        wanted_consumers: impl Fn(&str) -> Vec<&'a str>,
    ) -> Result<StreamReading, Fault> {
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
            Ok::<_, NatsServerRequestError>(if unlisted.is_empty() { Some(consumers) } else { None })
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
            Ok::<_, NatsServerRequestError>(StreamReading { existing, unavailable: missing })
        };

        let poller = Poller::new(READ_TIMEOUT, RETRY_INTERVAL);
        loop {
            let result = read_all().await;
            if result.as_ref().is_ok_and(|reading| reading.unavailable.is_empty()) || !poller.pause().await {
                return result.map_err(|err| failure(format!("failed to read the streams: {err}")));
            }
        }
    }

    /// Runs the operations of one round, and describes those that have failed. Whatever may depend on one of them is skipped.
    async fn run(
        &self,
        plan: &DeclarationSteps,
        existing: &ExistingStreams,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Vec<String> {
        let mut must_finish = false;
        let mut failures = BTreeMap::new();
        let mut current_depth = 0;
        for (&(depth, phase), batch) in &Operations::new(plan, existing).0 {
            // A stream is deleted in a round of its own, whose reading confirms the rest and counts its messages again.
            if phase == Phase::DeleteStreams && !plan.steps.is_empty()
                || depth > current_depth && !failures.is_empty()
            {
                break;
            } else if phase == Phase::ReleaseSubjects && !failures.is_empty() {
                continue;
            }

            current_depth = depth;
            must_finish |= !is_cancelled()
                && matches!(phase, Phase::MakeRoom | Phase::MakeRoomForConsumers | Phase::ReleaseSubjects);

            let wanted = batch.iter().take_while(|_| must_finish || !is_cancelled());
            let pending = stream::iter(wanted.filter(|operation| !failures.contains_key(&operation.stream)));
            let results = pending.map(async |operation| {
                let cause = self.run_operation(operation, plan).await.err()?.cause;
                Some((operation.stream.clone(), format!("{} ({cause})", operation.key)))
            });
            let results: Vec<_> = results.buffer_unordered(MAX_CONCURRENT_STREAMS).collect().await;
            failures.extend(results.into_iter().flatten());
        }

        failures.into_values().collect()
    }

    async fn run_operation(
        &self,
        Operation { stream, request, .. }: &Operation,
        plan: &DeclarationSteps,
    ) -> NatsResult<()> {
        match request {
            Request::UpdateStream(config) => {
                if let Some(step) = plan.step(stream)
                    && config.mirror.is_none()
                    && let Some(origin) = &step.promoted_from
                    && let MirrorEquality::InDoubt(doubt) =
                        promotion::await_equality(&self.nats, step, origin, None).await?
                {
                    return Err(NatsServerRequestError::new("the promotion", doubt));
                }
                if plan.step(stream).is_some_and(|step| step.is_trimmed_first) {
                    let mut trimming = config.clone();
                    trimming.discard_old_messages();
                    self.nats.replace_stream_config(stream, trimming).await?;
                }
                self.nats.replace_stream_config(stream, config.clone()).await
            }
            Request::UpdateConsumer(name, config) => {
                self.nats.replace_consumer_config(stream, name, config.clone()).await
            }
            Request::DeleteStream => self.nats.delete_stream(stream).await,
            Request::CreateStream(_) | Request::CreateConsumer(..) | Request::DeleteConsumer(_) => {
                let (subject, body) = request.encode(stream);
                self.nats
                    .in_account(account_of(stream))
                    .await?
                    .jetstream_request(&subject, &body)
                    .await
                    .map(drop)
            }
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
        if is_plain { Some((kind, bucket)) } else { None }
    })
}

fn failure(message: String) -> Fault {
    Fault::new(Reason::DeclarationFailed, message)
}

//! Evacuates a node by requesting the next step for each stream until none has a replica on it. A stream's original
//! placement is persisted before the request that changes it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use forest_core::cluster_record::Credentials;
use forest_core::reason::Reason;
use forest_core::version::NatsVersion;
use forest_core::wait::Poller;

use crate::cluster::leave::request::{LeaveRequestFile, NodeLeaveRequest, OriginalStreamPlacement};
use crate::config::AgentSettings;
use crate::engine::EngineProperties;
use crate::fault::Fault;
use crate::nats::client::{CachedNatsClient, NatsClient};
use crate::nats::error::NatsServerRequestError;
use crate::nats::evacuation::untagged;
use crate::nats::evacuation::{
    NextStreamEvacuationAction, StreamEvacuationContext, StreamStatus, next_evacuation_step,
};
use crate::nats::jetstream::StreamListing;
use crate::nats::monitor::check_all_caught_up;
use crate::nats::system::{self, MetaGroup};
use crate::node::{ObservedClusterMember, SystemAccountEndpoint};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum duration of one round of stream evacuation, after which the reconciler checks the leave again.
const APPLY_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Minimum time that a stream must be unchanged before the next evacuation request. A request that overtakes the
/// previous one can leave the stream without a leader, or on the node that is leaving. A shorter wait has not been
/// tested before 2.15.
const DEFAULT_SETTLE_DELAY: Duration = Duration::from_secs(3);
/// A nats-server version, and the shorter delay between evacuation requests used if all servers run at least that
/// version. With 2.15.1, one second was enough in every test of `make test-full FILTER=cluster::leave`.
const FAST_SETTLE_VERSION_AND_DELAY: (NatsVersion, Duration) =
    (NatsVersion::new(2, 15, 0), Duration::from_secs(1));
/// Delay before the same evacuation request is repeated. Replicas cannot catch up if the leader steps down every few
/// seconds.
const REPEAT_REQUEST_DELAY: Duration = Duration::from_secs(15);
/// Number of consecutively refused evacuation requests after which a stream counts as unmovable.
const REFUSAL_THRESHOLD: usize = 6;
/// Time that a forced leave allows for streams that NimsForest's node moves itself. An unforced leave keeps waiting.
const FORCED_NIMSFOREST_MOVE_TIMEOUT: Duration = Duration::from_secs(90);
const NO_SUCCESSOR_MESSAGE: &str = "no remaining node runs NimsForest";
/// Time after which streams without a leader count as unmovable.
const LEADERLESS_TIMEOUT: Duration = Duration::from_secs(45);

/// The progress of moving all streams off a leaving node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StreamEvacuationProgress {
    /// No stream depends on this node any more.
    Complete,
    /// Moving the streams off this node is not finished, for the given reason.
    Pending(String),
    /// Streams that cannot be moved, as (stream, reason) pairs.
    Unmovable(Vec<(String, String)>),
}

/// A stream's leader, its other replicas, and whether its replica set is changing. The `current` flags are left out
/// because they change with every message.
type StreamTopology = (Option<String>, BTreeSet<String>, bool);

/// Moves streams off a leaving node, and keeps its progress between reconciler runs.
#[derive(Debug, Default)]
pub struct StreamEvacuator {
    refusals: BTreeMap<String, (usize, String)>,
    last_requests: BTreeMap<String, (Instant, NextStreamEvacuationAction)>,
    topologies: BTreeMap<String, (Instant, StreamTopology)>,
    leaderless_since: Option<Instant>,
    /// Time for which a stream must be unchanged before the next evacuation request, or `None` if it is not determined
    /// yet.
    settle_delay: Option<Duration>,
    cached_client: CachedNatsClient,
    started_at: Option<Instant>,
}

impl StreamEvacuator {
    /// Continues moving streams off this node for about 20 seconds at most and returns its progress. `remaining` holds
    /// the remaining nodes.
    ///
    /// # Errors
    /// Fails if the servers cannot be queried or `state_dir` cannot be written.
    pub async fn run(
        &mut self,
        settings: &AgentSettings,
        observed: &ObservedClusterMember,
        file: &LeaveRequestFile,
        request: &mut NodeLeaveRequest,
        remaining: &BTreeSet<String>,
    ) -> Result<StreamEvacuationProgress, Fault> {
        if observed.engine.pid().is_none() {
            return Ok(if request.force {
                StreamEvacuationProgress::Complete
            } else {
                StreamEvacuationProgress::Pending("waiting for the engine to start".to_owned())
            });
        }
        let started_at = *self.started_at.get_or_insert_with(Instant::now);
        let timed_out = request.force && started_at.elapsed() >= FORCED_NIMSFOREST_MOVE_TIMEOUT;
        let engine = EngineProperties::of(settings);
        if engine.has_standby_server
            && !remaining.is_empty()
            && (observed.nimsforest.is_active_node(settings, &observed.share)
                || !observed.engine.runs_generated_config(settings))
        {
            let unmovable = engine
                .self_managed_streams
                .iter()
                .map(|name| ((*name).to_owned(), NO_SUCCESSOR_MESSAGE.to_owned()));
            return Ok(match timed_out {
                true => StreamEvacuationProgress::Unmovable(unmovable.collect()),
                false => StreamEvacuationProgress::Pending(
                    "waiting for NimsForest to move to another node".to_owned(),
                ),
            });
        }
        if engine.has_placement_tags && self.has_placement_tags(settings, observed).await? {
            return Ok(StreamEvacuationProgress::Pending(
                "waiting for the engine to drop its placement tag".to_owned(),
            ));
        }
        // The server versions may have changed since the last apply.
        self.settle_delay = None;
        let nats = NatsClient::connect(settings.listen.client, CONNECT_TIMEOUT)
            .await
            .map_err(|err| leave_fault(&err))?;
        let poller = Poller::new(APPLY_TIMEOUT, POLL_INTERVAL);
        let mut settled_since = None;
        loop {
            let listing = nats.list_streams().await.map_err(|err| leave_fault(&err))?;
            if remaining.is_empty() {
                return Ok(progress_for_last_node(listing));
            }
            let group = self.meta_group(settings, observed).await?;
            if self.settle_delay.is_none() {
                self.settle_delay = Some(self.settle_delay_for(&group, settings, observed).await?);
            }
            let pending = self
                .advance_streams(&nats, settings, observed, file, request, remaining, &group, listing.streams)
                .await?;
            self.leaderless_since = match (&listing.leaderless[..], self.leaderless_since) {
                ([], _) => None,
                (_, since) => since.or(Some(Instant::now())),
            };
            let mut unmovable = self.unmovable_streams(&listing.leaderless);
            let without_successor = pending
                .iter()
                .filter(|name| timed_out && engine.self_managed_streams.contains(&name.as_str()));
            unmovable.extend(without_successor.map(|name| (name.clone(), NO_SUCCESSOR_MESSAGE.to_owned())));
            if !unmovable.is_empty()
                && (!request.force || unmovable.len() >= pending.len() + listing.leaderless.len())
            {
                return Ok(StreamEvacuationProgress::Unmovable(unmovable));
            }
            // Wait before reporting success. A stream created just before the tag was removed may not be listed yet,
            // and a moved stream may come back.
            let is_settled = pending.is_empty() && listing.leaderless.is_empty();
            settled_since = is_settled.then(|| settled_since.unwrap_or_else(Instant::now));
            if settled_since
                .is_some_and(|since| since.elapsed() >= self.settle_delay.unwrap_or(DEFAULT_SETTLE_DELAY) / 2)
            {
                return Ok(StreamEvacuationProgress::Complete);
            }
            if !poller.pause().await {
                let names: Vec<_> = pending.into_iter().chain(listing.leaderless).collect();
                return Ok(StreamEvacuationProgress::Pending(format!(
                    "streams still to be moved: {}",
                    names.join(", ")
                )));
            }
        }
    }

    /// Requests the next evacuation step for each stream that is ready for one. Returns the streams that are not fully
    /// evacuated.
    #[expect(clippy::too_many_arguments, reason = "passes the state of one apply from its only caller")]
    async fn advance_streams(
        &mut self,
        nats: &NatsClient,
        settings: &AgentSettings,
        observed: &ObservedClusterMember,
        file: &LeaveRequestFile,
        request: &mut NodeLeaveRequest,
        remaining: &BTreeSet<String>,
        group: &MetaGroup,
        streams: Vec<StreamStatus>,
    ) -> Result<Vec<String>, Fault> {
        let engine = EngineProperties::of(settings);
        let leaving_node = settings.node.as_str();
        let current: Vec<String> =
            remaining.iter().filter(|node| group.has_current_member(node)).cloned().collect();
        let mut pending = Vec::new();
        for (index, stream) in streams.into_iter().enumerate() {
            let refusal_count =
                self.refusals.get(&stream.name).map_or(0, |(refusal_count, _)| *refusal_count);
            let pinned = request.pinned.contains_key(&stream.name);
            let spread_index = index + refusal_count;
            let last_refused = refusal_count > 0;
            let context = StreamEvacuationContext {
                leaving_node,
                remaining_count: remaining.len(),
                current_nodes: &current,
                pinned,
                last_refused,
                spread_index,
            };
            let step = match &stream {
                stream if engine.self_managed_streams.contains(&stream.name.as_str()) => {
                    match stream.has_replica_on(leaving_node) {
                        true => NextStreamEvacuationAction::Wait,
                        false => NextStreamEvacuationAction::Done,
                    }
                }
                stream if !engine.has_placement_tags && untagged::needs_untagged_plan(stream, context) => {
                    untagged::next_untagged_step(stream, context)
                }
                stream => next_evacuation_step(stream, context),
            };
            if step == NextStreamEvacuationAction::Done {
                self.refusals.remove(&stream.name);
                continue;
            }
            pending.push(stream.name.clone());
            let is_stable = self.is_stable(&stream);
            let settle_delay = self.settle_delay.unwrap_or(DEFAULT_SETTLE_DELAY);
            let too_soon = self.last_requests.get(&stream.name).is_some_and(|(sent_at, last_step)| {
                sent_at.elapsed() < if *last_step == step { REPEAT_REQUEST_DELAY } else { settle_delay }
            });
            if step == NextStreamEvacuationAction::Wait || too_soon || !is_stable {
                continue;
            }
            if matches!(step, NextStreamEvacuationAction::ScaleUp(_))
                && let Err(err) =
                    check_all_caught_up(observed.cluster.monitor_addresses(settings, &observed.share)).await
            {
                tracing::info!(stream = stream.name, %err, "postponing scale-up until all servers have caught up");
                continue;
            }
            let refusal = self.request_step(nats, leaving_node, file, request, &stream, &step).await?;
            // A refused request may be retried sooner.
            let last_step = if refusal.is_none() { step.clone() } else { NextStreamEvacuationAction::Wait };
            self.last_requests.insert(stream.name.clone(), (Instant::now(), last_step));
            match refusal {
                None => self.refusals.remove(&stream.name),
                Some(cause) => {
                    tracing::info!(stream = stream.name, ?step, cause, "stream evacuation step rejected");
                    self.refusals.insert(stream.name, (refusal_count + 1, cause))
                }
            };
        }
        Ok(pending)
    }

    /// Returns whether the stream's leader and replica set have been unchanged long enough for the next evacuation
    /// request.
    fn is_stable(&mut self, stream: &StreamStatus) -> bool {
        let topology = (
            stream.leader.clone(),
            stream.followers.iter().map(|(name, _)| name.clone()).collect(),
            stream.is_reconfiguring,
        );
        let (since, previous) =
            self.topologies.entry(stream.name.clone()).or_insert((Instant::now(), topology.clone()));
        if *previous != topology {
            (*since, *previous) = (Instant::now(), topology);
        }
        since.elapsed() >= self.settle_delay.unwrap_or(DEFAULT_SETTLE_DELAY)
    }

    /// Returns the delay between two evacuation requests for a stream, which depends on the oldest server version in
    /// the meta group.
    async fn settle_delay_for(
        &mut self,
        group: &MetaGroup,
        settings: &AgentSettings,
        observed: &ObservedClusterMember,
    ) -> Result<Duration, Fault> {
        let nats = self.system_client(settings, observed).await?;
        for member in &group.members {
            let info = system::fetch_server_info(&nats, &member.name, REQUEST_TIMEOUT).await;
            let is_fast_version = info.is_ok_and(|info| {
                info.ver.parse().is_ok_and(|version: NatsVersion| version >= FAST_SETTLE_VERSION_AND_DELAY.0)
            });
            if !is_fast_version {
                return Ok(DEFAULT_SETTLE_DELAY);
            }
        }
        Ok(FAST_SETTLE_VERSION_AND_DELAY.1)
    }

    /// Requests one step of a stream's evacuation and persists its effect. Returns the reason if the step was
    /// refused.
    async fn request_step(
        &mut self,
        nats: &NatsClient,
        leaving_node: &str,
        file: &LeaveRequestFile,
        request: &mut NodeLeaveRequest,
        stream: &StreamStatus,
        step: &NextStreamEvacuationAction,
    ) -> Result<Option<String>, Fault> {
        if matches!(step, NextStreamEvacuationAction::PinToNode(_) | NextStreamEvacuationAction::ScaleUp(_)) {
            // A retry with another target node keeps the original placement that was recorded first.
            let replicas = matches!(step, NextStreamEvacuationAction::ScaleUp(_)).then_some(stream.replicas);
            let pin = OriginalStreamPlacement {
                placement: stream.placement(),
                last_seq: stream.last_seq,
                replicas,
            };
            request.pinned.entry(stream.name.clone()).or_insert(pin);
            file.save(request)?;
        }
        let pin = request.pinned.get(&stream.name);
        let original_config = pin.map_or_else(|| stream.config.clone(), |pin| pin.restored_config(stream));
        if let (NextStreamEvacuationAction::RestoreConfig, Some(pin)) = (step, pin)
            && stream.last_seq < pin.last_seq
        {
            return Ok(Some(format!(
                "the new replica ends at sequence {}, but the original ended at {}",
                stream.last_seq, pin.last_seq
            )));
        }
        tracing::info!(stream = stream.name, ?step, "requesting stream evacuation step");
        if let Err(err) = nats.apply_evacuation_step(stream, step, leaving_node, &original_config).await {
            return Ok(Some(err.cause.to_string()));
        }
        match step {
            NextStreamEvacuationAction::RestoreConfig => {
                request.pinned.remove(&stream.name);
                push_unique(&mut request.moved, &stream.name);
                file.save(request)?;
            }
            NextStreamEvacuationAction::ScaleDown(_) => {
                push_unique(&mut request.scaled_down, &stream.name);
                file.save(request)?;
            }
            _ => {}
        }
        Ok(None)
    }

    fn unmovable_streams(&self, leaderless_names: &[String]) -> Vec<(String, String)> {
        let refused =
            self.refusals.iter().filter(|(_, (refusal_count, _))| *refusal_count >= REFUSAL_THRESHOLD);
        let refused = refused.map(|(stream, (_, cause))| (stream.clone(), cause.clone()));
        let timed_out = self.leaderless_since.is_some_and(|since| since.elapsed() >= LEADERLESS_TIMEOUT);
        let leaderless = leaderless_names
            .iter()
            .filter(|_| timed_out)
            .map(|stream| (stream.clone(), "the stream has no leader".to_owned()));
        refused.chain(leaderless).collect()
    }

    /// Drops the cached NATS connection if its credentials are outdated. See
    /// [`CachedNatsClient::drop_if_credentials_differ`].
    pub fn drop_if_credentials_differ(&mut self, sys: &Credentials) {
        self.cached_client.drop_if_credentials_differ(sys);
    }

    async fn meta_group(
        &mut self,
        settings: &AgentSettings,
        observed: &ObservedClusterMember,
    ) -> Result<MetaGroup, Fault> {
        let nats = self.system_client(settings, observed).await?;
        let group =
            system::fetch_meta_group(&nats, REQUEST_TIMEOUT).await.map_err(|err| leave_fault(&err))?;
        group.ok_or_else(|| Fault::new(Reason::Leaving, "the meta group currently has no leader"))
    }

    async fn system_client(
        &mut self,
        settings: &AgentSettings,
        observed: &ObservedClusterMember,
    ) -> Result<NatsClient, Fault> {
        let SystemAccountEndpoint { address, credentials, .. } =
            SystemAccountEndpoint::select(settings, observed).ok_or_else(|| {
                Fault::new(Reason::SecretsMissing, "no local server accepts system requests")
            })?;
        self.cached_client
            .get_or_connect(address, Some(&credentials), REQUEST_TIMEOUT)
            .await
            .map_err(|err| leave_fault(&err))
    }

    async fn has_placement_tags(
        &mut self,
        settings: &AgentSettings,
        observed: &ObservedClusterMember,
    ) -> Result<bool, Fault> {
        let nats = self.system_client(settings, observed).await?;
        let info = system::fetch_server_info(&nats, settings.node.as_str(), REQUEST_TIMEOUT)
            .await
            .map_err(|err| leave_fault(&err))?;
        Ok(!info.tags.is_empty())
    }

    /// Makes this node's server step down if it is still the meta leader. The leader is queried again first, because
    /// the observed state may be stale and a new leader must not step down too.
    ///
    /// # Errors
    /// Fails if a request times out or is refused.
    pub async fn step_down_if_meta_leader(
        &mut self,
        settings: &AgentSettings,
        observed: &ObservedClusterMember,
    ) -> Result<(), Fault> {
        let group = self.meta_group(settings, observed).await?;
        if group.leader != settings.node.as_str() {
            return Ok(());
        }
        let nats = self.system_client(settings, observed).await?;
        system::step_down_meta_leader(&nats, REQUEST_TIMEOUT).await.map_err(|err| leave_fault(&err))
    }

    /// Returns the names of all streams, or an empty list if the server cannot be queried.
    pub async fn stream_names(settings: &AgentSettings) -> Vec<String> {
        let Ok(nats) = NatsClient::connect(settings.listen.client, CONNECT_TIMEOUT).await else {
            return Vec::new();
        };
        nats.stream_names().await.unwrap_or_default()
    }
}

fn progress_for_last_node(listing: StreamListing) -> StreamEvacuationProgress {
    let names = listing.streams.into_iter().map(|stream| stream.name).chain(listing.leaderless);
    let unmovable: Vec<_> = names.map(|name| (name, "this is the last node".to_owned())).collect();
    if unmovable.is_empty() {
        StreamEvacuationProgress::Complete
    } else {
        StreamEvacuationProgress::Unmovable(unmovable)
    }
}

fn push_unique(list: &mut Vec<String>, name: &str) {
    if !list.iter().any(|existing| existing == name) {
        list.push(name.to_owned());
    }
}

fn leave_fault(err: &NatsServerRequestError) -> Fault {
    Fault::new(Reason::Leaving, err.to_string())
}

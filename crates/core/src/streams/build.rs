//! Builds the stream inventory from the servers' responses.
//!
//! No single response can be trusted (measured with 2.12.8 and 2.15.1):
//!
//! - A server's `/jsz` lists only the streams and consumers that it runs. Only the meta leader knows the others.
//! - A follower reports the other followers as not current, and keeps naming a leader that has died.
//! - The leader of an idle stream still reports a follower as current ten seconds after it has died (2.15.1).
//! - A server whose Raft snapshot of a stream is damaged still lists the stream, and claims to lead it
//!   (`findings/nats-server-claims-to-lead-a-replica-that-did-not-start.sh`).
//!
//! A server therefore leads only if it says so itself, and a replica runs only if its own server lists it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};

use super::suspicion::{ReplicaSuspicion, failed_replicas};
use super::{
    ConsumerProgress, ConsumerSettings, DataAvailability, InventoryCompleteness, InventoryConsumer,
    InventoryReplica, InventoryStream, NodeStoreUsage, RESTORING_KEY, RIVER, ReplicaState, ReplicationState,
    StoreUsage, StreamContents, StreamInventory, StreamMessageTimes, StreamSettings, UnreadNode,
    is_observer_name,
};
use crate::nats::account::{account_of, qualify, qualify_beside};
use crate::nats::monitor::{ConsumerInfo, Jsz, RaftGroup, StreamDetail, StreamState};

/// Silence after which an origin counts as stalled. A working server reconnects after at most 20 seconds.
const ORIGIN_SILENCE_THRESHOLD: Duration = Duration::from_secs(30);
/// Time that a running server may take to remove an expired message.
const EXPIRY_DELAY: SignedDuration = SignedDuration::from_secs(3);

/// The responses from which a stream inventory is built. Every node of the forest is either in `servers` or in
/// `unread_nodes`.
#[derive(Debug, Clone, Default)]
pub struct StreamServerResponses {
    /// Each responding node's `/jsz`, with streams, consumers and their configurations.
    pub servers: BTreeMap<String, Jsz>,
    /// The nodes whose servers did not respond.
    pub unread_nodes: Vec<UnreadNode>,
    /// The names of the servers to which the local server has a route, including those that are not nodes.
    pub routed_servers: BTreeSet<String>,
}

/// The streams and consumers that the meta leader knows, whether or not a server runs them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AssignedStreams {
    /// The consumer names by stream name. Consumers that a responding server runs may be omitted.
    Listed(BTreeMap<String, Vec<String>>),
    /// All stream names with the consumer names that were obtained, and the reason why the others were not.
    PartlyListed(BTreeMap<String, Vec<String>>, String),
    /// The reason why there is no list.
    Unlisted(String),
}

/// The servers that run a stream or a consumer, each with its report of it.
type ReportsByNode<'a, T> = BTreeMap<&'a str, &'a T>;

impl StreamServerResponses {
    /// Sorts stream names by how likely the responses are to lack their consumers: first the streams that no server
    /// reported, and last those that are available.
    pub fn sort_doubtful_first(&self, streams: &mut [String]) {
        let inventory = StreamInventory::build(self, &AssignedStreams::Listed(BTreeMap::new()));
        let reported: BTreeMap<_, _> = inventory
            .streams
            .iter()
            .map(|stream| (stream.name.as_str(), stream.replication.availability))
            .collect();
        streams.sort_by_key(|name| reported.get(name.as_str()).copied());
    }

    /// Returns the reports of each stream that some server runs, by the stream's name in the inventory.
    #[must_use]
    pub fn reports_by_stream(&self) -> BTreeMap<String, BTreeMap<&str, &StreamDetail>> {
        let mut reports: BTreeMap<String, ReportsByNode<'_, StreamDetail>> = BTreeMap::new();
        for (node, jsz) in &self.servers {
            for account in &jsz.account_details {
                for stream in &account.stream_detail {
                    reports.entry(qualify(&account.name, &stream.name)).or_default().insert(node, stream);
                }
            }
        }
        reports
    }

    /// Returns the number of distinct consumers that the servers run in each account, or `None` unless every server has
    /// responded and together they run exactly the `streams`.
    #[must_use]
    pub fn count_consumers(&self, streams: &[String]) -> Option<BTreeMap<String, u64>> {
        let mut reports = self.reports_by_stream();
        let mut counts = BTreeMap::new();
        for stream in streams {
            let consumers = reports.remove(stream)?.into_values().flat_map(|report| &report.consumer_detail);
            let names: BTreeSet<_> = consumers.map(|consumer| &consumer.name).collect();
            *counts.entry(account_of(stream).to_owned()).or_default() += names.len() as u64;
        }

        if !reports.is_empty() || !self.unread_nodes.is_empty() {
            return None;
        }
        Some(counts)
    }

    /// Returns each stream of `inventory` whose leader was read, with that leader's report.
    pub fn leader_reports<'a>(
        &'a self,
        inventory: &'a StreamInventory,
    ) -> impl Iterator<Item = (&'a InventoryStream, &'a StreamDetail)> {
        let reports = self.reports_by_stream();
        inventory.streams.iter().filter_map(move |stream| {
            Some((stream, *reports.get(&stream.name)?.get(stream.replication.leader.as_deref()?)?))
        })
    }

    /// Returns whether `node` was not read although its server may be running.
    fn is_uncertain(&self, node: &str) -> bool {
        self.unread_nodes.iter().any(|unread| unread.node_id == node && unread.may_be_running)
    }

    fn placeable_unread_nodes(&self) -> Vec<String> {
        let leader_view = self
            .servers
            .iter()
            .find_map(|(node, jsz)| jsz.meta_cluster.as_ref().filter(|meta| meta.leader == *node));
        let may_be_online = |node: &String| {
            leader_view
                .is_none_or(|meta| meta.replicas.iter().any(|peer| peer.name == *node && !peer.offline))
        };
        self.unread_nodes.iter().map(|unread| unread.node_id.clone()).filter(may_be_online).collect()
    }

    fn is_unread(&self, node: &str) -> bool {
        self.unread_nodes.iter().any(|unread| unread.node_id == node)
    }

    /// Determines the leader and the replicas of one Raft group from the `views` of the servers that run it, the most
    /// advanced first. A server without a view is standalone.
    fn replication(&self, views: &[(&str, Option<&RaftGroup>)], desired: Option<usize>) -> ReplicationState {
        if views.is_empty() {
            let availability = match self.unread_nodes.iter().any(|unread| unread.may_be_running) {
                true => DataAvailability::Unknown,
                false => DataAvailability::Offline,
            };
            return ReplicationState { availability, ..ReplicationState::default() };
        }

        let leader_view = views.iter().find(|(node, view)| leads(node, *view));
        // A witness is not a node and is never read, so only its followers can tell that it leads. They keep naming a
        // dead leader, so it must also have a route.
        let is_witness = |name: &&str| {
            self.routed_servers.contains(*name) && !self.servers.contains_key(*name) && !self.is_unread(name)
        };
        let named_witness =
            || views.iter().filter_map(|(_, view)| Some((*view)?.leader.as_str())).find(is_witness);
        let leader = leader_view.map(|(node, _)| *node).or_else(named_witness);

        let trusted_views = leader_view.map_or(views, std::slice::from_ref);
        let peers = || trusted_views.iter().filter_map(|(_, view)| *view).flat_map(|view| &view.replicas);
        let mut nodes: BTreeSet<&str> = trusted_views.iter().map(|(node, _)| *node).collect();
        nodes.extend(peers().map(|peer| peer.name.as_str()));

        let to_replica = |node: &str| {
            let peer = peers().find(|peer| peer.name == node);
            let is_listed = views.iter().any(|(name, _)| *name == node);
            let is_disconnected =
                !self.routed_servers.contains(node) || peer.is_some_and(|peer| peer.offline);
            let state = if !is_listed && self.servers.contains_key(node) {
                ReplicaState::Stopped
            } else if self.is_unread(node) || (!is_listed && is_disconnected) {
                ReplicaState::Unreachable
            } else if leader.is_none() {
                ReplicaState::Leaderless
            } else if peer.is_some_and(|peer| !peer.is_in_sync()) {
                ReplicaState::Behind
            } else {
                ReplicaState::Current
            };

            let lag = match peer {
                Some(peer) if leader_view.is_some() => peer.lag,
                _ => 0,
            };
            InventoryReplica {
                node_id: node.to_owned(),
                state,
                lag,
                contents: None,
                deliveries: None,
                suspicion: None,
            }
        };
        let replicas: Vec<_> = nodes.into_iter().map(to_replica).collect();

        let running = replicas.iter().filter(|replica| replica.is_running()).count();
        let uncertain = replicas.iter().filter(|replica| self.is_uncertain(&replica.node_id)).count();
        let required = desired.unwrap_or(1);
        let availability = match leader {
            // An unread server can lead only if enough replicas may be running to elect it.
            None if uncertain > 0 && (running + uncertain) * 2 > replicas.len() => DataAvailability::Unknown,
            None => DataAvailability::Leaderless,
            Some(_) if running + uncertain < required => DataAvailability::UnderReplicated,
            Some(_) if running < required => DataAvailability::Unknown,
            Some(_) => DataAvailability::Available,
        };

        let mut voters = views
            .iter()
            .filter_map(|(node, view)| self.servers.get(*node)?.raftz.voters(&(*view)?.raft_group));
        // After growth from two replicas to three, all three can keep a group size of two (seen with 2.12.8). A replica
        // that does not run may have been removed, and is then rightly missing.
        let is_stale = |count| count > replicas.len() || count < running;

        ReplicationState {
            availability,
            has_stale_voter: replicas.len() > 1 && voters.any(is_stale),
            desired_replicas: desired,
            reconfiguring: trusted_views
                .iter()
                .any(|(_, view)| view.is_some_and(|view| view.desired.is_some())),
            leader: leader.map(str::to_owned),
            leader_server_id: leader.and_then(|node| Some(self.servers.get(node)?.server_id.clone())),
            replicas,
            ..ReplicationState::default()
        }
    }

    fn stream(
        &self,
        name: &str,
        reports: &ReportsByNode<'_, StreamDetail>,
        assigned: &[String],
    ) -> InventoryStream {
        let mut ranked = running_reports(reports, |report| report.cluster.as_ref());
        ranked.sort_by_key(|(node, report)| {
            std::cmp::Reverse((
                leads(node, report.cluster.as_ref()),
                report.state.last_seq,
                report.state.messages,
            ))
        });
        let best = ranked.first().map(|(_, report)| *report);

        let views: Vec<_> = ranked.iter().map(|(node, report)| (*node, report.cluster.as_ref())).collect();
        let mut replication = self.replication(&views, best.map(|best| best.config.num_replicas.max(1)));
        if let Some(StreamDetail { config, created, stream_raft_group, .. }) = best {
            replication.raft_group.clone_from(stream_raft_group);
            replication.created = *created;
            replication.configured = config.replica_setting();
            replication.note_user_count(replication.configured.desired_for_stream());
        }

        // A stream that was scaled down to one replica has nothing left to differ from.
        let replicated = best.filter(|best| best.config.num_replicas > 1);
        let failed = replicated.map(|best| failed_replicas(&best.config.metadata)).unwrap_or_default();
        for replica in &mut replication.replicas {
            replica.contents = reports.get(replica.node_id.as_str()).map(|report| report.state.into());
            if failed.contains(replica.node_id.as_str()) {
                replica.suspicion = Some(ReplicaSuspicion::FailedVerification);
            }
        }

        let mut consumers: BTreeMap<&str, ReportsByNode<'_, ConsumerInfo>> =
            assigned.iter().map(|name| (name.as_str(), BTreeMap::new())).collect();
        for (node, report) in &ranked {
            for consumer in &report.consumer_detail {
                consumers.entry(&consumer.name).or_default().insert(node, consumer);
            }
        }

        InventoryStream {
            name: name.to_owned(),
            replication,
            settings: best.map(|best| stream_settings(name, best)),
            contents: best.map(|best| best.state.into()),
            message_times: best.map(|best| best.state.into()).unwrap_or_default(),
            exceeds_max_age: ranked.iter().any(|(node, report)| {
                self.servers.get(*node).is_some_and(|server| exceeds_max_age(report, server.now))
            }),
            silent_origins: ranked
                .first()
                .filter(|(node, report)| leads(node, report.cluster.as_ref()))
                .map(|(_, report)| silent_origins(name, report))
                .unwrap_or_default(),
            failed_jobs: None,
            oldest_failed_job: None,
            may_hold_failed_jobs: false,
            consumers: consumers.iter().map(|(name, reports)| self.consumer(name, reports, best)).collect(),
        }
    }

    fn consumer(
        &self,
        name: &str,
        reports: &ReportsByNode<'_, ConsumerInfo>,
        stream: Option<&StreamDetail>,
    ) -> InventoryConsumer {
        let mut ranked = running_reports(reports, |report| report.cluster.as_ref());
        ranked.sort_by_key(|(node, report)| {
            std::cmp::Reverse((leads(node, report.cluster.as_ref()), report.delivered.stream_seq))
        });
        let best = ranked.first().map(|(_, report)| *report);

        let views: Vec<_> = ranked.iter().map(|(node, report)| (*node, report.cluster.as_ref())).collect();
        let desired = best.zip(stream).map(|(consumer, stream)| desired_consumer_replicas(consumer, stream));
        let mut replication = self.replication(&views, desired);
        for replica in &mut replication.replicas {
            replica.deliveries =
                reports.get(replica.node_id.as_str()).map(|report| report.delivered.consumer_seq);
        }

        if let Some(ConsumerInfo { config, created, .. }) = best {
            replication.created = *created;
            replication.configured = config.replica_setting();
            let stream_count = stream.map_or(1, |stream| stream.config.num_replicas);
            replication.note_user_count(replication.configured.desired_for_consumer(stream_count));
        }

        InventoryConsumer {
            name: name.to_owned(),
            replication,
            settings: best
                .map(|best| ConsumerSettings::from_info(best, stream.map(|stream| stream.name.as_str()))),
            filters: best.iter().flat_map(|best| best.config.filters()).map(str::to_owned).collect(),
            progress: best.map(|best| ConsumerProgress {
                delivered_seq: best.delivered.stream_seq,
                ack_floor_seq: best.ack_floor.stream_seq,
                deliveries: best.delivered.consumer_seq,
                ack_pending: best.num_ack_pending,
                redelivered: best.num_redelivered,
                undelivered: best.num_pending,
                push_bound: best.push_bound,
            }),
        }
    }
}

impl StreamInventory {
    /// Builds the inventory of every stream that a server runs or the meta leader lists.
    #[must_use]
    pub fn build(responses: &StreamServerResponses, assigned: &AssignedStreams) -> Self {
        let (listed, listing_error) = match assigned {
            AssignedStreams::Listed(listed) => (Some(listed), None),
            AssignedStreams::PartlyListed(listed, error) => (Some(listed), Some(error.clone())),
            AssignedStreams::Unlisted(error) => (None, Some(error.clone())),
        };

        let mut reports = responses.reports_by_stream();
        for (name, _) in listed.into_iter().flatten() {
            reports.entry(name.clone()).or_default();
        }
        let streams = reports.iter().map(|(name, reports)| {
            let consumers = listed.and_then(|listed| listed.get(name)).map_or(&[][..], Vec::as_slice);
            responses.stream(name, reports, consumers)
        });

        let stores = responses.servers.iter().map(|(node, jsz)| NodeStoreUsage {
            node_id: node.clone(),
            file: StoreUsage { used_bytes: jsz.storage, limit_bytes: jsz.config.max_storage },
            memory: StoreUsage { used_bytes: jsz.memory, limit_bytes: jsz.config.max_memory },
            tags: jsz.tags.clone(),
        });

        let completeness = match listed {
            None => InventoryCompleteness::Unknown,
            Some(_) if responses.unread_nodes.is_empty() && listing_error.is_none() => {
                InventoryCompleteness::Complete
            }
            Some(_) => InventoryCompleteness::Partial,
        };
        Self {
            completeness,
            listing_error,
            unread_nodes: responses.unread_nodes.clone(),
            placeable_unread_nodes: responses.placeable_unread_nodes(),
            stores: stores.collect(),
            api_level: responses.servers.values().map(|jsz| jsz.api.level).min(),
            highest_api_level: responses.servers.values().map(|jsz| jsz.api.level).max(),
            streams: streams.collect(),
            nimsforest_node: None,
            mqtt_servers: BTreeMap::new(),
        }
    }
}

impl ReplicationState {
    fn note_user_count(&mut self, count: usize) {
        let is_scaled_down = self.configured.journal.is_some() && Some(count) > self.desired_replicas;
        self.scaled_down_from = if is_scaled_down { Some(count) } else { None };
    }
}

impl From<StreamState> for StreamContents {
    fn from(state: StreamState) -> Self {
        Self {
            messages: state.messages,
            bytes: state.bytes,
            first_seq: state.first_seq,
            last_seq: state.last_seq,
        }
    }
}

impl From<StreamState> for StreamMessageTimes {
    fn from(state: StreamState) -> Self {
        // The server reports an unknown time as the year 1 or as the epoch.
        let known = |time: Option<Timestamp>| time.filter(|time| *time > Timestamp::UNIX_EPOCH);
        Self { first: known(state.first_ts), last: known(state.last_ts) }
    }
}

/// Returns the reports of the servers that run their replica. A server that failed to start the replica's Raft node
/// reports itself as the leader of a group without peers, while the other servers still list it as one of theirs.
/// A starting server reports no group at all until it has read the assignment, as if it were standalone.
fn running_reports<'a, T>(
    reports: &ReportsByNode<'a, T>,
    view_of: impl Fn(&'a T) -> Option<&'a RaftGroup>,
) -> Vec<(&'a str, &'a T)> {
    let all = || reports.iter().map(|(node, report)| (*node, *report));
    let is_peer_of_others = |node: &str| {
        all()
            .filter_map(|(_, report)| view_of(report))
            .flat_map(|view| &view.replicas)
            .any(|peer| peer.name == node)
    };
    let is_detached = |node: &str, report: &'a T| {
        view_of(report).is_none_or(|view| view.leader == node && view.replicas.is_empty())
            && is_peer_of_others(node)
    };
    all().filter(|(node, report)| !is_detached(node, report)).collect()
}

/// Returns whether `node` claims to lead the group. A standalone server reports no group and always leads.
pub(super) fn leads(node: &str, view: Option<&RaftGroup>) -> bool {
    view.is_none_or(|view| view.leader == node)
}

/// Returns the local origins that have long been silent without an error, according to the `leader` of the stream `name`.
fn silent_origins(name: &str, leader: &StreamDetail) -> Vec<String> {
    let silent = leader.sources.iter().chain(&leader.mirror).filter(|origin| {
        let silence = u64::try_from(origin.active).map_or(Duration::ZERO, Duration::from_nanos);
        origin.error.is_none() && origin.external.is_none() && silence > ORIGIN_SILENCE_THRESHOLD
    });
    silent.map(|origin| qualify_beside(name, &origin.name)).collect()
}

/// Returns whether the first message of `replica` has outlived `max_age` at `now`, by the clock of its server.
fn exceeds_max_age(replica: &StreamDetail, now: Timestamp) -> bool {
    let max_age = SignedDuration::from_nanos(replica.config.max_age);
    let first =
        replica.state.first_ts.filter(|time| replica.state.messages > 0 && *time > Timestamp::UNIX_EPOCH);
    max_age.is_positive() && first.is_some_and(|first| now.duration_since(first) > max_age + EXPIRY_DELAY)
}

pub(super) fn stream_settings(name: &str, stream: &StreamDetail) -> StreamSettings {
    let config = &stream.config;
    let placement = config.placement.clone().unwrap_or_default();

    StreamSettings {
        created: stream.created.map(|created| created.to_string()),
        storage: config.storage.clone(),
        retention: config.retention.clone().unwrap_or_default(),
        subjects: config.subjects.clone(),
        removes_messages: config.removes_messages(),
        expires_messages: config.expires_messages(),
        displaces_messages: config.displaces_messages(),
        allows_schedules: config.allows_schedules(),
        start_drops_permanent_messages: config.applies_max_age_at_start()
            && (config.allow_msg_ttl || config.mirror.is_some() || !config.sources.is_empty()),
        max_bytes: u64::try_from(config.max_bytes).ok().filter(|bytes| *bytes > 0),
        duplicate_window_ms: u64::try_from(config.duplicate_window).unwrap_or(0).div_ceil(1_000_000),
        first_seq: config.other.get("first_seq").and_then(serde_json::Value::as_u64).unwrap_or(0),
        placement_cluster: Some(placement.cluster).filter(|cluster| !cluster.is_empty()),
        placement_tags: placement.tags,
        mirror: config.mirror.as_ref().map(|origin| qualify_beside(name, &origin.name)),
        external_origins: config
            .origins()
            .filter(|origin| origin.external.is_some())
            .map(|origin| origin.name.clone())
            .collect(),
        sources: config.sources.iter().map(|origin| qualify_beside(name, &origin.name)).collect(),
        required_api_level: config.metadata.required_api_level(),
        restoring: config.metadata.get(RESTORING_KEY).is_some(),
        interest_suspended: config.is_interest_suspended(),
        suspended_max_msgs: config.suspended_max_msgs(),
        suspended_max_bytes: config.suspended_max_bytes(),
    }
}

/// Returns the number of replicas that the server gives a consumer. One that names no number inherits its stream's,
/// except for an ephemeral consumer of a stream with `limits` retention, which gets one replica.
fn desired_consumer_replicas(consumer: &ConsumerInfo, stream: &StreamDetail) -> usize {
    let stream_replicas = stream.config.num_replicas.max(1);
    match consumer.config.num_replicas {
        0 if consumer.config.durable_name.is_none() && stream.config.has_limits_retention() => 1,
        0 => stream_replicas,
        count => count.min(stream_replicas),
    }
}

impl ConsumerSettings {
    /// Returns the settings in a server's report on a consumer of `stream`.
    #[must_use]
    pub fn from_info(info: &ConsumerInfo, stream: Option<&str>) -> Self {
        Self {
            durable: info.config.durable_name.is_some(),
            memory_storage: info.config.mem_storage,
            expects_acks: info.config.ack_policy.as_deref().is_some_and(|policy| policy != "none"),
            inactive_threshold_ms: Some(info.config.inactive_threshold.div_ceil(1_000_000))
                .filter(|ms| *ms > 0),
            paused: info.paused,
            max_ack_pending: u64::try_from(info.config.max_ack_pending).ok().filter(|limit| *limit > 0),
            max_batch: u64::try_from(info.config.max_batch).ok().filter(|limit| *limit > 0),
            required_api_level: info.config.metadata.required_api_level(),
            mqtt_retained_feed: stream.is_some_and(|stream| super::is_mqtt_retained_feed(stream, &info.name)),
            nimsforest_observer: is_observer_name(&info.name) && stream == Some(RIVER),
        }
    }
}

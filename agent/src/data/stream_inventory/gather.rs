//! Reads the streams and consumers of every server of the forest.
//!
//! The details come from each server's `/jsz`, and the names from the meta leader. `STREAM.LIST` and `CONSUMER.LIST`
//! are not used: while a node is dead, each takes four seconds and adds only the names under `missing`, which
//! `STREAM.NAMES` and `CONSUMER.NAMES` return at once (measured with 2.12.8 and 2.15.1).

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use forest_basics::wait::Poller;
use forest_core::nats::account::{DEFAULT_ACCOUNT, GLOBAL_ACCOUNT, account_of};
use forest_core::nats::monitor::{ConnectionUsage, HealthzDetails, Jsz, Routez, Varz};
use forest_core::nats::quirks;
use forest_core::registry::RegisteredNode;
use forest_core::streams::{
    AssignedStreams, StreamHealthReport, StreamInventory, StreamServerResponses, UnreadNode, is_mqtt_stream,
};
use forest_jetstream::api::BOOTSTRAP_STREAM;
use forest_jetstream::client::NatsClient;
use forest_jetstream::error::{NatsApiErrorKind, NatsRequestErrorCause, NatsResult, NatsServerRequestError};
use forest_jetstream::monitor::{MonitoringClient, check_all_caught_up};
use forest_jetstream::mover::{ReplicaMover, ReplicaMoverOptions};
use forest_jetstream::observer::ClusterObserver;
use forest_jetstream::system;
use futures::future::{BoxFuture, join_all, try_join_all};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::{Mutex, oneshot, watch};
use tokio::time::{sleep, timeout};

use crate::config::AgentSettings;
use crate::context::NodeContext;
use crate::node::NodeStatus;
use crate::servers::engine::EngineProperties;
use crate::servers::engine::store::meta_log::MetaGroupLog;
use crate::servers::ingress::{ingress_monitor_address, ingress_server_name};

/// Timeout for reading the servers, and again for listing the consumers. Both together must stay below the five seconds
/// in which the health server has to respond.
const PHASE_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for reading the servers during a failover, which goes on without the reports that are late.
const REPLICA_READING_TIMEOUT: Duration = Duration::from_millis(500);
/// Timeout for counting the consumers, after which they are listed.
const COUNT_TIMEOUT: Duration = Duration::from_millis(500);
/// Timeout for a server whose machine is reported as down. Its route lingers for 15 s or more. It is still asked, because
/// it may have returned since that report.
const DOWN_PEER_TIMEOUT: Duration = Duration::from_millis(250);
/// Timeout for asking a server whether it serves MQTT. One that does not answer is not counted.
const MQTT_QUERY_TIMEOUT: Duration = Duration::from_millis(500);
/// Timeout for asking an ingress server for the number of its clients.
const INGRESS_QUERY_TIMEOUT: Duration = Duration::from_millis(500);
/// Pause between the two readings that confirm unequal counts or failed jobs. Followers apply a change within milliseconds.
const SECOND_READING_DELAY: Duration = Duration::from_millis(500);
/// Timeout for reading the meta group's log from the local disk.
const META_LOG_TIMEOUT: Duration = Duration::from_millis(500);
/// Time for which an inventory is reused, so that many callers put no more load on the servers than one.
const CACHE_TTL: Duration = Duration::from_secs(1);
/// Number of `CONSUMER.NAMES` requests that are in flight at once.
const MAX_CONCURRENT_LISTINGS: usize = 32;

/// Gathers stream inventories on request. Clones share the most recent one.
#[derive(Debug, Clone)]
pub struct StreamInventoryGatherer {
    pub(super) context: NodeContext,
    /// The callers that wait for the monitor's next inventory.
    pub(super) health_requests: watch::Sender<Vec<oneshot::Sender<StreamHealthReport>>>,
    latest: Arc<Mutex<Option<CachedInventory>>>,
    shared_connections: watch::Sender<Option<LocalServerConnections>>,
}

/// Open connections to the local server. In a small forest, connecting costs more than the rest of an inventory.
#[derive(Debug, Clone)]
pub struct LocalServerConnections {
    pub monitor: MonitoringClient,
    /// A client of the default account.
    pub client: NatsClient,
    /// A client of the system account.
    pub system: NatsClient,
}

#[derive(Debug)]
struct CachedInventory {
    started_at: Instant,
    finished_at: Instant,
    inventory: Arc<StreamInventory>,
}

impl StreamInventoryGatherer {
    pub fn new(context: NodeContext) -> Self {
        Self {
            context,
            health_requests: watch::Sender::default(),
            latest: Arc::default(),
            shared_connections: watch::Sender::new(None),
        }
    }

    /// Sets the connections that inventories use. With `None`, each inventory opens its own.
    pub fn share_connections(&self, connections: Option<LocalServerConnections>) {
        self.shared_connections.send_replace(connections);
    }

    fn shared_connections(&self) -> Option<LocalServerConnections> {
        let connections = self.shared_connections.borrow().clone();
        connections.filter(|shared| shared.client.is_reliable() && shared.system.is_reliable())
    }

    /// Returns an inventory that was finished at most a second ago. It takes at most five seconds, and records in the
    /// inventory whatever could not be read.
    pub async fn gather(&self) -> Arc<StreamInventory> {
        self.gather_unless(|cached| cached.finished_at.elapsed() < CACHE_TTL).await
    }

    /// Returns an inventory whose reading starts after this call, because an operation must not be planned from an older
    /// one. Callers that wait at the same time still share one reading.
    pub async fn gather_current(&self) -> Arc<StreamInventory> {
        let requested_at = Instant::now();
        self.gather_unless(move |cached| cached.started_at >= requested_at).await
    }

    async fn gather_unless(&self, is_reusable: impl Fn(&CachedInventory) -> bool) -> Arc<StreamInventory> {
        let mut latest = self.latest.lock().await;
        if let Some(cached) = latest.as_ref().filter(|cached| is_reusable(cached)) {
            return Arc::clone(&cached.inventory);
        }
        *latest = None;
        let started_at = Instant::now();
        let inventory = Arc::new(self.read_inventory(&[]).await.0);
        tokio::spawn(expire(Arc::clone(&self.latest)));
        *latest = Some(CachedInventory {
            started_at,
            finished_at: Instant::now(),
            inventory: Arc::clone(&inventory),
        });
        inventory
    }

    /// Returns a current inventory that also covers the witness, if that can get replicas and this node can read it.
    pub async fn gather_with_witness(&self) -> Arc<StreamInventory> {
        match &self.eligible_witnesses()[..] {
            [] => self.gather_current().await,
            witnesses => Arc::new(self.read_inventory(witnesses).await.0),
        }
    }

    /// Returns an inventory that may lack the consumers which no responding server runs. It needs no request per stream,
    /// and only serves to find out whether a complete one is needed.
    pub async fn gather_running(&self) -> StreamInventory {
        let (responses, names) =
            tokio::join!(self.read_servers(PHASE_TIMEOUT), within_timeout(self.list_streams()));
        let assigned = match names {
            Ok((_, names)) => without_consumers(names),
            Err(err) => AssignedStreams::Unlisted(err.cause.to_string()),
        };
        StreamInventory::build(&responses, &assigned)
    }

    /// Returns an inventory of only the named `streams`, for a caller that cannot wait for the `down_nodes` or for the
    /// traffic of other streams. It normally takes one request to each of the other servers.
    pub async fn gather_replicas(&self, streams: &[&str], down_nodes: &BTreeSet<String>) -> StreamInventory {
        let read = async || {
            let mut responses = self.read_servers_except(down_nodes, REPLICA_READING_TIMEOUT).await;
            for account in responses.servers.values_mut().flat_map(|jsz| &mut jsz.account_details) {
                account.stream_detail.retain(|stream| streams.contains(&stream.name.as_str()));
            }
            responses
        };

        let responses = read().await;
        let names = streams.iter().map(|name| (*name).to_owned()).collect();
        let mut inventory = StreamInventory::build(&responses, &without_consumers(names));
        if responses.has_unequal_counts() {
            pause_between_readings().await;
            inventory.mark_unequal_counts(&responses, &read().await);
        }
        inventory
    }

    /// Waits for up to three seconds until the local server considers its replicas current, if it has so many `streams`
    /// that polling inventories would slow it down. Only an inventory can confirm the result.
    pub async fn wait_for_local_replicas(&self, streams: usize) {
        if streams <= MAX_CONCURRENT_LISTINGS {
            return;
        }
        let Ok(monitor) = MonitoringClient::new(PHASE_TIMEOUT) else { return };
        let poller = Poller::new(Duration::from_secs(3), Duration::from_millis(500));
        let is_current = |details: HealthzDetails| details.errors.is_empty();
        while !monitor.healthz_details(self.context.settings.listen.monitor).await.is_ok_and(is_current)
            && poller.pause().await
        {}
    }

    /// Returns the witnesses on which the meta leader could place a replica, because the engine has no placement tags.
    pub fn eligible_witnesses(&self) -> Vec<String> {
        if EngineProperties::of(&self.context.settings).has_placement_tags {
            return Vec::new();
        }
        let observed = self.context.observed.borrow();
        let record = observed.share.cluster_record();
        let current = record.and_then(|record| record.witness.as_ref());
        let retiring = record.and_then(|record| record.leaving.as_ref()?.witness.as_ref());
        current.into_iter().chain(retiring).map(|witness| witness.name.clone()).collect()
    }

    /// Returns the health of the streams in an inventory that starts after this call, or `None` if this node does not
    /// monitor them.
    pub async fn current_health(&self) -> Option<StreamHealthReport> {
        let (request, response) = oneshot::channel();
        self.health_requests.send_modify(|requests| requests.push(request));
        response.await.ok()
    }

    /// Returns a new inventory, and the responses from which it was built.
    pub(super) async fn read_inventory(
        &self,
        witnesses: &[String],
    ) -> (StreamInventory, StreamServerResponses) {
        let (mut responses, witness_reports, names) = tokio::join!(
            self.read_servers(PHASE_TIMEOUT),
            join_all(
                witnesses.iter().map(|name| within_timeout(self.read_witness(name))).collect::<Vec<_>>()
            ),
            within_timeout(self.list_streams())
        );
        responses.servers.extend(witness_reports.into_iter().flatten().flatten());

        let listing = async {
            match names {
                Ok((nats, names)) if self.runs_all_consumers(&nats, &names, &responses).await => {
                    without_consumers(names)
                }
                Ok((nats, names)) => list_consumers(&nats, names, &responses).await,
                Err(err) => AssignedStreams::Unlisted(err.cause.to_string()),
            }
        };
        let mut selections = responses.selections_to_read();
        let rereading = async {
            let later = self.read_again_if_in_doubt(&responses).await;
            self.read_selections(&mut selections).await;
            later
        };
        let (assigned, later) = tokio::join!(listing, rereading);

        let mut inventory = StreamInventory::build(&responses, &assigned);
        // This stream exists for milliseconds, and must not be reported for having only one replica.
        inventory.streams.retain(|stream| stream.name != BOOTSTRAP_STREAM);
        inventory.nimsforest_node = {
            let observed = self.context.observed.borrow();
            observed.nimsforest.active_node(&self.context.settings, &observed.share)
        };

        if let Some(later) = &later {
            inventory.mark_unequal_counts(&responses, later);
        }
        inventory.count_failed_jobs(&responses, later.as_ref(), &selections);
        self.identify_transient_consumers(&mut inventory).await;
        (inventory, responses)
    }

    /// Returns whether `responses` are known to have every consumer of the `streams`, which saves one listing per stream.
    async fn runs_all_consumers(
        &self,
        nats: &NatsClient,
        streams: &[String],
        responses: &StreamServerResponses,
    ) -> bool {
        // One batch of listings takes less time than this check.
        if streams.len() <= MAX_CONCURRENT_LISTINGS {
            return false;
        }

        let check = async {
            for (account, running) in responses.count_consumers(streams)? {
                let nats = nats.in_account(&account).await.ok()?;
                // The meta leader also counts a consumer that failed to load (measured with 2.12.8 and 2.15.1).
                if nats.jetstream_request("INFO", &Value::Null).await.ok()?["consumers"] != running {
                    return None;
                }
            }

            // A consumer that a client has just deleted could make up for a missing one in those counts.
            let reader = self.connect_reader().await.ok()?;
            let peers = self.context.observed.borrow().share.peers();
            let mut checks = vec![reader.check_assignments(None)];
            for peer in &peers.peers {
                checks.push(reader.check_assignments(Some(peer)));
            }
            let results = try_join_all(checks).await.ok()?;
            Some(results.iter().all(|details| details.errors.is_empty()))
        };

        timeout(COUNT_TIMEOUT, check).await == Ok(Some(true))
    }

    /// Returns the name and the report of a witness, or `None` if there is no way to it.
    async fn read_witness(&self, name: &str) -> NatsResult<Option<(String, Jsz)>> {
        let reader = self.connect_reader().await?;
        let Some(system) = self.context.connect_system().await? else { return Ok(None) };
        if !reader.routed.contains(name) {
            return Ok(None);
        }
        Ok(Some((name.to_owned(), reader.request_jsz(&system, name).await?)))
    }

    /// Looks up the consumers that no responding server runs, so that the leftovers of clients do not count as data.
    async fn identify_transient_consumers(&self, inventory: &mut StreamInventory) {
        let has_unknown_consumer = inventory
            .streams
            .iter()
            .flat_map(|stream| &stream.consumers)
            .any(|consumer| consumer.settings.is_none());
        if !has_unknown_consumer {
            return;
        }
        let store_dir = self.context.settings.engine.data_dir.clone();
        let reading = tokio::task::spawn_blocking(move || MetaGroupLog::read(&store_dir));
        // Without the log, the consumers stay unknown, which errs on the side of the data.
        if let Ok(Ok(Ok(log))) = timeout(META_LOG_TIMEOUT, reading).await {
            log.identify_transient_consumers(inventory);
        }
    }

    /// Returns a second reading if one is needed to tell a diverged replica or a failed job from traffic.
    async fn read_again_if_in_doubt(&self, first: &StreamServerResponses) -> Option<StreamServerResponses> {
        if !first.has_unequal_counts() && !first.may_show_failed_jobs() {
            return None;
        }
        pause_between_readings().await;
        Some(self.read_servers(PHASE_TIMEOUT.saturating_sub(SECOND_READING_DELAY)).await)
    }

    /// Returns the mover in `slot`. If there is none, connects one with `options`, and with the system account if the
    /// servers have placement tags.
    pub async fn ensure_mover<'a>(
        &self,
        slot: &'a mut Option<ReplicaMover>,
        mut options: ReplicaMoverOptions,
    ) -> NatsResult<&'a mut ReplicaMover> {
        if let Some(mover) = slot {
            return Ok(mover);
        }
        if EngineProperties::of(&self.context.settings).has_placement_tags {
            options.system = self.context.connect_system().await?;
        }
        Ok(slot.insert(ReplicaMover::new(self.context.connect().await?, Arc::new(self.clone()), options)))
    }

    /// Asks the meta leader for the names of all streams, and returns them with the connection that was used.
    async fn list_streams(&self) -> NatsResult<(NatsClient, Vec<String>)> {
        let nats = self.connect().await?;
        let names = nats.stream_names().await?;
        Ok((nats, names))
    }

    /// Returns the shared client of the local server, or else a new one.
    pub(super) async fn connect(&self) -> NatsResult<NatsClient> {
        match self.shared_connections() {
            Some(shared) => Ok(self.context.with_accounts(shared.client)),
            None => self.context.connect().await,
        }
    }

    async fn read_servers(&self, time_limit: Duration) -> StreamServerResponses {
        self.read_servers_except(&BTreeSet::new(), time_limit).await
    }

    async fn read_servers_except(
        &self,
        skipped: &BTreeSet<String>,
        time_limit: Duration,
    ) -> StreamServerResponses {
        let mut peers = self.context.observed.borrow().share.peers().peers.clone();
        peers.retain(|peer| !skipped.contains(peer.id.as_str()));
        let started_at = Instant::now();
        let reader = timeout(time_limit, self.connect_reader()).await.unwrap_or_else(|_| Err(timed_out()));
        let remaining = time_limit.saturating_sub(started_at.elapsed());

        let local = (self.context.settings.node.to_string(), None);
        let nodes = peers.iter().map(|peer| (peer.id.to_string(), Some(peer))).chain([local]);
        let down = down_peers(&self.context.status_updates.borrow());
        let mut reads = Vec::new();
        for (node, peer) in nodes {
            let reader = &reader;
            let remaining = if down.contains(&node) { remaining.min(DOWN_PEER_TIMEOUT) } else { remaining };
            reads.push(async move {
                let result = match reader {
                    Ok(reader) => {
                        timeout(remaining, reader.read(peer)).await.unwrap_or_else(|_| Err(timed_out()))
                    }
                    Err(err) => Err(err.clone()),
                };
                (node, result)
            });
        }

        let node_ids = self.context.observed.borrow().share.peers().node_ids();
        let mut responses = StreamServerResponses::default();
        if let Ok(reader) = &reader {
            responses.routed_servers.clone_from(&reader.routed);
        }
        for (node_id, result) in join_all(reads).await {
            let (error, may_be_running) = match result {
                Ok(jsz) if jsz.disabled => ("JetStream is not enabled".to_owned(), false),
                Ok(mut jsz) => {
                    system::resolve_replica_names(&mut jsz, &node_ids);
                    responses.servers.insert(node_id, jsz);
                    continue;
                }
                Err(_) if down.contains(&node_id) && responses.routed_servers.contains(&node_id) => {
                    ("its machine does not answer".to_owned(), false)
                }
                Err(err) => {
                    let is_local = node_id == self.context.settings.node.as_str();
                    let is_routed = responses.routed_servers.contains(&node_id);
                    (err.cause.to_string(), reader.is_err() || is_local || is_routed)
                }
            };
            responses.unread_nodes.push(UnreadNode { node_id, error, may_be_running });
        }
        responses
    }

    /// Asks the servers why they do not run `object`, which has the form `STREAM` or `STREAM > CONSUMER`.
    pub(super) async fn find_cause(&self, inventory: &StreamInventory, object: &str) -> Option<String> {
        let reader = within_timeout(self.connect_reader()).await.ok()?;
        let peers = self.context.observed.borrow().share.peers();
        let mut checks = vec![reader.check_assignments(None)];
        for peer in &peers.peers {
            if inventory.has_read(peer.id.as_str()) {
                checks.push(reader.check_assignments(Some(peer)));
            }
        }
        let results = join_all(checks).await;
        // The server that has failed to create the object says the most about it.
        let causes = results.iter().flatten().filter_map(|details| details.cause(object));
        causes.max_by_key(|cause| cause.len()).map(str::to_owned)
    }

    /// Counts, for each account, the ingress servers that have served one of its MQTT clients. The others need no consumer
    /// of retained messages yet.
    pub(super) async fn count_mqtt_servers(&self, inventory: &StreamInventory) -> BTreeMap<String, usize> {
        let streams = inventory.streams.iter().filter(|stream| is_mqtt_stream(&stream.name));
        let mut counts: BTreeMap<_, _> =
            streams.map(|stream| (account_of(&stream.name).to_owned(), 0)).collect();
        if counts.is_empty() {
            return counts;
        }

        let Ok(reader) = within_timeout(self.connect_reader()).await else { return counts };
        let uses_global_account = self
            .context
            .observed
            .borrow()
            .share
            .cluster_record()
            .is_none_or(|record| !record.has_named_accounts);
        for (account, count) in &mut counts {
            let account =
                if uses_global_account && account == DEFAULT_ACCOUNT { GLOBAL_ACCOUNT } else { account };
            let mut queries = Vec::new();
            for server in &reader.routed {
                if inventory.node_ids().all(|node| node != server) {
                    queries.push(timeout(MQTT_QUERY_TIMEOUT, reader.serves_mqtt(server, account)));
                }
            }
            *count = join_all(queries).await.into_iter().filter(|answer| *answer == Ok(true)).count();
        }
        counts
    }

    /// Returns the clients of the ingress servers on the nodes in `responses`, by node id. One that does not answer is omitted.
    pub(super) async fn count_ingress_clients(
        &self,
        responses: &StreamServerResponses,
    ) -> BTreeMap<String, ConnectionUsage> {
        let mut servers = Vec::new();
        for node in responses.servers.keys() {
            let Ok(id) = node.parse() else { continue };
            let server = ingress_server_name(&id);
            if responses.routed_servers.contains(&server) {
                servers.push((node.clone(), server));
            }
        }

        let mut clients = BTreeMap::new();
        if servers.is_empty() {
            return clients;
        }
        let Ok(reader) = within_timeout(self.connect_reader()).await else { return clients };
        let Some(system) = &reader.system else { return clients };

        let mut queries = Vec::new();
        for (_, server) in &servers {
            queries.push(timeout(
                INGRESS_QUERY_TIMEOUT,
                reader.request::<Varz>(system, server, "VARZ", json!({})),
            ));
        }
        let answers = join_all(queries).await;
        for ((node, _), answer) in servers.iter().zip(answers) {
            if let Ok(Ok(varz)) = answer {
                clients.insert(node.clone(), varz.connection_usage());
            }
        }
        clients
    }

    /// Returns the `/varz` of this node's ingress server, if that responds.
    pub async fn read_ingress_varz(&self) -> Option<Value> {
        let reader = self.connect_reader().await.ok()?;
        let name = ingress_server_name(&self.context.settings.node);
        match ingress_monitor_address(&self.context.settings) {
            Some(address) => reader.monitor.complete_varz(address).await.ok(),
            None => reader.request(reader.system.as_ref()?, &name, "VARZ", json!({})).await.ok(),
        }
    }

    async fn connect_reader(&self) -> NatsResult<ServerStreamReader<'_>> {
        let settings = &*self.context.settings;
        let local_error = |cause: String| {
            NatsServerRequestError::new(
                "/routez",
                format!("the server of {} is unavailable: {cause}", settings.node),
            )
        };

        let (monitor, shared_system) = match self.shared_connections() {
            Some(shared) => (shared.monitor, Some(shared.system)),
            None => (MonitoringClient::new(PHASE_TIMEOUT).map_err(|err| local_error(err.to_string()))?, None),
        };
        let routez = monitor
            .routez(settings.listen.monitor)
            .await
            .map_err(|err| local_error(err.cause.to_string()))?;
        let routed: BTreeSet<_> = routez.routes.iter().map(|route| route.remote_name.clone()).collect();

        let system = match shared_system {
            None if EngineProperties::of(settings).has_system_user && !routed.is_empty() => {
                self.context.connect_system().await?
            }
            shared => shared,
        };
        Ok(ServerStreamReader { settings, monitor, system, routed, routez })
    }
}

impl ClusterObserver for StreamInventoryGatherer {
    fn inventory(&self) -> BoxFuture<'_, NatsResult<Arc<StreamInventory>>> {
        Box::pin(async { Ok(self.gather_with_witness().await) })
    }

    fn check_ready_for_replicas(&self) -> BoxFuture<'_, NatsResult<()>> {
        let observed = self.context.observed.borrow();
        // Only the failover of NimsForest drops the replica of a node that is down and will return.
        let servers = if EngineProperties::of(&self.context.settings).has_standby_server {
            observed.cluster.monitor_addresses(&self.context.settings, &observed.share)
        } else {
            Vec::new()
        };
        Box::pin(check_all_caught_up(servers))
    }
}

/// The connections through which the servers' `/jsz` is read.
struct ServerStreamReader<'a> {
    settings: &'a AgentSettings,
    monitor: MonitoringClient,
    /// The system account is preferred, because its requests travel over the encrypted routes. NimsForest's server has
    /// no user in it, so there the peers' monitoring ports are read instead.
    system: Option<NatsClient>,
    /// Names of the servers to which the local server has a route.
    routed: BTreeSet<String>,
    routez: Routez,
}

impl ServerStreamReader<'_> {
    /// Reads the server of `peer`, or the local one.
    async fn read(&self, peer: Option<&RegisteredNode>) -> NatsResult<Jsz> {
        const SUBJECT: &str = "$SYS.REQ.SERVER.PING.JSZ";
        let (server, address) = self.name_and_monitor_of(peer);
        // A request to a dead server would only time out.
        if peer.is_some() && !self.routed.contains(server) {
            return Err(NatsServerRequestError::new(SUBJECT, "there is no route to its server"));
        }

        let mut jsz: Jsz = match &self.system {
            None => self.monitor.jsz_with_consumers(address).await?,
            Some(system) => self.request_jsz(system, server).await?,
        };

        // Reading `/varz` too early would hide NimsForest's random port permanently. Routes start after that port.
        if EngineProperties::of(self.settings).has_placement_tags || !self.routed.is_empty() {
            let varz = match &self.system {
                None => self.monitor.varz(address).await,
                Some(system) => self.request(system, server, "VARZ", json!({})).await,
            }?;
            jsz.clients = varz.connection_usage();
            jsz.tags = varz.tags;
        }

        if jsz.streams > 0 && quirks::keeps_stale_voters(jsz.api.level) {
            for account in jsz.account_details.iter().map(|account| account.name.as_str()) {
                let raftz = match &self.system {
                    None => self.monitor.raftz(address, account).await,
                    Some(system) => self.request(system, server, "RAFTZ", json!({"account": account})).await,
                };
                // A server without a cluster has no Raft groups to report.
                jsz.raftz.extend(raftz.unwrap_or_default());
            }
        }
        Ok(jsz)
    }

    async fn request_jsz(&self, system: &NatsClient, server: &str) -> NatsResult<Jsz> {
        let options =
            json!({"accounts": true, "streams": true, "consumer": true, "config": true, "raft": true});
        self.request(system, server, "JSZ", options).await
    }

    /// Asks the server of `peer`, or the local one, to compare what it is assigned with what it runs.
    async fn check_assignments(&self, peer: Option<&RegisteredNode>) -> NatsResult<HealthzDetails> {
        let (server, address) = self.name_and_monitor_of(peer);
        match &self.system {
            None => self.monitor.healthz_details(address).await,
            Some(system) => self.request(system, server, "HEALTHZ", json!({"details": true})).await,
        }
    }

    fn name_and_monitor_of<'a>(&'a self, peer: Option<&'a RegisteredNode>) -> (&'a str, SocketAddr) {
        let local = (self.settings.node.as_str(), self.settings.listen.monitor);
        peer.map_or(local, |peer| (peer.id.as_str(), peer.monitor_addr()))
    }

    /// For its first MQTT client, a server subscribes to the session updates of the others and creates its consumer of
    /// retained messages (`mqttCreateAccountSessionManager` in its source). Only the subscription cannot get lost.
    async fn serves_mqtt(&self, server: &str, account: &str) -> bool {
        const SESSION_UPDATES: &str = "$MQTT.JSA.*.SP.*.*";
        let Some(system) = &self.system else { return false };
        let options =
            json!({"account": account, "subscriptions": true, "test": SESSION_UPDATES.replace('*', "x")});
        let subsz: Value = self.request(system, server, "SUBSZ", options).await.unwrap_or_default();
        let mut subscriptions = subsz["subscriptions_list"].as_array().into_iter().flatten();
        subscriptions.any(|subscription| subscription["subject"] == SESSION_UPDATES)
    }

    /// Reads a monitoring `endpoint` of the server called `server` through the system account.
    async fn request<T: DeserializeOwned>(
        &self,
        system: &NatsClient,
        server: &str,
        endpoint: &str,
        mut options: Value,
    ) -> NatsResult<T> {
        options["server_name"] = server.into();
        // Without this, the name `node-1` would also select `node-10`.
        options["exact_match"] = true.into();
        // Every server has to read a request to `PING`, so a server whose id is known is addressed directly.
        let subject =
            format!("$SYS.REQ.SERVER.{}.{endpoint}", self.routez.server_id(server).unwrap_or("PING"));
        system.request_monitoring(&subject, &options, PHASE_TIMEOUT).await
    }
}

/// Frees the cached inventory once nobody can reuse it. That of a large forest would be most of the agent's memory.
#[expect(clippy::disallowed_methods, reason = "the delay is the lifetime of the cached value")]
async fn expire(latest: Arc<Mutex<Option<CachedInventory>>>) {
    sleep(CACHE_TTL).await;
    latest.lock().await.take_if(|cached| cached.finished_at.elapsed() >= CACHE_TTL);
}

/// Returns the ids of the peers that the health probe reports as down.
fn down_peers(node_status: &NodeStatus) -> BTreeSet<String> {
    node_status.peers().filter(|peer| peer.is_down()).map(|peer| peer.node.clone()).collect()
}

#[expect(clippy::disallowed_methods, reason = "the comparison needs a minimum time between the readings")]
async fn pause_between_readings() {
    sleep(SECOND_READING_DELAY).await;
}

fn without_consumers(streams: Vec<String>) -> AssignedStreams {
    AssignedStreams::Listed(streams.into_iter().map(|name| (name, Vec::new())).collect())
}

/// Lists the consumers of all streams, because even a running server omits a consumer that it failed to load. An error
/// or a timeout keeps all stream names and the consumer names that have arrived.
async fn list_consumers(
    nats: &NatsClient,
    mut streams: Vec<String>,
    responses: &StreamServerResponses,
) -> AssignedStreams {
    responses.sort_doubtful_first(&mut streams);
    let mut consumers: BTreeMap<String, Vec<String>> =
        streams.iter().map(|name| (name.clone(), Vec::new())).collect();

    let started_at = Instant::now();
    let mut error = None;
    let mut not_found = BTreeSet::new();
    for batch in streams.chunks(MAX_CONCURRENT_LISTINGS) {
        let remaining = PHASE_TIMEOUT.saturating_sub(started_at.elapsed());
        if remaining.is_zero() {
            error = Some(timed_out());
            break;
        }

        let listings: Vec<_> =
            batch.iter().map(|stream| timeout(remaining, consumer_names(nats, stream))).collect();
        for (stream, result) in batch.iter().zip(join_all(listings).await) {
            match result.unwrap_or_else(|_| Err(timed_out())) {
                Ok(Some(names)) => {
                    consumers.insert(stream.clone(), names);
                }
                Ok(None) => {
                    not_found.insert(stream);
                }
                Err(err) => error = Some(err),
            }
        }
    }

    // The meta leader also denies knowing a stream that a server has failed to load, but keeps listing its name.
    if !not_found.is_empty() {
        let remaining = PHASE_TIMEOUT.saturating_sub(started_at.elapsed());
        match timeout(remaining, nats.stream_names()).await.unwrap_or_else(|_| Err(timed_out())) {
            Ok(listed) => consumers.retain(|name, _| !not_found.contains(name) || listed.contains(name)),
            Err(err) => error = Some(err),
        }
    }

    match error {
        Some(err) => AssignedStreams::PartlyListed(consumers, err.cause.to_string()),
        None => AssignedStreams::Listed(consumers),
    }
}

/// Returns the names of a stream's consumers, or `None` if the stream has just been deleted or has failed to load.
async fn consumer_names(nats: &NatsClient, stream: &str) -> NatsResult<Option<Vec<String>>> {
    let (nats, name) = nats.resolve(stream).await?;
    match nats.fetch_all_pages(&format!("CONSUMER.NAMES.{name}")).await {
        Err(err) if err.is(NatsApiErrorKind::StreamNotFound) => Ok(None),
        result => result.map(Some),
    }
}

async fn within_timeout<T>(requests: impl Future<Output = NatsResult<T>>) -> NatsResult<T> {
    timeout(PHASE_TIMEOUT, requests).await.unwrap_or_else(|_| Err(timed_out()))
}

fn timed_out() -> NatsServerRequestError {
    NatsServerRequestError::new("the stream inventory", NatsRequestErrorCause::TimedOut(PHASE_TIMEOUT))
}

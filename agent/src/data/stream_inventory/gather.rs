//! Builds an inventory from the servers' [reports](super::reports) and the meta leader's [names](super::listing), and
//! shares it among callers.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use forest_basics::wait::Poller;
use forest_core::nats::monitor::HealthzDetails;
use forest_core::streams::{AssignedStreams, StreamHealthReport, StreamInventory, StreamServerResponses};
use forest_jetstream::api::BOOTSTRAP_STREAM;
use forest_jetstream::client::NatsClient;
use forest_jetstream::error::NatsResult;
use forest_jetstream::monitor::MonitoringClient;
use futures::future::{join_all, try_join_all};
use serde_json::Value;
use tokio::sync::{Mutex, oneshot, watch};
use tokio::time::{sleep, timeout};

use super::listing::{MAX_CONCURRENT_LISTINGS, list_consumers, without_consumers};
use super::timeouts::{PHASE_TIMEOUT, within_timeout};
use crate::context::NodeContext;
use crate::servers::engine::EngineProperties;
use crate::servers::engine::store::meta_log::MetaGroupLog;

/// Timeout for reading the servers during a failover, which goes on without the reports that are late.
const REPLICA_READING_TIMEOUT: Duration = Duration::from_millis(500);
/// Pause between the two readings that confirm unequal counts or failed jobs. Followers apply a change within milliseconds.
const SECOND_READING_DELAY: Duration = Duration::from_millis(500);
/// Timeout for reading the meta group's log from the local disk.
const META_LOG_TIMEOUT: Duration = Duration::from_millis(500);
/// Timeout for counting the consumers, after which they are listed.
const COUNT_TIMEOUT: Duration = Duration::from_millis(500);
/// Time for which an inventory is reused, so that many callers put no more load on the servers than one.
const CACHE_TTL: Duration = Duration::from_secs(1);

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

    pub(super) fn shared_connections(&self) -> Option<LocalServerConnections> {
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

    /// Returns the shared client of the local server, or else a new one.
    pub(super) async fn connect(&self) -> NatsResult<NatsClient> {
        match self.shared_connections() {
            Some(shared) => Ok(self.context.with_accounts(shared.client)),
            None => self.context.connect().await,
        }
    }
}

/// Frees the cached inventory once nobody can reuse it. That of a large forest would be most of the agent's memory.
#[expect(clippy::disallowed_methods, reason = "the delay is the lifetime of the cached value")]
async fn expire(latest: Arc<Mutex<Option<CachedInventory>>>) {
    sleep(CACHE_TTL).await;
    latest.lock().await.take_if(|cached| cached.finished_at.elapsed() >= CACHE_TTL);
}

#[expect(clippy::disallowed_methods, reason = "the comparison needs a minimum time between the readings")]
async fn pause_between_readings() {
    sleep(SECOND_READING_DELAY).await;
}

impl StreamInventoryGatherer {
    /// Asks the meta leader for the names of all streams, and returns them with the connection that was used.
    async fn list_streams(&self) -> NatsResult<(NatsClient, Vec<String>)> {
        let nats = self.connect().await?;
        let names = nats.stream_names().await?;
        Ok((nats, names))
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
}

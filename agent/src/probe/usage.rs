//! Probes the JetStream usage of the local server. The stream list is cached, because it costs the server more than all
//! other probes.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use forest_core::health::JetStreamUsageReport;
use forest_core::nats_monitor::{Jsz, StreamDetail};

use crate::nats::monitor::MonitoringClient;
use crate::nats::usage;
use crate::node::EngineProbeResult;

/// Interval at which the stream list is refreshed while nothing changes.
const STREAM_REFRESH_INTERVAL: Duration = Duration::from_secs(10);

/// Collector of JetStream usage, with a cached stream list.
#[derive(Debug, Default)]
pub(super) struct JetStreamUsageProber {
    streams: Vec<StreamDetail>,
    /// Time of the last stream list query, with the server's pid, stream count and meta leader at that time.
    last_query: Option<(Instant, StreamListCacheKey)>,
}

#[derive(Debug, PartialEq, Eq)]
struct StreamListCacheKey {
    pid: Option<u32>,
    streams: u64,
    leader: Option<String>,
}

impl JetStreamUsageProber {
    /// Returns the usage report for the latest probe of the local server. Returns `None` if the probe failed, JetStream
    /// is disabled, or the server is not this node's.
    pub(super) async fn probe(
        &mut self,
        monitor: &MonitoringClient,
        address: SocketAddr,
        pid: Option<u32>,
        engine: Option<&EngineProbeResult>,
    ) -> Option<Arc<JetStreamUsageReport>> {
        let engine = engine?;
        let jsz = engine.jsz.as_ref().ok().filter(|jsz| !jsz.disabled)?;
        let node = engine.node.as_str();
        engine.varz.as_ref().ok().filter(|varz| varz.server_name == node)?;
        let key = cache_key(pid, jsz);
        // Bypass the cache while a stream has no leader, because an election takes seconds and callers are waiting for
        // it.
        let has_leader =
            |stream: &StreamDetail| stream.cluster.as_ref().is_none_or(|group| !group.leader.is_empty());
        let is_fresh = |(queried_at, cached_key): &(Instant, StreamListCacheKey)| {
            queried_at.elapsed() < STREAM_REFRESH_INTERVAL && *cached_key == key
        };
        if !self.last_query.as_ref().is_some_and(is_fresh) || !self.streams.iter().all(has_leader) {
            // A server may time out during an election. In that case keep reporting the previous list.
            match monitor.streams_without_config(address).await {
                Ok(streams) => self.streams = streams,
                Err(_) if self.last_query.as_ref().is_some_and(|(_, cached_key)| cached_key.pid == pid) => {}
                Err(_) => self.streams.clear(),
            }
            self.last_query = Some((Instant::now(), key));
        }
        Some(Arc::new(usage::usage_report(node, jsz, &self.streams)))
    }
}

fn cache_key(pid: Option<u32>, jsz: &Jsz) -> StreamListCacheKey {
    let leader = jsz.meta_cluster.as_ref().map(|meta| meta.leader.clone());
    StreamListCacheKey { pid, streams: jsz.streams, leader }
}

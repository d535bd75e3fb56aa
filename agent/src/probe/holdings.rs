//! Probes the JetStream usage of the local server. The stream list is cached, because it costs the server more than all
//! other probes.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use forest_core::health::JetStreamReport;

use crate::jetstream::holdings;
use crate::jetstream::monitor::{Held, Jsz, Monitor};
use crate::node::EngineObservation;

/// Interval at which the stream list is refreshed while nothing changes.
const PAUSE: Duration = Duration::from_secs(10);

/// The cached stream list.
#[derive(Debug, Default)]
pub(super) struct Holdings {
    streams: Vec<Held>,
    /// Time of the last query, with the server's pid, stream count and meta leader at that time.
    asked: Option<(Instant, Asked)>,
}

#[derive(Debug, PartialEq, Eq)]
struct Asked {
    pid: Option<u32>,
    streams: u64,
    leader: Option<String>,
}

impl Holdings {
    /// Returns the usage report for the latest probe of the local server. Returns `None` if the probe failed, JetStream
    /// is disabled, or the server is not this node's.
    pub(super) async fn look(
        &mut self,
        monitor: &Monitor,
        at: SocketAddr,
        pid: Option<u32>,
        engine: Option<&EngineObservation>,
    ) -> Option<Arc<JetStreamReport>> {
        let engine = engine?;
        let jsz = engine.jsz.as_ref().ok().filter(|jsz| !jsz.disabled)?;
        let node = engine.node.as_str();
        engine.varz.as_ref().ok().filter(|varz| varz.server_name == node)?;
        let now = asked(pid, jsz);
        // Bypass the cache while a stream has no leader, because an election takes seconds and callers are waiting for
        // it.
        let is_led = |stream: &Held| stream.group.as_ref().is_none_or(|group| !group.leader.is_empty());
        let is_known = |(at, before): &(Instant, Asked)| at.elapsed() < PAUSE && *before == now;
        if !self.asked.as_ref().is_some_and(is_known) || !self.streams.iter().all(is_led) {
            // A server may time out during an election. In that case keep reporting the previous list.
            match monitor.holdings(at).await {
                Ok(streams) => self.streams = streams,
                Err(_) if self.asked.as_ref().is_some_and(|(_, before)| before.pid == pid) => {}
                Err(_) => self.streams.clear(),
            }
            self.asked = Some((Instant::now(), now));
        }
        Some(Arc::new(holdings::report(node, jsz, &self.streams)))
    }
}

fn asked(pid: Option<u32>, jsz: &Jsz) -> Asked {
    let leader = jsz.meta_cluster.as_ref().map(|meta| meta.leader.clone());
    Asked { pid, streams: jsz.streams, leader }
}

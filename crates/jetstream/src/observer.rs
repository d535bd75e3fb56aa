//! The view of all servers that operations need in order to check their results.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use forest_basics::wait::Poller;
use forest_core::streams::StreamInventory;
use futures::future::BoxFuture;
use tokio::time::Instant;

use crate::error::NatsResult;

/// Time for which a server must be down before an operation gives up on it. An agent restarts a crashed server sooner.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(10);
const OUTAGE_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Pause between two inventories for each stream in them, while no node is down. In a large forest, frequent inventories
/// would slow the operation that they watch.
const PAUSE_PER_STREAM: Duration = Duration::from_millis(10);

/// Reads what each server itself reports. The JetStream API offers only a leader's view, in which a replica can be
/// current while it is still empty (measured with 2.12.8 and 2.15.1).
pub trait ClusterObserver: Debug + Send + Sync {
    /// Returns an inventory whose reading starts after this call.
    fn inventory(&self) -> BoxFuture<'_, NatsResult<Arc<StreamInventory>>>;
}

/// Waits until a node that is not `ignored` has been down for ten seconds, and returns a message that names it. A server
/// that only responds late is not down.
///
/// `known_streams` is the number of streams that the caller knows the forest to have or to get. With many streams, an outage
/// is noticed up to ten seconds after it began.
pub async fn wait_for_outage(
    observer: &dyn ClusterObserver,
    ignored: &[String],
    known_streams: usize,
) -> String {
    let mut streams = known_streams;
    let mut down_since = BTreeMap::new();
    loop {
        let interval = if down_since.is_empty() { idle_poll_interval(streams) } else { OUTAGE_POLL_INTERVAL };
        Poller::without_timeout(interval).pause().await;
        let Ok(inventory) = observer.inventory().await else { continue };
        streams = streams.max(inventory.streams.len());

        let mut previous = std::mem::take(&mut down_since);
        for node in &inventory.unread_nodes {
            if node.may_be_running || ignored.contains(&node.node_id) {
                continue;
            }
            let since = previous.remove(&node.node_id).unwrap_or_else(Instant::now);
            if since.elapsed() >= OUTAGE_TIMEOUT {
                return format!("{} stopped responding ({})", node.node_id, node.error);
            }
            down_since.insert(node.node_id.clone(), since);
        }
    }
}

fn idle_poll_interval(streams: usize) -> Duration {
    let pause = PAUSE_PER_STREAM.saturating_mul(streams.try_into().unwrap_or(u32::MAX));
    pause.clamp(OUTAGE_POLL_INTERVAL, OUTAGE_TIMEOUT)
}

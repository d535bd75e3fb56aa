//! Coalesces concurrent queries for the health of the whole forest, because each query costs every node a response.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use forest_basics::id::NodeId;
use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::agent_client::{ForestHealthSource, NodeHealth};

/// Time for which the result of querying every node's health is reused.
const CACHE_TTL: Duration = Duration::from_secs(1);

/// The response of each node by name, as returned by [`ForestHealthSource::query_all_nodes`].
pub(super) type HealthByNode = Arc<BTreeMap<NodeId, Option<NodeHealth>>>;

/// A shared query of every node's health that resolves to its completion time and result.
type SharedQuery = Shared<BoxFuture<'static, (Instant, HealthByNode)>>;

/// Cache that shares one query of every node's health among concurrent callers.
pub(super) struct ForestHealthCache {
    forest: Arc<dyn ForestHealthSource>,
    last_query: Mutex<Option<SharedQuery>>,
}

impl ForestHealthCache {
    pub(super) fn new(forest: Arc<dyn ForestHealthSource>) -> Self {
        Self { forest, last_query: Mutex::default() }
    }

    /// Returns the result of the forest health query that is in progress or has just completed, or else starts a new
    /// one.
    pub(super) async fn get(&self) -> HealthByNode {
        let requested_at = Instant::now();
        loop {
            let (finished_at, result) = self.current_query().await;
            // A query that all its callers abandoned appears unfinished until it is awaited again, so its result may be
            // stale.
            if finished_at + CACHE_TTL > requested_at {
                return result;
            }
        }
    }

    fn current_query(&self) -> SharedQuery {
        let mut last = self.last_query.lock();
        let is_reusable = |query: &SharedQuery| {
            query.peek().is_none_or(|(finished_at, _)| finished_at.elapsed() < CACHE_TTL)
        };
        match last.clone().filter(is_reusable) {
            Some(query) => query,
            None => last.insert(self.start_query()).clone(),
        }
    }

    /// Starts a query of every node's health in its own task, because the caller may disconnect before it completes.
    fn start_query(&self) -> SharedQuery {
        let future = self.forest.query_all_nodes();
        let task = tokio::spawn(async move {
            let result = future.await;
            (Instant::now(), Arc::new(result))
        });
        let query = task.map(|query| query.unwrap_or_else(|_| (Instant::now(), Arc::default())));
        query.boxed().shared()
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::disallowed_methods, reason = "the sleeps advance a paused clock")]

    use std::sync::atomic::{AtomicU32, Ordering};

    use futures::future::join_all;
    use tokio::time::{sleep, timeout};

    use super::*;

    fn node(number: u32) -> NodeId {
        format!("n{number}").parse().unwrap()
    }

    #[derive(Default)]
    struct QueryCountingHealthSource(AtomicU32);

    impl ForestHealthSource for QueryCountingHealthSource {
        fn query_all_nodes(&self) -> BoxFuture<'static, BTreeMap<NodeId, Option<NodeHealth>>> {
            let count = self.0.fetch_add(1, Ordering::Relaxed) + 1;
            async move {
                sleep(Duration::from_secs(2)).await;
                BTreeMap::from([(node(count), None)])
            }
            .boxed()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_callers_share_one_cluster_wide_health_query() {
        let cache = ForestHealthCache::new(Arc::new(QueryCountingHealthSource::default()));
        // A caller that gives up leaves its query running for the others.
        assert!(timeout(Duration::from_secs(1), cache.get()).await.is_err());
        let results = join_all((0..500).map(|_| cache.get())).await;
        assert!(results.iter().all(|result| result.contains_key(&node(1))));
        assert!(cache.get().await.contains_key(&node(1)));
        sleep(CACHE_TTL).await;
        assert!(cache.get().await.contains_key(&node(2)), "an expired result should trigger a new query");
    }

    #[tokio::test(start_paused = true)]
    async fn old_cluster_health_query_abandoned_by_its_caller_is_not_served_from_cache() {
        let cache = ForestHealthCache::new(Arc::new(QueryCountingHealthSource::default()));
        assert!(timeout(Duration::from_secs(1), cache.get()).await.is_err());
        sleep(Duration::from_secs(20)).await;
        assert!(cache.get().await.contains_key(&node(2)));
    }
}

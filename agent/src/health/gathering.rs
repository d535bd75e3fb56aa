//! Coalesces concurrent queries for the health of the whole forest, because each query costs every node a response.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use forest_core::health::HealthReport;
use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use tokio::time::Instant;

use crate::health::Forest;
use crate::node::EventRecord;

/// Time for which the result of a query is reused.
const FRESH: Duration = Duration::from_secs(1);

/// One node's health report and events.
#[derive(Debug, Clone)]
pub struct Told {
    pub report: HealthReport,
    /// The node's recent events, oldest first.
    pub events: Vec<EventRecord>,
}

/// The response of each node by name, as returned by [`Forest::gather`].
pub(super) type Gathered = Arc<BTreeMap<String, Option<Told>>>;

/// A shared query that resolves to its completion time and result.
type Running = Shared<BoxFuture<'static, (Instant, Gathered)>>;

/// Cache that shares one forest query among concurrent callers.
pub(super) struct Gathering {
    forest: Arc<dyn Forest>,
    last: Mutex<Option<Running>>,
}

impl Gathering {
    pub(super) fn new(forest: Arc<dyn Forest>) -> Self {
        Self { forest, last: Mutex::default() }
    }

    /// Returns the result of the query that is in progress or has just completed, or else starts a new one.
    pub(super) async fn join(&self) -> Gathered {
        let asked = Instant::now();
        loop {
            let (ended, found) = self.current().await;
            // A query that all its callers abandoned appears unfinished until it is awaited again, so its result may be
            // stale.
            if ended + FRESH > asked {
                return found;
            }
        }
    }

    fn current(&self) -> Running {
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        let serves = |running: &Running| running.peek().is_none_or(|(ended, _)| ended.elapsed() < FRESH);
        match last.clone().filter(serves) {
            Some(running) => running,
            None => last.insert(self.begin()).clone(),
        }
    }

    /// Starts a query in its own task, because the caller may disconnect before it completes.
    fn begin(&self) -> Running {
        let gathers = self.forest.gather();
        let gathered = tokio::spawn(async move {
            let found = gathers.await;
            (Instant::now(), Arc::new(found))
        });
        let ended = gathered.map(|ended| ended.unwrap_or_else(|_| (Instant::now(), Arc::default())));
        ended.boxed().shared()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use futures::future::join_all;
    use tokio::time::{sleep, timeout};

    use super::*;

    #[derive(Default)]
    struct Counting(AtomicU32);

    impl Forest for Counting {
        fn gather(&self) -> BoxFuture<'static, BTreeMap<String, Option<Told>>> {
            let count = self.0.fetch_add(1, Ordering::Relaxed) + 1;
            async move {
                sleep(Duration::from_secs(2)).await;
                BTreeMap::from([(count.to_string(), None)])
            }
            .boxed()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_callers_share_one_forest_query() {
        let gathering = Gathering::new(Arc::new(Counting::default()));
        // A caller that gives up leaves its query running for the others.
        assert!(timeout(Duration::from_secs(1), gathering.join()).await.is_err());
        let found = join_all((0..500).map(|_| gathering.join())).await;
        assert!(found.iter().all(|found| found.contains_key("1")));
        assert!(gathering.join().await.contains_key("1"));
        sleep(FRESH).await;
        assert!(gathering.join().await.contains_key("2"), "an expired result should trigger a new query");
    }

    #[tokio::test(start_paused = true)]
    async fn abandoned_forest_query_is_not_served_from_cache() {
        let gathering = Gathering::new(Arc::new(Counting::default()));
        assert!(timeout(Duration::from_secs(1), gathering.join()).await.is_err());
        sleep(Duration::from_secs(20)).await;
        assert!(gathering.join().await.contains_key("2"));
    }
}

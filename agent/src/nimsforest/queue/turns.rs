//! Keeps two batches out of the same component. Its log lines would not show which tree's event has failed.

use std::collections::BTreeMap;

use tokio::sync::{Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};

use crate::nimsforest::internals::wiring::{Reach, Wiring};
use crate::node::nimsforest::event_life::Suspicions;

/// The locks of one NimsForest process.
pub(super) struct Turns {
    /// The lock of each stage that follows a tree, by its label. They are taken in this order.
    stages: BTreeMap<String, Mutex<()>>,
    /// Shared by the open batches, and taken exclusively by one that must be alone.
    process: RwLock<()>,
}

/// The right to work on a batch.
#[expect(dead_code, reason = "the guards are only held")]
pub(super) enum Entry<'a> {
    Shared(RwLockReadGuard<'a, ()>),
    Alone(RwLockWriteGuard<'a, ()>),
}

impl Turns {
    pub(super) fn new(wiring: &Wiring) -> Self {
        let stages = wiring.subscribers().iter().map(|stage| (stage.label.clone(), Mutex::default()));
        Self { stages: stages.collect(), process: RwLock::default() }
    }

    /// Waits until a batch may begin. It is alone if the stages in `reach` are unknown, or if its `suspicions` need that.
    pub(super) async fn enter(&self, reach: &Reach, suspicions: Suspicions) -> Entry<'_> {
        if reach.stages().is_empty() || suspicions.needs_isolation() {
            return Entry::Alone(self.process.write().await);
        }
        Entry::Shared(self.process.read().await)
    }

    /// Waits until no other batch is in `reach`. The caller must have entered.
    pub(super) async fn take(&self, reach: &Reach) -> Vec<MutexGuard<'_, ()>> {
        let mut guards = Vec::new();
        for (label, lock) in &self.stages {
            if reach.subscribers().iter().any(|stage| stage.label == *label) {
                guards.push(lock.lock().await);
            }
        }
        guards
    }

    /// Calls `work` at a moment when no batch is in the stage with this `label`.
    pub(super) async fn between_batches<T>(&self, label: &str, work: impl FnOnce() -> T) -> T {
        let _entry = self.process.read().await;
        let _turn = self.stages[label].lock().await;
        work()
    }
}

#[cfg(test)]
mod tests {
    use forest_core::nimsforest::forest_yaml::ForestYaml;
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn only_trees_that_share_a_component_wait_for_each_other() {
        let config = "trees: {shop: {watches: shop, publishes: payment.completed}}";
        let wiring = Wiring::new(&ForestYaml::parse(config).unwrap());
        let turns = Turns::new(&wiring);
        let take = async |tree| {
            let reach = wiring.reach(tree);
            (turns.enter(&reach, Suspicions::default()).await, turns.take(&reach).await)
        };
        let is_free = |tree| take(tree).now_or_never().is_some();

        let _shop = take("river.shop").await;

        assert!(is_free("river.general.>") && !is_free("river.stripe.webhook") && !is_free("river.unknown"));
    }
}

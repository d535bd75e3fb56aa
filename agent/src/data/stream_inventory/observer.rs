//! Lets a replica mover observe the forest through the gatherer.

use std::sync::Arc;

use forest_core::streams::StreamInventory;
use forest_jetstream::error::NatsResult;
use forest_jetstream::mover::{ReplicaMover, ReplicaMoverOptions};
use forest_jetstream::observer::ClusterObserver;
use futures::future::BoxFuture;

use super::StreamInventoryGatherer;
use crate::servers::engine::EngineProperties;

impl StreamInventoryGatherer {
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
}

impl ClusterObserver for StreamInventoryGatherer {
    fn inventory(&self) -> BoxFuture<'_, NatsResult<Arc<StreamInventory>>> {
        Box::pin(async { Ok(self.gather_with_witness().await) })
    }
}

//! The view of all servers that operations need in order to check their results.

use std::fmt::Debug;
use std::sync::Arc;

use forest_core::streams::StreamInventory;
use futures::future::BoxFuture;

use crate::error::NatsServerRequestError;

/// Reads what each server itself reports. The JetStream API offers only a leader's view, in which a replica can be
/// current while it is still empty (measured with 2.12.8 and 2.15.1).
pub trait ClusterObserver: Debug + Send + Sync {
    /// Returns an inventory whose reading starts after this call.
    fn inventory(&self) -> BoxFuture<'_, Result<Arc<StreamInventory>, NatsServerRequestError>>;

    /// Fails while a server that has just returned could reuse an old Raft log for a new replica. See
    /// [`check_all_caught_up`](crate::monitor::check_all_caught_up).
    fn check_ready_for_replicas(&self) -> BoxFuture<'_, Result<(), NatsServerRequestError>> {
        Box::pin(async { Ok(()) })
    }
}

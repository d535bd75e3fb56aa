//! The time limit for each phase of an inventory.

use crate::context::NodeContext;
use crate::servers::engine::EngineProperties;
use crate::servers::engine::store::meta_log::MetaGroupLog;
use forest_basics::wait::Poller;
use forest_core::nats::monitor::HealthzDetails;
use forest_core::streams::{AssignedStreams, StreamHealthReport, StreamInventory, StreamServerResponses};
use forest_jetstream::api::BOOTSTRAP_STREAM;
use forest_jetstream::client::NatsClient;
use forest_jetstream::error::{NatsRequestErrorCause, NatsResult, NatsServerRequestError};
use forest_jetstream::monitor::MonitoringClient;
use futures::future::join_all;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Mutex, oneshot, watch};
use tokio::time::{sleep, timeout};

/// Timeout for reading the servers, and again for listing the consumers. Both together must stay below the five seconds
/// in which the health server has to respond.
pub(super) const PHASE_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn within_timeout<T>(requests: impl Future<Output = NatsResult<T>>) -> NatsResult<T> {
    timeout(PHASE_TIMEOUT, requests).await.unwrap_or_else(|_| Err(timed_out()))
}

pub(super) fn timed_out() -> NatsServerRequestError {
    NatsServerRequestError::new("the stream inventory", NatsRequestErrorCause::TimedOut(PHASE_TIMEOUT))
}

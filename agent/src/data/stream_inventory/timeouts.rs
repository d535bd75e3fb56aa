//! The time limit for each phase of an inventory.

use std::time::Duration;

use forest_jetstream::error::{NatsRequestErrorCause, NatsResult, NatsServerRequestError};
use tokio::time::timeout;

/// Timeout for reading the servers, and again for listing the consumers. Both together must stay below the five seconds
/// in which the health server has to respond.
pub(super) const PHASE_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn within_timeout<T>(requests: impl Future<Output = NatsResult<T>>) -> NatsResult<T> {
    timeout(PHASE_TIMEOUT, requests).await.unwrap_or_else(|_| Err(timed_out()))
}

pub(super) fn timed_out() -> NatsServerRequestError {
    NatsServerRequestError::new("the stream inventory", NatsRequestErrorCause::TimedOut(PHASE_TIMEOUT))
}

//! Retries an operation on a cluster that may be electing a leader or still starting.

use std::time::Duration;

use forest_basics::wait::Poller;

/// Timeout for one step. It is far longer than any step takes on a slow machine, so reaching it means that
/// the step hangs.
pub(crate) const STEP_TIMEOUT: Duration = Duration::from_secs(120);
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Repeats `attempt` until it succeeds. After two minutes, returns its last error with `goal` as context.
pub(crate) async fn retry<T, F>(goal: &str, attempt: impl FnMut() -> F) -> anyhow::Result<T>
where
    F: Future<Output = anyhow::Result<T>>,
{
    let result = Poller::new(STEP_TIMEOUT, RETRY_INTERVAL).until(attempt).await;
    result.map_err(|error| error.context(format!("timed out waiting for {goal}")))
}

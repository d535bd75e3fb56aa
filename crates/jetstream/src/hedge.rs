//! Hedged requests: a request is sent again while earlier attempts are still waiting for a response.
//!
//! Every server drops a request that arrives during a leader change, even if the next leader is elected milliseconds
//! later. Use this only for cheap, read-only requests.

use std::time::Duration;

use forest_basics::time::doubling_delay;
use futures::stream::{FuturesUnordered, StreamExt as _};
use tokio::time::timeout;

/// Delay before an unanswered request is sent a second time. It doubles for each further attempt.
const INITIAL_HEDGE_DELAY: Duration = Duration::from_millis(150);

/// Hedges a request: calls `send` again while earlier calls are pending, and returns the first result. `send` has its
/// own timeout, so the first call limits the total time.
pub async fn hedge_request<F: Future>(send: impl Fn() -> F) -> F::Output {
    let mut attempts = FuturesUnordered::new();
    let mut delay = INITIAL_HEDGE_DELAY;
    loop {
        attempts.push(send());
        if let Ok(Some(response)) = timeout(delay, attempts.next()).await {
            return response;
        }
        delay = doubling_delay(delay, 1, Duration::MAX);
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

    /// Simulates a server that drops requests for `drop_period`. Returns whether a response arrived, and the elapsed
    /// time.
    #[expect(clippy::disallowed_methods, reason = "the delay simulates a request timeout")]
    async fn run_against_dropping_server(drop_period: Duration) -> (bool, Duration) {
        let started_at = Instant::now();
        let send = || async {
            let is_received = started_at.elapsed() >= drop_period;
            if !is_received {
                sleep(REQUEST_TIMEOUT).await;
            }
            is_received
        };
        (hedge_request(send).await, started_at.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn dropped_request_is_resent_quickly_and_total_wait_is_limited_by_the_timeout() {
        assert_eq!(run_against_dropping_server(Duration::ZERO).await, (true, Duration::ZERO));
        assert_eq!(run_against_dropping_server(INITIAL_HEDGE_DELAY / 2).await, (true, INITIAL_HEDGE_DELAY));
        assert_eq!(run_against_dropping_server(REQUEST_TIMEOUT * 9).await, (false, REQUEST_TIMEOUT));
    }

    #[tokio::test(start_paused = true)]
    async fn delay_between_attempts_doubles() {
        for (drop_millis, answered_at) in [(1, 150), (151, 450), (451, 1050)] {
            let result = run_against_dropping_server(Duration::from_millis(drop_millis)).await;
            assert_eq!(result, (true, Duration::from_millis(answered_at)));
        }
    }
}

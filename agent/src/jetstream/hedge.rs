//! Hedged requests: a request is sent again while earlier attempts are still waiting for a response.
//!
//! Every server drops a request that arrives during a leader change, even if the next leader is elected milliseconds
//! later. Use this only for cheap, read-only requests.

use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use tokio::time::timeout;

/// Delay before the second attempt. It doubles for each further attempt.
const FIRST: Duration = Duration::from_millis(150);

/// Calls `send` repeatedly and returns the first result. `send` has its own timeout, so the first call limits the total
/// time.
pub async fn hedged<F: Future>(ask: impl Fn() -> F) -> F::Output {
    let (mut asked, mut pause) = (FuturesUnordered::new(), FIRST);
    loop {
        asked.push(ask());
        if let Ok(Some(answer)) = timeout(pause, asked.next()).await {
            return answer;
        }
        pause = pause.saturating_mul(2);
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    const DEADLINE: Duration = Duration::from_secs(2);

    /// Simulates a server that drops requests for `drop_period`. Returns whether a response arrived, and the elapsed
    /// time.
    async fn asked(dropped: Duration) -> (bool, Duration) {
        let begun = Instant::now();
        let ask = || async {
            let is_heard = begun.elapsed() >= dropped;
            if !is_heard {
                sleep(DEADLINE).await;
            }
            is_heard
        };
        (hedged(ask).await, begun.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn dropped_request_is_resent_quickly_and_total_wait_is_limited_by_the_timeout() {
        assert_eq!(asked(Duration::ZERO).await, (true, Duration::ZERO));
        assert_eq!(asked(FIRST / 2).await, (true, FIRST));
        assert_eq!(asked(DEADLINE * 9).await, (false, DEADLINE));
    }
}

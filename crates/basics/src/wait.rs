//! Polls for a condition that no event announces.
//!
//! Every wait checks at least once, even with a zero timeout, and gives up only after a check that ended past the
//! deadline. A check is never cancelled, so each request in it needs its own timeout.
//!
//! Clippy rejects `tokio::time::sleep` elsewhere. A timer that does not wait for a condition, such as a debounce delay,
//! says so in an `#[expect]` attribute.

use std::time::Duration;

use tokio::time::Instant;

/// The timing of one wait. The timeout starts when the poller is created.
///
/// Pass the check to [`until`](Self::until) if it only reads. If it updates state or can fail permanently, write a loop
/// that ends with [`pause_or`](Self::pause_or):
///
/// ```text
/// let poller = Poller::new(ELECTION_TIMEOUT, POLL_INTERVAL);
/// while fetch_leader(&mut client).await?.is_none() {
///     poller.pause_or(ElectionError::NoLeader).await?;
/// }
/// ```
#[derive(Debug, Clone, Copy)]
pub struct Poller {
    started_at: Instant,
    timeout: Duration,
    interval: Duration,
    progressed_at: Instant,
    most_remaining: usize,
    fewest_remaining: usize,
}

impl Poller {
    /// Starts a wait that pauses for `interval` between two checks and gives up after `timeout`.
    #[must_use]
    pub fn new(timeout: Duration, interval: Duration) -> Self {
        let now = Instant::now();
        Self {
            started_at: now,
            timeout,
            interval,
            progressed_at: now,
            most_remaining: 0,
            fewest_remaining: 0,
        }
    }

    /// Starts a wait that gives up at `deadline`, which may be shared with other waits.
    #[must_use]
    pub fn with_deadline(deadline: impl Into<Instant>, interval: Duration) -> Self {
        Self::new(deadline.into().saturating_duration_since(Instant::now()), interval)
    }

    /// Starts a wait that never gives up. The caller ends it by dropping its future.
    #[must_use]
    pub fn without_timeout(interval: Duration) -> Self {
        Self::new(Duration::MAX, interval)
    }

    /// Returns the same wait with another interval, for a caller that slows down or speeds up.
    #[must_use]
    pub fn with_interval(self, interval: Duration) -> Self {
        Self { interval, ..self }
    }

    /// Records that `count` objects are still awaited, and starts the timeout again if they are fewer than ever since
    /// their peak. A count that only goes up and down therefore does not prolong the wait.
    pub fn record_remaining(&mut self, count: usize) {
        if count > self.most_remaining {
            self.most_remaining = count;
            self.fewest_remaining = count;
        } else if count < self.fewest_remaining {
            self.fewest_remaining = count;
            self.record_progress();
        }
    }

    /// Starts the timeout again. The caller must ensure that its kind of progress cannot go on forever.
    pub fn record_progress(&mut self) {
        self.progressed_at = Instant::now();
    }

    /// Returns the time since the wait started.
    #[must_use]
    pub fn elapsed(self) -> Duration {
        self.started_at.elapsed()
    }

    /// Returns whether the deadline has passed.
    #[must_use]
    pub fn has_timed_out(self) -> bool {
        self.progressed_at.elapsed() >= self.timeout
    }

    /// Calls `check` until it succeeds, and returns its value.
    ///
    /// `check` is not an `AsyncFnMut`, because the compiler often cannot prove that the future of such a closure is
    /// `Send`, which spawned tasks require (<https://github.com/rust-lang/rust/issues/110338>).
    ///
    /// # Errors
    /// Returns the error of the last check if the wait times out.
    pub async fn until<T, E, F>(self, mut check: impl FnMut() -> F) -> Result<T, E>
    where
        F: Future<Output = Result<T, E>>,
    {
        loop {
            let reason = match check().await {
                Ok(value) => return Ok(value),
                Err(reason) => reason,
            };
            self.pause_or(reason).await?;
        }
    }

    /// Calls `condition` until it holds. Returns `false` if the wait times out.
    pub async fn until_true<F: Future<Output = bool>>(self, mut condition: impl FnMut() -> F) -> bool {
        while !condition().await {
            if !self.pause().await {
                return false;
            }
        }
        true
    }

    /// Pauses before the next check. Returns `false` immediately if the wait has timed out.
    #[expect(clippy::disallowed_methods, reason = "every polling loop sleeps here")]
    pub async fn pause(self) -> bool {
        if self.has_timed_out() {
            return false;
        }
        tokio::time::sleep(self.interval).await;
        true
    }

    /// Pauses before the next check. `reason` says why the last check did not end the wait.
    ///
    /// # Errors
    /// Returns `reason` immediately if the wait has timed out.
    pub async fn pause_or<E>(self, reason: E) -> Result<(), E> {
        if self.pause().await { Ok(()) } else { Err(reason) }
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Runs a check that succeeds from `ready_after` on. Both results hold the time of the last check in seconds.
    async fn poll(poller: Poller, ready_after: u64) -> Result<u64, u64> {
        let check = || async {
            let now = poller.elapsed().as_secs();
            if now >= ready_after { Ok(now) } else { Err(now) }
        };
        poller.until(check).await
    }

    #[tokio::test(start_paused = true)]
    async fn progress_prolongs_a_wait_and_a_count_that_goes_up_and_down_does_not() {
        let mut poller = Poller::new(3 * SECOND, SECOND);
        for count in [1, 9, 8, 7, 6, 5, 6, 5, 6, 5, 6, 5] {
            poller.record_remaining(count);
            if !poller.pause().await {
                break;
            }
        }
        assert_eq!(poller.elapsed().as_secs(), 8);
    }

    #[tokio::test(start_paused = true)]
    async fn wait_ends_at_the_first_successful_check() {
        assert_eq!(poll(Poller::new(10 * SECOND, 2 * SECOND), 0).await, Ok(0));
        assert_eq!(poll(Poller::new(10 * SECOND, 2 * SECOND), 3).await, Ok(4));
        assert_eq!(poll(Poller::without_timeout(SECOND).with_interval(600 * SECOND), 1).await, Ok(600));
    }

    #[tokio::test(start_paused = true)]
    async fn timed_out_wait_returns_the_reason_from_a_check_after_the_deadline() {
        let poller = Poller::new(5 * SECOND, 2 * SECOND);
        assert_eq!(poll(poller, 7).await, Err(6));
        assert_eq!(poller.elapsed(), 6 * SECOND, "no pause should follow the last check");
        assert_eq!(poll(Poller::with_deadline(Instant::now() + 4 * SECOND, SECOND), 7).await, Err(4));
    }

    #[tokio::test(start_paused = true)]
    async fn expired_wait_still_checks_once() {
        let poller = Poller::with_deadline(Instant::now() - SECOND, SECOND);
        assert!(poller.until_true(|| ready(true)).await);
        assert!(!poller.until_true(|| ready(false)).await);
        assert_eq!(poller.elapsed(), Duration::ZERO);
    }
}

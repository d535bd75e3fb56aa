//! Limits how much a verification asks of the servers at once, and how often it reports.

use std::time::{Duration, Instant};

use forest_core::streams::StreamContents;
use tokio::sync::{Semaphore, SemaphorePermit};

/// Maximum total size in bytes of the streams that are read at once. With five replicas, their messages stay below the
/// 64 MiB that a server keeps pending for one connection.
const BUDGET_BYTES: u32 = 8 << 20;
/// Maximum number of streams that are compared at once. A small one mostly waits for the meta leader to place its readers.
const MAX_CONCURRENT_STREAMS: u32 = 32;
/// Size of a deleted message in a server's list of them.
const DELETED_MESSAGE_BYTES: u64 = 8;
/// Ratio of a throttled comparison's pauses to its work.
const THROTTLE_FACTOR: u32 = 4;
/// Upper limit of such a pause. It is far below the time after which the servers delete an idle reader.
const MAX_THROTTLE_PAUSE: Duration = Duration::from_secs(5);
/// Minimum interval between two progress reports about the same step.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Admits streams to their comparison in the order in which they ask.
pub(super) struct WorkBudget(Semaphore);

impl WorkBudget {
    pub(super) fn new() -> Self {
        Self(Semaphore::new(BUDGET_BYTES as usize))
    }

    /// Waits until a stream with `contents` fits beside the others. Without `contents`, it gets the whole budget.
    pub(super) async fn admit(&self, contents: Option<StreamContents>) -> Option<SemaphorePermit<'_>> {
        let bytes = contents.map_or(u64::MAX, |contents| {
            contents.bytes.max(contents.deleted().saturating_mul(DELETED_MESSAGE_BYTES))
        });
        let share = u32::try_from(bytes).unwrap_or(u32::MAX);
        self.0.acquire_many(share.clamp(BUDGET_BYTES / MAX_CONCURRENT_STREAMS, BUDGET_BYTES)).await.ok()
    }
}

/// Prints the progress of one stream.
pub(super) struct VerificationProgress {
    print: fn(&str),
    prefix: String,
    printed_at: Instant,
}

impl VerificationProgress {
    pub(super) fn new(print: fn(&str), stream: &str, number: usize, total: usize) -> Self {
        let prefix = format!("{} ({number} of {total})", stream.replace(char::is_control, "?"));
        Self { print, prefix, printed_at: Instant::now() }
    }

    pub(super) fn announce(&mut self, message: &str) {
        (self.print)(&format!("{}: {message}", self.prefix));
        self.printed_at = Instant::now();
    }

    /// Prints `message` unless another one was printed recently.
    pub(super) fn update(&mut self, message: &str) {
        if self.printed_at.elapsed() >= PROGRESS_INTERVAL {
            self.announce(message);
        }
    }
}

/// Slows a comparison down in proportion to the time that its work takes, so it yields more on a busy forest.
pub(super) struct Throttle {
    /// The end of the last pause, or `None` if the comparison is not throttled.
    working_since: Option<Instant>,
}

impl Throttle {
    pub(super) fn new(is_throttled: bool) -> Self {
        Self { working_since: is_throttled.then(Instant::now) }
    }

    #[expect(clippy::disallowed_methods, reason = "the pause limits the load on the servers")]
    pub(super) async fn pause(&mut self) {
        if let Some(since) = &mut self.working_since {
            tokio::time::sleep((since.elapsed() * THROTTLE_FACTOR).min(MAX_THROTTLE_PAUSE)).await;
            *since = Instant::now();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn small_streams_share_the_budget_and_a_large_or_unknown_one_has_it_alone() {
        let sized = |bytes| Some(StreamContents { messages: 1, bytes, first_seq: 1, last_seq: 1 });
        let sparse = Some(StreamContents { messages: 2, bytes: 100, first_seq: 1, last_seq: 2_000_000 });

        for (contents, expected) in
            [(sized(100), 32), (sized(2 << 20), 4), (sized(1 << 40), 1), (sparse, 1), (None, 1)]
        {
            let budget = WorkBudget::new();
            let admitted: Vec<_> = std::iter::from_fn(|| budget.admit(contents).now_or_never()).collect();

            assert_eq!(admitted.len(), expected, "{contents:?}");
        }
    }
}

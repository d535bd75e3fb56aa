//! Finds out whether NimsForest has finished its work, before a planned stop.
//!
//! NimsForest acknowledges a message at once and queues the work in memory, so an empty `RIVER` proves nothing. Its
//! consumers are therefore paused, and it counts as idle once it has stopped writing to `HUMUS`. After a burst of 3,000
//! payments, that took 4 to 42 s.

use std::time::{Duration, Instant};

use forest_jetstream::client::NatsClient;
use forest_jetstream::error::NatsResult;
use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};

use super::streams::{self, HUMUS, RIVER, fetch_observers, request};

pub(super) const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// Number of consecutive unchanged samples after which NimsForest is idle, which takes at least a second. Counting
/// samples instead of time keeps a stall of the whole machine from looking like idleness.
const IDLE_SAMPLE_COUNT: u32 = 10;
/// Time without a write after which a NimsForest that had queued work is idle. A nim waits up to 5 s for each write to
/// `HUMUS`, so a slow disk or a lost response stalls its whole queue for that long.
const STALLED_WRITE_TIMEOUT: Duration = Duration::from_secs(6);
/// Time for which a consumer is paused. It exceeds the longest drain, and ends by itself if the agent is gone.
const PAUSE_DURATION: SignedDuration = SignedDuration::from_mins(2);

/// The counters that change while NimsForest works.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct NimsforestActivitySample {
    /// Whether all of NimsForest's consumers on `RIVER` were paused already.
    is_paused: bool,
    /// Number of messages delivered to this run of NimsForest.
    deliveries: u64,
    unacknowledged: u64,
    humus_last_seq: u64,
}

/// Decides from consecutive samples whether NimsForest is idle.
#[derive(Debug, Default)]
pub(super) struct NimsforestIdleDetector {
    previous: Option<NimsforestActivitySample>,
    unchanged_count: u32,
    /// The last sequence of `HUMUS` in the newest sample with paused consumers.
    humus_last_seq: Option<u64>,
    /// The last time at which `HUMUS` had grown although the consumers were paused, which shows queued work.
    last_queued_write_at: Option<Instant>,
}

impl NimsforestIdleDetector {
    /// Records the sample taken at `now`, or `None` if it could not be taken. Returns whether NimsForest is idle.
    ///
    /// Unacknowledged messages need not reach zero. They stay in `RIVER`, and NimsForest never acknowledges one that it
    /// cannot decode.
    pub(super) fn record(&mut self, sample: Option<NimsforestActivitySample>, now: Instant) -> bool {
        let sample = sample.filter(|sample| sample.is_paused);
        self.unchanged_count = if sample == self.previous { self.unchanged_count + 1 } else { 0 };
        self.previous = sample;
        let Some(sample) = sample else { return false };
        if self.humus_last_seq.replace(sample.humus_last_seq).is_some_and(|seq| seq != sample.humus_last_seq)
        {
            self.last_queued_write_at = Some(now);
        }
        let may_be_stalled = self.last_queued_write_at.is_some_and(|time| now < time + STALLED_WRITE_TIMEOUT);
        self.unchanged_count >= IDLE_SAMPLE_COUNT && !may_be_stalled
    }
}

/// Pauses those of NimsForest's consumers that still deliver, and samples its activity.
pub(super) async fn pause_and_sample(nats: &NatsClient) -> NatsResult<NimsforestActivitySample> {
    let observers = fetch_observers(nats).await?;
    let pause = json!({"pause_until": Timestamp::now() + PAUSE_DURATION});
    for observer in &observers {
        if !observer.paused {
            request(nats, &format!("CONSUMER.PAUSE.{RIVER}.{}", observer.name), &pause).await?;
        }
    }
    let humus = streams::fetch_stream(nats, HUMUS).await?;
    Ok(NimsforestActivitySample {
        is_paused: observers.iter().all(|observer| observer.paused),
        deliveries: observers.iter().map(|observer| observer.delivered.consumer_seq).sum(),
        unacknowledged: observers.iter().map(|observer| observer.num_ack_pending).sum(),
        humus_last_seq: humus.map_or(0, |stream| stream.last_seq),
    })
}

/// Resumes NimsForest's consumers, which a previous run of the agent may have paused for a stop that never came.
pub(super) async fn resume_observers(nats: &NatsClient) -> NatsResult<()> {
    for observer in fetch_observers(nats).await? {
        if observer.paused {
            request(nats, &format!("CONSUMER.PAUSE.{RIVER}.{}", observer.name), &Value::Null).await?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::iter::repeat_n;

    use super::*;

    const QUIET: NimsforestActivitySample =
        NimsforestActivitySample { is_paused: true, deliveries: 9, unacknowledged: 1, humus_last_seq: 5 };

    /// Returns the index of the first sample at which NimsForest counts as idle.
    fn first_idle(samples: impl IntoIterator<Item = Option<NimsforestActivitySample>>) -> Option<usize> {
        let mut detector = NimsforestIdleDetector::default();
        let start = Instant::now();
        samples
            .into_iter()
            .zip(0_u32..)
            .position(|(sample, index)| detector.record(sample, start + SAMPLE_INTERVAL * index))
    }

    #[test]
    fn nimsforest_with_queued_work_is_not_idle_while_a_write_stalls_for_five_seconds() {
        let at = |humus_last_seq| Some(NimsforestActivitySample { humus_last_seq, ..QUIET });
        let samples = [at(1)].into_iter().chain(repeat_n(at(2), 50)).chain(repeat_n(at(3), 100));
        assert_eq!(first_idle(samples), Some(111));
    }

    #[test]
    fn nimsforest_is_idle_only_after_ten_unchanged_samples_with_paused_consumers() {
        assert_eq!(first_idle(repeat_n(Some(QUIET), 30)), Some(10));
        let writing =
            (0..30).map(|humus_last_seq| Some(NimsforestActivitySample { humus_last_seq, ..QUIET }));
        assert_eq!(first_idle(writing), None);
        assert_eq!(
            first_idle(repeat_n(Some(NimsforestActivitySample { is_paused: false, ..QUIET }), 30)),
            None
        );
        assert_eq!(first_idle(repeat_n(None, 30)), None);
    }

    #[test]
    fn failed_sample_restarts_the_wait_for_idleness() {
        let samples = repeat_n(Some(QUIET), 9).chain([None]).chain(repeat_n(Some(QUIET), 30));
        assert_eq!(first_idle(samples), Some(20));
    }

    #[test]
    fn nimsforest_without_deliveries_is_drained_because_nims_also_take_work_from_core_nats() {
        let sample = NimsforestActivitySample { deliveries: 0, ..QUIET };
        assert_eq!(first_idle(repeat_n(Some(sample), 30)), Some(10));
    }
}

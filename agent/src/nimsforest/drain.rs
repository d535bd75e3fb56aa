//! Finds out whether NimsForest has finished its work, before a planned stop or a change of stream leaders.
//!
//! NimsForest acknowledges a message at once and queues the work in memory, so an empty `RIVER` proves nothing. Its
//! consumers are therefore paused, and it counts as idle once it has stopped writing to `HUMUS` and `KV_SOIL`. After a
//! burst of 3,000 payments, that took 4 to 42 s. Before a stop, its log must also show no busy component
//! ([`before_stop`]).

pub(super) mod before_stop;
pub(crate) mod remote;

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use forest_basics::wait::Poller;
use forest_jetstream::client::{CachedNatsClient, NatsClient};
use forest_jetstream::error::{NatsResult, NatsServerRequestError};
use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};

use super::streams::{self, HUMUS, RIVER, fetch_observers, request};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// Number of consecutive unchanged samples after which NimsForest is idle, which takes at least a second. Counting
/// samples instead of time keeps a stall of the whole machine from looking like idleness.
const IDLE_SAMPLE_COUNT: u32 = 10;
/// The same number while `decomposer` has unfinished messages. It covers [`STALLED_WRITE_TIMEOUT`].
const STALLED_DECOMPOSER_SAMPLE_COUNT: u32 = 60;
/// Time without a write after which a NimsForest that had queued work is idle. A nim waits up to 5 s for each write to
/// `HUMUS`, so a slow disk or a lost response stalls its whole queue for that long.
const STALLED_WRITE_TIMEOUT: Duration = Duration::from_secs(6);
/// Time for which a consumer is paused. The pause ends by itself if the agent is gone.
const PAUSE_DURATION: SignedDuration = SignedDuration::from_mins(2);
/// Interval at which a drain renews the pause.
const PAUSE_RENEWAL_INTERVAL: Duration = Duration::from_secs(30);
/// Time without a response after which a drain gives up. An election takes up to nine seconds.
const UNRESPONSIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// Length of the pause whose end wakes a consumer. It must reach the consumer's leader before it is over.
const WAKING_PAUSE_DURATION: SignedDuration = SignedDuration::from_millis(300);
/// Interval between attempts to resume the consumers. It exceeds [`WAKING_PAUSE_DURATION`].
const RESUME_INTERVAL: Duration = Duration::from_millis(500);
/// Number of those attempts that also wake consumers. One that miscounts its waiting messages would be paused without end.
const MAX_WAKING_ROUNDS: u32 = 6;

/// The reason why NimsForest is not known to be idle.
#[derive(Debug, thiserror::Error)]
pub(super) enum NimsforestDrainError {
    #[error("it was still working at the limit of {} s", .0.as_secs())]
    StillWorking(Duration),
    #[error("its streams could not be queried for {} s: {}", UNRESPONSIVE_TIMEOUT.as_secs(), .0)]
    Unresponsive(NatsServerRequestError),
}

/// The counters that change while NimsForest works.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct NimsforestActivitySample {
    /// Whether all of NimsForest's consumers on `RIVER` were paused already.
    is_paused: bool,
    /// Number of messages delivered to this run of NimsForest.
    deliveries: u64,
    unacknowledged: u64,
    humus_last_seq: u64,
    /// Number of messages in `HUMUS` that have yet to be written to `KV_SOIL`.
    decomposer_backlog: u64,
}

/// Decides from consecutive samples whether NimsForest is idle.
#[derive(Debug, Default)]
struct NimsforestIdleDetector {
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
    fn record(&mut self, sample: Option<NimsforestActivitySample>, now: Instant) -> bool {
        let sample = sample.filter(|sample| sample.is_paused);
        self.unchanged_count = if sample == self.previous { self.unchanged_count + 1 } else { 0 };
        self.previous = sample;
        let Some(sample) = sample else { return false };
        if self.humus_last_seq.replace(sample.humus_last_seq).is_some_and(|seq| seq != sample.humus_last_seq)
        {
            self.last_queued_write_at = Some(now);
        }
        let may_be_stalled = self.last_queued_write_at.is_some_and(|time| now < time + STALLED_WRITE_TIMEOUT);
        let required_count =
            if sample.decomposer_backlog == 0 { IDLE_SAMPLE_COUNT } else { STALLED_DECOMPOSER_SAMPLE_COUNT };
        self.unchanged_count >= required_count && !may_be_stalled
    }
}

/// The input of one NimsForest process: its consumers on `RIVER`.
pub(super) struct NimsforestInput {
    address: SocketAddr,
    client: CachedNatsClient,
    /// Time at which all consumers were last asked to pause.
    paused_at: Option<Instant>,
}

impl NimsforestInput {
    /// `address` is the client port of NimsForest's own server.
    pub(super) fn new(address: SocketAddr) -> Self {
        Self { address, client: CachedNatsClient::default(), paused_at: None }
    }

    /// Returns a connection to NimsForest's server. It is a new one if a request has timed out.
    pub(super) async fn connect(&mut self) -> NatsResult<NatsClient> {
        self.client.get_or_connect(self.address, None, CONNECT_TIMEOUT).await
    }

    /// Pauses NimsForest's input, and waits until it is idle. The input stays paused, also after an error.
    ///
    /// # Errors
    /// Fails if NimsForest still works after `limit`, or if no sample can be taken for [`UNRESPONSIVE_TIMEOUT`].
    pub(super) async fn pause_until_idle(&mut self, limit: Duration) -> Result<(), NimsforestDrainError> {
        let poller = Poller::new(limit, SAMPLE_INTERVAL);
        let mut detector = NimsforestIdleDetector::default();
        let mut last_response = Instant::now();

        loop {
            let sample = self.pause_and_sample().await;
            if detector.record(sample.as_ref().ok().copied(), Instant::now()) {
                return Ok(());
            }

            match sample {
                Ok(_) => last_response = Instant::now(),
                Err(err) if last_response.elapsed() >= UNRESPONSIVE_TIMEOUT => {
                    return Err(NimsforestDrainError::Unresponsive(err));
                }
                Err(_) => {}
            }
            poller.pause_or(NimsforestDrainError::StillWorking(limit)).await?;
        }
    }

    /// Resumes the input, and returns once it is seen to flow. The server confirms a request before it has applied it,
    /// and can still drop it.
    pub(super) async fn resume(&mut self) {
        let poller = Poller::without_timeout(RESUME_INTERVAL);
        let mut rounds = 0;

        loop {
            let may_wake = rounds < MAX_WAKING_ROUNDS;
            let requested = async { resume_observers(&self.connect().await?, may_wake).await }.await;
            match requested {
                Ok(0) => return,
                Ok(_) => rounds += 1,
                Err(err) => tracing::debug!(%err, "failed to resume NimsForest's consumers; retrying"),
            }
            poller.pause().await;
        }
    }

    /// Pauses those of NimsForest's consumers that still deliver or whose pause is due for renewal, and samples its activity.
    async fn pause_and_sample(&mut self) -> NatsResult<NimsforestActivitySample> {
        let nats = &self.connect().await?;
        let observers = fetch_observers(nats).await?;

        let is_renewal_due = self.paused_at.is_none_or(|time| time.elapsed() >= PAUSE_RENEWAL_INTERVAL);
        let pause = json!({"pause_until": Timestamp::now() + PAUSE_DURATION});
        for observer in &observers {
            if !observer.paused || is_renewal_due {
                request(nats, &format!("CONSUMER.PAUSE.{RIVER}.{}", observer.name), &pause).await?;
            }
        }
        if is_renewal_due {
            self.paused_at = Some(Instant::now());
        }

        let humus = streams::fetch_stream(nats, HUMUS).await?;
        let decomposer = streams::fetch_decomposer_info(nats).await?;
        Ok(NimsforestActivitySample {
            is_paused: observers.iter().all(|observer| observer.paused),
            deliveries: observers.iter().map(|observer| observer.delivered.consumer_seq).sum(),
            unacknowledged: observers.iter().map(|observer| observer.num_ack_pending).sum(),
            humus_last_seq: humus.map_or(0, |stream| stream.last_seq),
            decomposer_backlog: decomposer.map_or(0, |info| info.num_pending + info.num_ack_pending),
        })
    }
}

/// Resumes the paused consumers and, with `may_wake`, wakes those that leave messages waiting. Returns their number.
async fn resume_observers(nats: &NatsClient, may_wake: bool) -> NatsResult<usize> {
    let mut count = 0;
    for observer in fetch_observers(nats).await? {
        let is_asleep = observer.push_bound && observer.num_pending > 0 && observer.num_ack_pending == 0;
        let body = if observer.paused {
            Value::Null
        } else if is_asleep && may_wake {
            // In nats-server 2.12.3, a resumed consumer delivers nothing until another message arrives. Only a pause
            // that expires wakes it (`updatePauseState` in https://github.com/nats-io/nats-server/blob/v2.12.3/server/consumer.go).
            json!({"pause_until": Timestamp::now() + WAKING_PAUSE_DURATION})
        } else {
            continue;
        };

        request(nats, &format!("CONSUMER.PAUSE.{RIVER}.{}", observer.name), &body).await?;
        count += 1;
    }
    Ok(count)
}

#[cfg(test)]
mod tests {
    use std::iter::repeat_n;

    use super::*;

    const QUIET: NimsforestActivitySample = NimsforestActivitySample {
        is_paused: true,
        deliveries: 9,
        unacknowledged: 1,
        humus_last_seq: 5,
        decomposer_backlog: 0,
    };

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
    fn nimsforest_is_not_idle_while_the_decomposer_works_or_may_wait_for_a_write() {
        let with = |decomposer_backlog| Some(NimsforestActivitySample { decomposer_backlog, ..QUIET });
        let working = (1..=100).rev().map(with).chain(repeat_n(with(0), 30));
        assert_eq!(first_idle(working), Some(110));

        // A message that cannot be decoded stays in the backlog forever.
        assert_eq!(first_idle(repeat_n(with(1), 100)), Some(60));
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

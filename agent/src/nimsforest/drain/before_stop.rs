//! The drain before a planned stop. It keeps NimsForest's input paused while there is a request for that, and publishes
//! the progress. Unlike the wait before a change of leaders, it also counts the components that the log shows as busy.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use forest_basics::wait::Poller;
use forest_core::health::NimsforestDrainProgress;
use forest_host::supervisor::WorkByComponent;
use tokio::sync::watch;

use super::{
    NimsforestActivitySample, NimsforestIdleDetector, NimsforestInput, SAMPLE_INTERVAL,
    STALLED_WRITE_TIMEOUT, UNRESPONSIVE_TIMEOUT,
};
use crate::nimsforest::fence::nimsforest_pid;
use crate::node::ObservedNodeState;
use crate::servers::engine::lame_duck::is_alive;
use crate::servers::engine::nimsforest::logged_work::{busy_components, is_songbird};

/// Time without a line after which a songbird is idle, whatever its count says. It gives up on a reply after 30 s. The
/// count is too high if a leaf's end was logged before its beginning, or if lines were skipped.
const SONGBIRD_TIMEOUT: Duration = Duration::from_secs(35);
/// The name for the components that show their work only by writing to `HUMUS`.
const BUILT_IN_NIMS: &str = "the built-in nims";

/// Drains the process `pid` until it has exited or no request for that is left. The watchdog then has the input resumed.
pub(in crate::nimsforest) async fn drain_while_requested(
    observed: &watch::Receiver<ObservedNodeState>,
    pid: u32,
) {
    let nimsforest = observed.borrow().nimsforest.clone();
    let poller = Poller::without_timeout(SAMPLE_INTERVAL);
    let mut tracker = DrainTracker::new(nimsforest.work.logged(), Instant::now());
    let mut input = None;

    while !nimsforest.drain.end_if_unwanted(pid) {
        if !is_alive(pid) {
            return nimsforest.drain.end(pid);
        }
        if input.is_none() {
            let target = nimsforest.failover_status.client_target().filter(|target| target.pid == pid);
            input = target.map(|target| NimsforestInput::new(target.address));
        }

        let progress = if is_serving(&observed.borrow(), pid) {
            let sample = match &mut input {
                Some(input) => input.pause_and_sample().await.ok(),
                None => None,
            };
            tracker.record(sample, nimsforest.work.logged(), Instant::now())
        } else {
            // A process that is stopping or has never served has no work to finish.
            NimsforestDrainProgress { is_idle: true, ..NimsforestDrainProgress::default() }
        };
        nimsforest.drain.report(pid, progress);
        poller.pause().await;
    }
}

fn is_serving(observed: &ObservedNodeState, pid: u32) -> bool {
    observed.nimsforest.runs.serving_pid() == Some(pid) && nimsforest_pid(observed) == Some(pid)
}

/// Derives the progress of a drain from consecutive samples of the streams and the log. It does no I/O.
#[derive(Debug)]
struct DrainTracker {
    streams: NimsforestIdleDetector,
    progress: NimsforestDrainProgress,
    work: WorkByComponent,
    /// The time at which each component last began or ended a leaf. It is missing if that was before the drain.
    changed_at: BTreeMap<String, Instant>,
    humus_last_seq: Option<u64>,
    /// The last time at which `HUMUS` had grown.
    written_at: Option<Instant>,
    started_at: Instant,
    responded_at: Instant,
}

impl DrainTracker {
    fn new(work: WorkByComponent, now: Instant) -> Self {
        Self {
            streams: NimsforestIdleDetector::default(),
            progress: NimsforestDrainProgress::default(),
            work,
            changed_at: BTreeMap::new(),
            humus_last_seq: None,
            written_at: None,
            started_at: now,
            responded_at: now,
        }
    }

    /// Records the `sample` of the streams, or `None` if it could not be taken, and the logged `work` at `now`.
    fn record(
        &mut self,
        sample: Option<NimsforestActivitySample>,
        work: WorkByComponent,
        now: Instant,
    ) -> NimsforestDrainProgress {
        let finished = self.record_work(work, now) + self.record_writes(sample, now);

        let mut busy = busy_components(&self.work);
        busy.retain(|name| {
            let changed_at = self.changed_at.get(name).unwrap_or(&self.started_at);
            !is_songbird(name) || now < *changed_at + SONGBIRD_TIMEOUT
        });

        // A restart may be the cure for streams that do not respond, so only the log can delay it then.
        let is_unresponsive = now >= self.responded_at + UNRESPONSIVE_TIMEOUT;
        let are_streams_idle = self.streams.record(sample.filter(|_| busy.is_empty()), now);
        let is_idle = busy.is_empty() && (are_streams_idle || is_unresponsive);

        // The time for which the streams must be quiet is no stall, however short the operator's timeout is.
        let has_advanced = finished > 0 || busy.is_empty();
        if !is_idle && self.written_at.is_some_and(|time| now < time + STALLED_WRITE_TIMEOUT) {
            busy.push(BUILT_IN_NIMS.to_owned());
        }

        self.progress = NimsforestDrainProgress {
            is_idle,
            busy,
            finished: self.progress.finished + finished,
            steps: self.progress.steps + u64::from(has_advanced),
        };
        self.progress.clone()
    }

    /// Returns the number of leaves that busy components have finished since the previous call. A quick component with
    /// input from core NATS is rarely seen to be busy, and so does not hide the stall of another one.
    fn record_work(&mut self, work: WorkByComponent, now: Instant) -> u64 {
        let mut finished = 0;
        for (name, current) in &work {
            let previous = self.work.get(name).copied().unwrap_or_default();
            if *current != previous {
                self.changed_at.insert(name.clone(), now);
            }
            if previous.unfinished > 0 {
                finished += current.finished.saturating_sub(previous.finished);
            }
        }

        self.work = work;
        finished
    }

    /// Returns the number of writes to `HUMUS` since the previous sample.
    fn record_writes(&mut self, sample: Option<NimsforestActivitySample>, now: Instant) -> u64 {
        let Some(sample) = sample else { return 0 };
        self.responded_at = now;

        let previous = self.humus_last_seq.replace(sample.humus_last_seq).unwrap_or(sample.humus_last_seq);
        let writes = sample.humus_last_seq.saturating_sub(previous);
        if writes > 0 {
            self.written_at = Some(now);
        }
        writes
    }
}

#[cfg(test)]
mod tests {
    use forest_host::supervisor::LoggedWork;

    use super::*;

    const QUIET: NimsforestActivitySample = NimsforestActivitySample {
        is_paused: true,
        deliveries: 9,
        unacknowledged: 0,
        humus_last_seq: 5,
        decomposer_backlog: 0,
    };

    fn work(component: &str, unfinished: u64, finished: u64) -> WorkByComponent {
        [(component.to_owned(), LoggedWork { unfinished, finished })].into()
    }

    /// Returns the progress after each of `count` samples. `input` gets the index of the sample.
    fn track(
        count: u32,
        input: impl Fn(u64) -> (Option<NimsforestActivitySample>, WorkByComponent),
    ) -> Vec<NimsforestDrainProgress> {
        let start = Instant::now();
        let mut tracker = DrainTracker::new(input(0).1, start);

        let mut results = Vec::new();
        for index in 0..count {
            let (sample, work) = input(index.into());
            results.push(tracker.record(sample, work, start + SAMPLE_INTERVAL * index));
        }
        results
    }

    fn first_idle(results: &[NimsforestDrainProgress]) -> Option<usize> {
        results.iter().position(|progress| progress.is_idle)
    }

    #[test]
    fn nim_that_writes_to_no_stream_delays_the_stop_until_its_last_leaf() {
        let results =
            track(120, |index| (Some(QUIET), work("nim chat", (index < 90).into(), index.min(90) / 30)));

        assert_eq!(first_idle(&results), Some(100));
        assert_eq!(results[89].busy, ["nim chat"]);
        assert_eq!((results[89].finished, results[89].steps), (2, 2));
    }

    #[test]
    fn hung_nim_makes_no_progress_even_beside_a_quick_treehouse() {
        let results = track(1000, |index| {
            let mut components = work("nim chat", 1, 0);
            components.extend(work("treehouse beats", 0, index));
            (Some(QUIET), components)
        });

        assert_eq!(first_idle(&results), None);
        assert_eq!(results[999].steps, 0);
    }

    #[test]
    fn songbird_that_stays_silent_for_longer_than_a_reply_can_take_is_idle() {
        let results = track(400, |_| (Some(QUIET), work("songbird telegram", 1, 0)));

        assert_eq!(first_idle(&results), Some(360));
    }

    #[test]
    fn writes_to_humus_are_the_progress_of_the_built_in_nims() {
        let results = track(20, |humus_last_seq| {
            (Some(NimsforestActivitySample { humus_last_seq, ..QUIET }), WorkByComponent::new())
        });

        assert_eq!(results[19].busy, [BUILT_IN_NIMS]);
        assert_eq!(results[19].finished, 19);
    }

    #[test]
    fn unresponsive_streams_end_the_drain_unless_a_component_is_busy() {
        assert_eq!(first_idle(&track(200, |_| (None, WorkByComponent::new()))), Some(100));
        assert_eq!(first_idle(&track(200, |_| (None, work("nim chat", 1, 0)))), None);
    }
}

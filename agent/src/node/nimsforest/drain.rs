//! The requests to drain NimsForest, and the progress of that drain.
//!
//! A drain has no time limit of its own. NimsForest's input is paused for as long as a [`DrainRequest`] exists, and each
//! requester decides how long it waits. A requester that gives up or is cancelled therefore never leaves the input paused.

use std::time::Duration;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::health::NimsforestDrainProgress;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// Maximum duration of any wait for a drain. NimsForest's AI clients have no timeout, and its log is not trustworthy.
const MAX_DRAIN_DURATION: Duration = Duration::from_mins(15);
/// Interval at which a waiting requester is given the progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// How long a requester waits for NimsForest to become idle.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DrainLimits {
    without_progress: Duration,
    total: Duration,
}

impl DrainLimits {
    /// The limits of a shutdown and a rollback. With the supervisor's grace period, they stay below `TimeoutStopSec` of
    /// the agent's unit.
    pub const URGENT: Self =
        Self { without_progress: Duration::from_secs(60), total: Duration::from_secs(60) };
    /// The limits of a stop for which no command has given a timeout.
    pub const UNATTENDED: Self = Self::while_progressing(Duration::from_secs(60));

    /// Returns the limits that end a wait once NimsForest has made no progress for `timeout`.
    pub const fn while_progressing(timeout: Duration) -> Self {
        Self { without_progress: timeout, total: MAX_DRAIN_DURATION }
    }
}

#[derive(Debug, Default)]
struct Drain {
    pid: u32,
    request_count: usize,
    progress: NimsforestDrainProgress,
    /// Whether a requester has accepted the loss of the remaining work, so that nobody waits any longer.
    discards_work: bool,
    /// Whether the stop that follows the drain is under way.
    is_stopping: bool,
}

/// Handle of the drain of this node's NimsForest. Clones share the state.
#[derive(Debug, Clone, Default)]
pub struct NimsforestDrainHandle(watch::Sender<Option<Drain>>);

impl NimsforestDrainHandle {
    /// Keeps the input of the NimsForest process `pid` paused until the returned request is dropped.
    pub fn request(&self, pid: u32) -> DrainRequest {
        self.0.send_modify(|current| {
            current.take_if(|drain| drain.pid != pid);
            current.get_or_insert_with(|| Drain { pid, ..Drain::default() }).request_count += 1;
        });
        DrainRequest { handle: self.clone(), pid }
    }

    /// Requests a drain that ends with the stop of the process `pid`. Returns `None` if that was done before.
    pub fn request_for_stop(&self, pid: u32) -> Option<DrainRequest> {
        if self.is_stopping(pid) {
            return None;
        }
        let request = self.request(pid);
        self.update(pid, |drain| drain.is_stopping = true);
        Some(request)
    }

    /// Returns whether a planned stop of the process `pid` is under way.
    pub fn is_stopping(&self, pid: u32) -> bool {
        self.0.borrow().as_ref().is_some_and(|drain| drain.pid == pid && drain.is_stopping)
    }

    /// Returns the pid of the process that is being drained.
    pub fn draining_pid(&self) -> Option<u32> {
        self.0.borrow().as_ref().map(|drain| drain.pid)
    }

    /// Waits until [`Self::draining_pid`] meets `condition`.
    pub async fn wait_for_draining_pid(&self, condition: impl Fn(Option<u32>) -> bool) {
        // The wait cannot fail, because this handle keeps the channel open.
        let _ =
            self.0.subscribe().wait_for(|drain| condition(drain.as_ref().map(|it| it.pid))).await.map(drop);
    }

    /// Returns the progress of the current drain.
    pub fn progress(&self) -> Option<NimsforestDrainProgress> {
        self.0.borrow().as_ref().map(|drain| drain.progress.clone())
    }

    /// Returns whether a requester has accepted the loss of the remaining work.
    pub fn discards_work(&self) -> bool {
        self.0.borrow().as_ref().is_some_and(|drain| drain.discards_work)
    }

    /// Publishes the `progress` of the process `pid`. Only the task that performs the drain calls this.
    pub fn report(&self, pid: u32, progress: NimsforestDrainProgress) {
        self.update(pid, |drain| drain.progress = progress);
    }

    /// Ends the drain of the process `pid` if no request is left, and returns whether it has ended. The task that performs
    /// the drain calls this between its requests, so that none of them can pause the input afterwards.
    pub fn end_if_unwanted(&self, pid: u32) -> bool {
        self.0.send_if_modified(|current| current.take_if(|drain| drain.request_count == 0).is_some());
        self.draining_pid() != Some(pid)
    }

    /// Ends the drain of the process `pid`, which has exited, although requests may be left.
    pub fn end(&self, pid: u32) {
        self.0.send_if_modified(|current| current.take_if(|drain| drain.pid == pid).is_some());
    }

    fn update(&self, pid: u32, change: impl FnOnce(&mut Drain)) {
        self.0.send_modify(|current| {
            if let Some(drain) = current.as_mut().filter(|drain| drain.pid == pid) {
                change(drain);
            }
        });
    }
}

/// A request to keep the input of one NimsForest process paused.
#[derive(Debug)]
pub struct DrainRequest {
    handle: NimsforestDrainHandle,
    pid: u32,
}

impl DrainRequest {
    /// Waits until NimsForest is idle or gone, or until a requester has discarded its work. `note` receives a line about
    /// the progress every two seconds.
    ///
    /// # Errors
    /// Fails with `nimsforest_busy`, which names the busy components, when one of the `limits` is reached.
    pub async fn wait(&self, limits: DrainLimits, mut note: impl FnMut(String)) -> Result<(), Fault> {
        let mut updates = self.handle.0.subscribe();
        let started_at = Instant::now();
        let mut noted_at = started_at;
        let mut advanced_at = started_at;
        let mut steps = None;

        loop {
            let progress = match updates.borrow_and_update().as_ref() {
                Some(drain) if drain.pid == self.pid && !drain.progress.is_idle && !drain.discards_work => {
                    drain.progress.clone()
                }
                _ => return Ok(()),
            };

            let now = Instant::now();
            if steps.replace(progress.steps) != Some(progress.steps) {
                advanced_at = now;
            }
            if now >= started_at + limits.total {
                let seconds = limits.total.as_secs();
                return Err(busy_fault(&progress, &format!("is still working after {seconds} s")));
            }
            if now >= advanced_at + limits.without_progress {
                let seconds = limits.without_progress.as_secs();
                return Err(busy_fault(&progress, &format!("has made no progress for {seconds} s")));
            }
            if now >= noted_at + PROGRESS_INTERVAL {
                noted_at = now;
                note(progress.describe());
            }

            // The limits also apply if no task performs the drain, as after a panic.
            let deadline = (started_at + limits.total).min(advanced_at + limits.without_progress);
            let _ = timeout_at(deadline, updates.changed()).await;
        }
    }

    /// Waits like [`Self::wait`], and discards the remaining work at a limit.
    pub async fn wait_or_discard(&self, limits: DrainLimits) {
        if let Err(fault) = self.wait(limits, drop).await {
            tracing::warn!(pid = self.pid, cause = fault.message, "discarding NimsForest's remaining work");
            self.discard_work();
        }
    }

    /// Ends every wait for this drain, because the loss of the remaining work is accepted.
    pub fn discard_work(&self) {
        self.handle.update(self.pid, |drain| drain.discards_work = true);
    }

    /// Returns the components whose work a stop would discard now.
    pub fn busy_components(&self) -> Vec<String> {
        let drain = self.handle.0.borrow();
        let drain = drain.as_ref().filter(|drain| drain.pid == self.pid && drain.discards_work);
        drain.map(|drain| drain.progress.busy.clone()).unwrap_or_default()
    }
}

impl Drop for DrainRequest {
    fn drop(&mut self) {
        self.handle.update(self.pid, |drain| drain.request_count = drain.request_count.saturating_sub(1));
    }
}

fn busy_fault(progress: &NimsforestDrainProgress, problem: &str) -> Fault {
    let busy = match progress.busy.as_slice() {
        [] => String::new(),
        busy => format!(" (busy: {})", busy.join(", ")),
    };
    Fault::new(Reason::NimsforestBusy, format!("NimsForest {problem}{busy}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(10);
    const LIMITS: DrainLimits = DrainLimits::while_progressing(TIMEOUT);

    /// Reports that the nim `chat` finishes one event each second, and is idle after `count` of them.
    async fn finish_events(handle: &NimsforestDrainHandle, count: u64) {
        let mut ticks = tokio::time::interval(Duration::from_secs(1));
        for steps in 0..=count {
            ticks.tick().await;
            let busy = vec!["nim chat".to_owned()];
            handle
                .report(7, NimsforestDrainProgress { is_idle: steps == count, busy, finished: steps, steps });
        }
    }

    #[tokio::test(start_paused = true)]
    async fn wait_outlasts_its_timeout_while_the_work_progresses() {
        let handle = NimsforestDrainHandle::default();
        let request = handle.request(7);
        let mut notes = Vec::new();

        let (result, ()) =
            tokio::join!(request.wait(LIMITS, |note| notes.push(note)), finish_events(&handle, 180));

        assert_eq!(result, Ok(()));
        assert!(notes[0].ends_with("events done; busy: nim chat)"), "{notes:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn wait_for_a_stalled_component_fails_with_its_name() {
        let handle = NimsforestDrainHandle::default();
        let request = handle.request(7);
        handle.report(7, NimsforestDrainProgress { busy: vec!["nim chat".to_owned()], ..Default::default() });

        let fault = request.wait(LIMITS, drop).await.unwrap_err();

        assert_eq!(fault.message, "NimsForest has made no progress for 10 s (busy: nim chat)");
    }

    #[tokio::test(start_paused = true)]
    async fn endless_progress_reaches_the_total_limit() {
        for (limits, expected) in [(LIMITS, "after 900 s"), (DrainLimits::URGENT, "after 60 s")] {
            let handle = NimsforestDrainHandle::default();
            let request = handle.request(7);

            let (result, ()) = tokio::join!(request.wait(limits, drop), finish_events(&handle, 1000));

            assert!(result.unwrap_err().message.contains(expected));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn urgent_requester_ends_the_wait_of_a_patient_one() {
        let handle = NimsforestDrainHandle::default();
        let patient = handle.request(7);
        let urgent = handle.request(7);

        let (result, (), ()) = tokio::join!(
            patient.wait(LIMITS, drop),
            urgent.wait_or_discard(DrainLimits::URGENT),
            finish_events(&handle, 1000)
        );

        assert_eq!(result, Ok(()));
        assert_eq!(patient.busy_components(), ["nim chat"]);
    }

    #[test]
    fn drain_ends_with_its_last_request() {
        let handle = NimsforestDrainHandle::default();
        let first = handle.request(7);
        let second = handle.request_for_stop(7);
        assert!(handle.request_for_stop(7).is_none());

        drop(first);
        assert!(!handle.end_if_unwanted(7));

        drop(second);
        assert!(handle.end_if_unwanted(7));
        assert_eq!(handle.draining_pid(), None);
    }
}

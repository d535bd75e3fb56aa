//! Detects a server that keeps responding late.
//!
//! It counts stalls, because an average would hide them: a server that is frozen for most of the time responds at once
//! to all the probes in between. A stall counts when it ends, so a pause of any length is one stall.
//!
//! A slow health probe only starts the measurement. It cannot measure stalls itself, because it also waits for other
//! servers. An idle node sends no additional requests.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use forest_basics::wait::Poller;
use forest_jetstream::monitor::MonitoringClient;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

/// Pause between two requests of a measurement.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// Response time that counts as a stall. A server normally responds within a few milliseconds.
const STALL_THRESHOLD: Duration = Duration::from_secs(1);
/// Number of stalls at which a server is slow.
const SLOW_SERVER_STALLS: u32 = 5;
/// Time after the last stall at which all are forgotten.
const STALL_TTL: Duration = Duration::from_secs(15);

/// Measures the response times of one server process for as long as it shows stalls.
#[derive(Debug, Default)]
pub(super) struct ServerStallMonitor {
    tracker: watch::Sender<ServerStallTracker>,
    measurement: Option<AbortOnDropHandle<()>>,
}

impl ServerStallMonitor {
    /// Starts to measure the monitoring port at `address`, if a health probe of this `duration` may have met a stall.
    pub(super) fn record_probe(
        &mut self,
        duration: Duration,
        client: &MonitoringClient,
        address: SocketAddr,
    ) {
        if duration >= STALL_THRESHOLD && self.measurement.as_ref().is_none_or(AbortOnDropHandle::is_finished)
        {
            let task = tokio::spawn(measure(client.clone(), address, self.tracker.clone()));
            self.measurement = Some(AbortOnDropHandle::new(task));
        }
    }

    pub(super) fn has_recent_stall(&self) -> bool {
        self.tracker.borrow().has_recent_stall()
    }

    pub(super) fn is_slow(&self) -> bool {
        self.tracker.borrow().is_slow()
    }
}

/// Records response times until there has been no stall for [`STALL_TTL`].
async fn measure(client: MonitoringClient, address: SocketAddr, tracker: watch::Sender<ServerStallTracker>) {
    let poller = Poller::without_timeout(SAMPLE_INTERVAL);
    while poller.elapsed() < STALL_TTL || tracker.borrow().has_recent_stall() {
        let sent_at = Instant::now();
        let has_responded = client.healthz(address).await.is_ok();
        tracker.send_modify(|tracker| tracker.record(sent_at.elapsed(), has_responded, Instant::now()));
        poller.pause().await;
    }
}

/// The recent stalls of one server process.
#[derive(Debug, Default)]
struct ServerStallTracker {
    /// Whether a stall has begun and the server has not responded since.
    is_stalled: bool,
    count: u32,
    last_ended_at: Option<Instant>,
}

impl ServerStallTracker {
    /// Records a request that succeeded or failed at `now`, after `response_time`.
    fn record(&mut self, response_time: Duration, has_responded: bool, now: Instant) {
        if self.last_ended_at.is_some_and(|ended_at| now >= ended_at + STALL_TTL) {
            self.count = 0;
        }
        self.is_stalled |= response_time >= STALL_THRESHOLD;
        if self.is_stalled && has_responded {
            *self = Self { is_stalled: false, count: self.count.saturating_add(1), last_ended_at: Some(now) };
        }
    }

    fn has_recent_stall(&self) -> bool {
        self.count > 0
    }

    fn is_slow(&self) -> bool {
        self.count >= SLOW_SERVER_STALLS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Probes a server for three minutes with a timeout of 2 s, and returns the second and the new value of each change
    /// of the verdict. `is_frozen` takes the time in milliseconds.
    fn verdict_changes(is_frozen: impl Fn(u64) -> bool) -> Vec<(u64, bool)> {
        let start = Instant::now();
        let mut tracker = ServerStallTracker::default();
        let mut changes = Vec::new();
        let mut millis = 0;
        while millis < 180_000 {
            let response = (0..2000).find(|wait| !is_frozen(millis + wait));
            let wait = response.unwrap_or(2000);
            let was_slow = tracker.is_slow();
            tracker.record(
                Duration::from_millis(wait),
                response.is_some(),
                start + Duration::from_millis(millis + wait),
            );
            if tracker.is_slow() != was_slow {
                changes.push((millis / 1000, !was_slow));
            }
            millis += wait + 500;
        }
        changes
    }

    #[test]
    fn server_that_is_frozen_most_of_the_time_is_steadily_slow_until_soon_after_that_ends() {
        for phase in (0..3000).step_by(100) {
            let changes = verdict_changes(|millis| millis < 120_000 && (millis + phase) % 3000 < 2500);
            assert!(matches!(changes[..], [(..=30, true), (120..=137, false)]), "phase {phase}: {changes:?}");
        }
    }

    #[test]
    fn one_long_pause_rare_pauses_and_short_delays_do_not_make_a_server_slow() {
        assert_eq!(verdict_changes(|millis| millis < 50_000), []);
        assert_eq!(verdict_changes(|millis| millis % 25_000 < 6000), []);
        assert_eq!(verdict_changes(|millis| millis % 1000 < 900), []);
    }
}

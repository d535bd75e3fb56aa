//! Watchdog: detects a server that is still running but hung. It does no I/O. The caller supplies probe results and
//! times, and [`ServerHangWatchdog::detect_hang`] returns the result. A server counts as hung in these cases:
//!
//! - Neither its monitoring port nor its client port responds to repeated probes.
//! - Its store stays unusable after the disk was full or failed. No server version recovers from that on its own
//!   (measured). Versions 2.14 and later reject writes to the affected stream or disable JetStream.
//! - Its JetStream API cannot reach the meta leader that it follows, and reloading did not help.
//!
//! A slow server is not reported. Its monitoring port responds while it starts or loads a large store, and JetStream
//! counts as lost only if it was available before. Suspending the host or the agent does not trigger the watchdog
//! either. The gap between two probes counts for at most the maximum duration of a probe, and one late probe is never
//! enough.

use std::time::{Duration, Instant};

use forest_basics::time::doubling_delay;
use forest_jetstream::liveness::{LivenessProbeResult, PortProbeResult};

use crate::node::{DetectedServerHang, MAX_PROBE_DURATION, NatsServerHangKind};

/// Minimum number of consecutive failed probes before a server counts as hung.
const PROBE_FAILURE_THRESHOLD: u32 = 5;
/// Multiplier of the hang timeout for a server that has never responded.
const STARTUP_TIMEOUT_FACTOR: u32 = 10;
/// Multiplier of the hang timeout for when only JetStream is unavailable and the disk was not seen full. Large streams
/// take time.
const JETSTREAM_TIMEOUT_FACTOR: u32 = 5;
/// Time after which a server with JetStream unavailable counts as hung, if the disk was seen full.
const JETSTREAM_AFTER_FULL_DISK_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for which the disk must have free space again before a server with a failed store is restarted.
const INITIAL_RESTART_DELAY: Duration = Duration::from_secs(5);
/// Timeout for a server that cannot reach its meta leader. Such a server is reloaded every ten seconds, so several
/// reloads have failed by then.
const API_UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Server age below which the watchdog uses a shorter timeout for an unreachable JetStream API. Such a server has few
/// clients yet, and `plant` is waiting for it.
const NEW_SERVER_MAX_AGE: Duration = Duration::from_secs(60);
const NEW_SERVER_API_TIMEOUT: Duration = Duration::from_secs(25);
/// Number of ineffective server restarts for store failures after which no more are attempted unless the disk was full.
/// The disk itself is then presumably faulty.
const MAX_INEFFECTIVE_RESTARTS: u32 = 2;
/// Upper limit of the restart delay, which doubles with each process that had a store failure. The count of restarts is
/// reset after this long without a failure.
const MAX_RESTART_DELAY: Duration = Duration::from_hours(1);

/// Free space on a disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum FreeDiskSpaceLevel {
    /// The disk is full, so the next write may fail.
    Full,
    /// There is too little free disk space to restart the server.
    Low,
    /// There is enough free disk space, or the amount is unknown.
    #[default]
    Sufficient,
}

/// Tracks consecutive failed probes and their total duration.
#[derive(Debug, Default)]
struct ProbeFailureStreak {
    /// Whether a probe has ever succeeded.
    ever_succeeded: bool,
    failures: u32,
    since: Option<Instant>,
    duration: Duration,
    last_probe: Option<Instant>,
}

impl ProbeFailureStreak {
    fn record(&mut self, succeeded: bool, at: Instant) {
        let gap =
            self.last_probe.replace(at).map_or(Duration::ZERO, |last| at.saturating_duration_since(last));
        if succeeded {
            *self = Self { ever_succeeded: true, last_probe: self.last_probe, ..Self::default() };
            return;
        }
        if self.failures > 0 {
            self.duration += gap.min(MAX_PROBE_DURATION);
        }
        self.failures += 1;
        self.since.get_or_insert(at);
    }

    fn exceeds(&self, timeout: Duration) -> bool {
        self.failures >= PROBE_FAILURE_THRESHOLD && self.duration >= timeout
    }
}

/// State of the server process that the watchdog monitors for hangs.
#[derive(Debug, Default)]
struct HangMonitoredServerState {
    pid: u32,
    /// Whether the process was adopted from a previous agent, in which case its earlier responses are unknown.
    adopted: bool,
    /// Time of the first health probe of the server process, if this agent started it.
    first_probe: Option<Instant>,
    ports: ProbeFailureStreak,
    /// Whether the failed probes are certainly caused by the process and not by the network or a firewall.
    is_process_at_fault: bool,
    jetstream: ProbeFailureStreak,
    /// Probes of the JetStream API, which must reach the meta leader.
    api: ProbeFailureStreak,
    disk_was_full: bool,
    /// Time at which a failed store write was first confirmed.
    write_failed_at: Option<Instant>,
}

/// Watchdog that detects when one child process hangs.
#[derive(Debug, Default)]
pub(super) struct ServerHangWatchdog {
    /// Time for which a server may be unresponsive before it counts as hung (the `hung_after` setting).
    timeout: Duration,
    process: Option<HangMonitoredServerState>,
    space_available_since: Option<Instant>,
    /// Number of consecutive restarts for store or JetStream failures.
    restarts: u32,
    healthy_since: Option<Instant>,
    hang: Option<DetectedServerHang>,
}

impl ServerHangWatchdog {
    /// Creates a watchdog for a process that may be unresponsive for `timeout`. Zero means no limit.
    pub(super) fn new(timeout: Duration) -> Self {
        Self { timeout, ..Self::default() }
    }

    /// Sets the process to watch for hangs, or `None` if none is running.
    pub(super) fn set_process(&mut self, pid: Option<u32>, adopted: bool) {
        if self.process.as_ref().map(|process| process.pid) == pid {
            return;
        }
        if self.hang.take().is_some_and(|hang| hang.kind != NatsServerHangKind::Unresponsive) {
            self.restarts = self.restarts.saturating_add(1);
        }
        self.process =
            pid.map(|pid| HangMonitoredServerState { pid, adopted, ..HangMonitoredServerState::default() });
    }

    /// Records a probe result for the process `pid`.
    pub(super) fn record_probe(&mut self, pid: u32, liveness: LivenessProbeResult, at: Instant) {
        let Some(process) = self.process.as_mut().filter(|process| process.pid == pid) else { return };
        if !process.adopted {
            process.first_probe.get_or_insert(at);
        }
        process.ports.record(liveness.port_status == PortProbeResult::Responding, at);
        process.is_process_at_fault = match liveness.port_status {
            PortProbeResult::Responding => false,
            PortProbeResult::Unresponsive => true,
            // A process that has never responded may be listening on another port.
            PortProbeResult::Refused => process.is_process_at_fault || process.ports.ever_succeeded,
            PortProbeResult::Unreachable => process.is_process_at_fault,
        };
        if let Some(is_jetstream_up) = liveness.jetstream_available {
            process.jetstream.record(is_jetstream_up, at);
        }
    }

    /// Records whether the process `pid` can reach its meta leader. `is_reachable` is also `true` if it has no leader.
    pub(super) fn record_api_reachable(&mut self, pid: u32, is_reachable: bool, at: Instant) {
        if let Some(process) = self.process.as_mut().filter(|process| process.pid == pid) {
            process.api.record(is_reachable, at);
        }
    }

    /// Records that the disk or the process `pid` itself has shown a failed store write. A log line is not enough.
    pub(super) fn record_write_failure(&mut self, pid: u32, now: Instant) {
        if let Some(process) = self.process.as_mut().filter(|process| process.pid == pid) {
            process.write_failed_at.get_or_insert(now);
        }
    }

    /// Returns the pid of the watched process.
    pub(super) fn pid(&self) -> Option<u32> {
        self.process.as_ref().map(|process| process.pid)
    }

    /// Notes whether the store's disk is full at `now`, so that the watchdog knows since when it has had space again.
    pub(super) fn record_disk_space(&mut self, space: FreeDiskSpaceLevel, now: Instant) {
        match (space, &mut self.process) {
            (FreeDiskSpaceLevel::Full, Some(process)) => process.disk_was_full = true,
            (FreeDiskSpaceLevel::Sufficient, _) => drop(self.space_available_since.get_or_insert(now)),
            _ => {}
        }
        if space != FreeDiskSpaceLevel::Sufficient {
            self.space_available_since = None;
        }
    }

    /// Returns the hang, if the process is hung and a restart would help. Repeated calls report the same start time for
    /// the same hang.
    pub(super) fn detect_hang(&mut self, now: Instant) -> Option<DetectedServerHang> {
        let hang_kind = self.process.as_ref().and_then(|process| self.hang_kind(process, now));
        self.hang = match (hang_kind, &self.process) {
            (Some(kind), Some(HangMonitoredServerState { pid, .. })) => {
                self.healthy_since = None;
                let since = self.hang.map_or(now, |hang| hang.since);
                Some(DetectedServerHang { pid: *pid, kind, since })
            }
            _ => None,
        };
        let has_write_error = self.process.as_ref().is_some_and(|process| process.write_failed_at.is_some());
        if self.hang.is_none()
            && !has_write_error
            && *self.healthy_since.get_or_insert(now) + MAX_RESTART_DELAY <= now
        {
            self.restarts = 0;
        }
        self.hang
    }

    /// Returns whether JetStream became unavailable on a full disk that still has too little space.
    pub(super) fn is_stuck_on_full_disk(&self) -> bool {
        let is_stuck =
            |process: &HangMonitoredServerState| process.disk_was_full && process.jetstream.failures > 1;
        self.space_available_since.is_none() && self.process.as_ref().is_some_and(is_stuck)
    }

    fn hang_kind(&self, process: &HangMonitoredServerState, now: Instant) -> Option<NatsServerHangKind> {
        let has_responded = process.ports.ever_succeeded || process.adopted;
        let timeout = if has_responded { self.timeout } else { self.timeout * STARTUP_TIMEOUT_FACTOR };
        if !self.timeout.is_zero() && process.is_process_at_fault && process.ports.exceeds(timeout) {
            return Some(NatsServerHangKind::Unresponsive);
        }

        let restart_delay = doubling_delay(INITIAL_RESTART_DELAY, self.restarts, MAX_RESTART_DELAY);
        // A restart does not help while the disk has no free space.
        let space_available_since = self.space_available_since?;
        let has_delay_elapsed = |since: Option<Instant>| {
            since.is_some_and(|since| {
                now.saturating_duration_since(since.max(space_available_since)) >= restart_delay
            })
        };

        let had_jetstream = process.adopted || process.jetstream.ever_succeeded;
        let is_jetstream_down_for = |timeout| {
            had_jetstream && has_delay_elapsed(process.jetstream.since) && process.jetstream.exceeds(timeout)
        };
        let exceeded_long_timeout =
            !self.timeout.is_zero() && is_jetstream_down_for(self.timeout * JETSTREAM_TIMEOUT_FACTOR);
        if exceeded_long_timeout
            || (process.disk_was_full && is_jetstream_down_for(JETSTREAM_AFTER_FULL_DISK_TIMEOUT))
        {
            return Some(NatsServerHangKind::JetStreamUnavailable);
        }

        let age = |since: Instant| Some(since.saturating_duration_since(process.first_probe?));
        let is_new_server = process.api.since.and_then(age).is_some_and(|age| age < NEW_SERVER_MAX_AGE);
        let api_timeout = if is_new_server { NEW_SERVER_API_TIMEOUT } else { API_UNREACHABLE_TIMEOUT };
        if !self.timeout.is_zero()
            && self.restarts < MAX_INEFFECTIVE_RESTARTS
            && process.api.exceeds(api_timeout)
        {
            return Some(NatsServerHangKind::ApiUnreachable);
        }

        let restart_may_help = self.restarts < MAX_INEFFECTIVE_RESTARTS || process.disk_was_full;
        if restart_may_help && has_delay_elapsed(process.write_failed_at) {
            return Some(NatsServerHangKind::StoreFailed);
        }
        None
    }
}

#[cfg(test)]
mod tests;

//! Watchdog: detects a server that is still running but hung. It does no I/O. The caller supplies probe results and
//! times, and [`Vigil::ailment`] returns the result. A server counts as hung in these cases:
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

use crate::jetstream::signs::{Signs, Sound};
use crate::node::{Ailment, Illness, LONGEST_LOOK};

/// Minimum number of consecutive failed probes.
const LOOKS: u32 = 5;
/// Timeout multiplier for a process that has never responded.
const STARTING: u32 = 10;
/// Timeout multiplier for when only JetStream is unavailable and the disk was not seen full. Large streams take time.
const STORE: u32 = 5;
/// Timeout for an unavailable JetStream after the disk was seen full.
const STORE_AFTER_FULL: Duration = Duration::from_secs(10);
/// Time for which the disk must have free space again before a restart.
const CALM: Duration = Duration::from_secs(5);
/// Timeout for a server that cannot reach its meta leader. Such a server is reloaded every ten seconds, so several
/// reloads have failed by then.
const DEAF: Duration = Duration::from_secs(60);
/// Age below which the shorter timeout applies. Such a server has few clients yet, and `plant` is waiting for it.
const YOUNG: Duration = Duration::from_secs(60);
const DEAF_WHEN_YOUNG: Duration = Duration::from_secs(25);
/// Number of ineffective restarts after which no more are attempted unless the disk was full. The disk itself is then
/// presumably faulty.
const RENEWALS: u32 = 2;
/// Upper limit of the restart delay, which doubles with each process that had a store failure. The count of restarts is
/// reset after this long without a failure.
const LONGEST_CALM: Duration = Duration::from_hours(1);

/// Free space on a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Room {
    /// The next write may fail.
    Full,
    /// Too little to restart the server.
    Little,
    /// Enough, or unknown.
    Enough,
}

/// Tracks consecutive failed probes and their total duration.
#[derive(Debug, Default)]
struct Silence {
    /// Whether a probe has ever succeeded.
    spoke: bool,
    looks: u32,
    since: Option<Instant>,
    lasted: Duration,
    last: Option<Instant>,
}

impl Silence {
    fn look(&mut self, speaks: bool, at: Instant) {
        let gap = self.last.replace(at).map_or(Duration::ZERO, |last| at.saturating_duration_since(last));
        if speaks {
            *self = Self { spoke: true, last: self.last, ..Self::default() };
            return;
        }
        if self.looks > 0 {
            self.lasted += gap.min(LONGEST_LOOK);
        }
        self.looks += 1;
        self.since.get_or_insert(at);
    }

    fn lasts(&self, limit: Duration) -> bool {
        self.looks >= LOOKS && self.lasted >= limit
    }
}

/// State of the watched process.
#[derive(Debug, Default)]
struct Patient {
    pid: u32,
    /// Whether the process was adopted from a previous agent, in which case its earlier responses are unknown.
    adopted: bool,
    /// Time of the first probe, if this agent started the process.
    begun: Option<Instant>,
    ports: Silence,
    /// Whether the failed probes are certainly caused by the process and not by the network or a firewall.
    certain: bool,
    jetstream: Silence,
    leader: Silence,
    was_full: bool,
    /// Time at which the process first logged a failed write.
    complained: Option<Instant>,
}

/// Watchdog of one child process.
#[derive(Debug, Default)]
pub(super) struct Vigil {
    /// The `hung_after` setting.
    limit: Duration,
    patient: Option<Patient>,
    /// Most recent write error in the log, kept so that a line from a previous process is not attributed to a new one.
    line: Option<String>,
    /// Whether the log has been read before. Lines found on the first read predate this agent.
    has_read: bool,
    room_since: Option<Instant>,
    /// Number of consecutive restarts for store or JetStream failures.
    renewals: u32,
    calm_since: Option<Instant>,
    found: Option<Ailment>,
}

impl Vigil {
    /// Creates a watchdog for a process that may be unresponsive for `timeout`. Zero means no limit.
    pub(super) fn new(limit: Duration) -> Self {
        Self { limit, ..Self::default() }
    }

    /// Sets the process to watch, or `None` if none is running.
    pub(super) fn of(&mut self, pid: Option<u32>, adopted: bool) {
        if self.patient.as_ref().map(|patient| patient.pid) == pid {
            return;
        }
        if self.found.take().is_some_and(|ailment| ailment.illness != Illness::Silent) {
            self.renewals = self.renewals.saturating_add(1);
        }
        self.patient = pid.map(|pid| Patient { pid, adopted, ..Patient::default() });
    }

    /// Records a probe result for the process `pid`.
    pub(super) fn look(&mut self, pid: u32, seen: Signs, at: Instant) {
        let Some(patient) = self.patient.as_mut().filter(|patient| patient.pid == pid) else { return };
        if !patient.adopted {
            patient.begun.get_or_insert(at);
        }
        patient.ports.look(seen.sound == Sound::Heard, at);
        patient.certain = match seen.sound {
            Sound::Heard => false,
            Sound::Mute => true,
            // A process that has never responded may be listening on another port.
            Sound::Refused => patient.certain || patient.ports.spoke,
            Sound::Cut => patient.certain,
        };
        if let Some(there) = seen.jetstream {
            patient.jetstream.look(there, at);
        }
    }

    /// Records whether the process `pid` can reach its meta leader. `is_reachable` is also `true` if it has no leader.
    pub(super) fn hears(&mut self, pid: u32, hears: bool, at: Instant) {
        if let Some(patient) = self.patient.as_mut().filter(|patient| patient.pid == pid) {
            patient.leader.look(hears, at);
        }
    }

    /// Records the most recent log line that reports a failed write, if there is one.
    pub(super) fn read(&mut self, line: Option<&str>, now: Instant) {
        let is_first = !std::mem::replace(&mut self.has_read, true);
        let Some(line) = line.filter(|line| self.line.as_deref() != Some(*line)) else { return };
        self.line = Some(line.to_owned());
        if let Some(patient) = self.patient.as_mut().filter(|patient| !(is_first && patient.adopted)) {
            patient.complained.get_or_insert(now);
        }
    }

    /// Records a write failure that the process cannot log, because the log's disk is full too.
    pub(super) fn fails_unheard(&mut self, now: Instant) {
        if let Some(patient) = &mut self.patient {
            patient.complained.get_or_insert(now);
        }
    }

    /// Records the free disk space at `now`.
    pub(super) fn room(&mut self, room: Room, now: Instant) {
        match (room, &mut self.patient) {
            (Room::Full, Some(patient)) => patient.was_full = true,
            (Room::Enough, _) => drop(self.room_since.get_or_insert(now)),
            _ => {}
        }
        if room != Room::Enough {
            self.room_since = None;
        }
    }

    /// Returns the hang, if the process is hung and a restart would help. Repeated calls report the same start time for
    /// the same hang.
    pub(super) fn ailment(&mut self, now: Instant) -> Option<Ailment> {
        let illness = self.patient.as_ref().and_then(|patient| self.illness(patient, now));
        self.found = match (illness, &self.patient) {
            (Some(illness), Some(Patient { pid, .. })) => {
                self.calm_since = None;
                let since = self.found.map_or(now, |found| found.since);
                Some(Ailment { pid: *pid, illness, since })
            }
            _ => None,
        };
        let complains = self.patient.as_ref().is_some_and(|patient| patient.complained.is_some());
        if self.found.is_none() && !complains && *self.calm_since.get_or_insert(now) + LONGEST_CALM <= now {
            self.renewals = 0;
        }
        self.found
    }

    /// Returns whether JetStream became unavailable on a full disk that still has too little space.
    pub(super) fn is_stuck_on_full_disk(&self) -> bool {
        let stuck = |patient: &Patient| patient.was_full && patient.jetstream.looks > 1;
        self.room_since.is_none() && self.patient.as_ref().is_some_and(stuck)
    }

    fn illness(&self, patient: &Patient, now: Instant) -> Option<Illness> {
        let known = patient.ports.spoke || patient.adopted;
        let limit = if known { self.limit } else { self.limit * STARTING };
        if !self.limit.is_zero() && patient.certain && patient.ports.lasts(limit) {
            return Some(Illness::Silent);
        }
        let calm = CALM.saturating_mul(2u32.saturating_pow(self.renewals)).min(LONGEST_CALM);
        // A restart does not help while the disk has no free space.
        let room_since = self.room_since?;
        let is_calm = |since: Option<Instant>| {
            since.is_some_and(|since| now.saturating_duration_since(since.max(room_since)) >= calm)
        };
        let there = patient.adopted || patient.jetstream.spoke;
        let gone = |limit| there && is_calm(patient.jetstream.since) && patient.jetstream.lasts(limit);
        let long = !self.limit.is_zero() && gone(self.limit * STORE);
        if long || (patient.was_full && gone(STORE_AFTER_FULL)) {
            return Some(Illness::JetStreamGone);
        }
        let age = |since: Instant| Some(since.saturating_duration_since(patient.begun?));
        let is_young = patient.leader.since.and_then(age).is_some_and(|age| age < YOUNG);
        let deaf = if is_young { DEAF_WHEN_YOUNG } else { DEAF };
        if !self.limit.is_zero() && self.renewals < RENEWALS && patient.leader.lasts(deaf) {
            return Some(Illness::Deaf);
        }
        let helps = self.renewals < RENEWALS || patient.was_full;
        (helps && is_calm(patient.complained)).then_some(Illness::StoreFailed)
    }
}

#[cfg(test)]
mod tests;

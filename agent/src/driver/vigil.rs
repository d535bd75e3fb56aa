//! Is a child of no use any more, although its process lives? Pure: looks and times come in, [`Vigil::ailment`] judges.
//!
//! - It is silent: neither its monitoring nor its client port says anything, again and again.
//! - Its store stays dead after the disk was full or failed, which no server of any version mends by itself (measured):
//!   2.14 and later take nothing into such a stream, or switch JetStream off.
//! - Its JetStream API cannot reach the meta leader that it follows, and reloading it did not help.
//!
//! Nothing is said of one that is slow: while a server starts or reads a large store its monitoring port answers, and
//! JetStream counts as gone only where it was there. Nor does a machine that slept, or this agent, make anybody silent:
//! a gap between two looks counts for no more than a look may last, and one late look is none.

use std::time::{Duration, Instant};

use crate::jetstream::signs::{Signs, Sound};
use crate::node::{Ailment, Illness, LONGEST_LOOK};

/// Fewer looks in a row show nothing.
const LOOKS: u32 = 5;
/// One that has not answered yet has so many times as long.
const STARTING: u32 = 10;
/// JetStream alone may be silent for so many times as long, where the disk was not seen full: large streams take time.
const STORE: u32 = 5;
/// The same where it was.
const STORE_AFTER_FULL: Duration = Duration::from_secs(10);
/// For so long there has to be room again.
const CALM: Duration = Duration::from_secs(5);
/// A server that is deaf to its leader is reloaded every ten seconds: by then some of these did not help.
const DEAF: Duration = Duration::from_secs(60);
/// One that became so within its first minute has few clients yet, and whoever plants the forest waits for it.
const YOUNG: Duration = Duration::from_secs(60);
const DEAF_WHEN_YOUNG: Duration = Duration::from_secs(25);
/// After so many that did not help, no other is tried unless the disk was full: it is ill itself.
const RENEWALS: u32 = 2;
/// Doubled with each process that ailed of its store, and forgotten after so long without.
const LONGEST_CALM: Duration = Duration::from_hours(1);

/// How much room the disk has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Room {
    /// The next write may fail.
    Full,
    /// Too little to begin anew with.
    Little,
    /// Enough, or nobody can tell.
    Enough,
}

/// How long something has said nothing, by looks that came one after the other.
#[derive(Debug, Default)]
struct Silence {
    /// It has spoken before.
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

/// One process.
#[derive(Debug, Default)]
struct Patient {
    pid: u32,
    /// It was there before this agent: nobody knows what it has answered.
    adopted: bool,
    /// When it was looked at first, if this agent has started it.
    begun: Option<Instant>,
    ports: Silence,
    /// The silence is its own, and not of something between.
    certain: bool,
    jetstream: Silence,
    leader: Silence,
    was_full: bool,
    /// When a line of its own first said that a write failed.
    complained: Option<Instant>,
}

/// The watch over one child.
#[derive(Debug, Default)]
pub(super) struct Vigil {
    /// `hung_after`.
    limit: Duration,
    patient: Option<Patient>,
    /// The latest complaint; what stands in the log when a process begins is not of it.
    line: Option<String>,
    /// What stood in the log when this agent began is of before.
    has_read: bool,
    room_since: Option<Instant>,
    /// How many processes in a row were replaced for their store.
    renewals: u32,
    calm_since: Option<Instant>,
    found: Option<Ailment>,
}

impl Vigil {
    /// Over a child that may be silent for `limit`; zero: for ever.
    pub(super) fn new(limit: Duration) -> Self {
        Self { limit, ..Self::default() }
    }

    /// This process runs now, or none.
    pub(super) fn of(&mut self, pid: Option<u32>, adopted: bool) {
        if self.patient.as_ref().map(|patient| patient.pid) == pid {
            return;
        }
        if self.found.take().is_some_and(|ailment| ailment.illness != Illness::Silent) {
            self.renewals = self.renewals.saturating_add(1);
        }
        self.patient = pid.map(|pid| Patient { pid, adopted, ..Patient::default() });
    }

    /// One look at the process `pid`.
    pub(super) fn look(&mut self, pid: u32, seen: Signs, at: Instant) {
        let Some(patient) = self.patient.as_mut().filter(|patient| patient.pid == pid) else { return };
        if !patient.adopted {
            patient.begun.get_or_insert(at);
        }
        patient.ports.look(seen.sound == Sound::Heard, at);
        patient.certain = match seen.sound {
            Sound::Heard => false,
            Sound::Mute => true,
            // One that never answered may listen elsewhere.
            Sound::Refused => patient.certain || patient.ports.spoke,
            Sound::Cut => patient.certain,
        };
        if let Some(there) = seen.jetstream {
            patient.jetstream.look(there, at);
        }
    }

    /// Does the process `pid` hear the leader that it follows, as far as it follows one?
    pub(super) fn hears(&mut self, pid: u32, hears: bool, at: Instant) {
        if let Some(patient) = self.patient.as_mut().filter(|patient| patient.pid == pid) {
            patient.leader.look(hears, at);
        }
    }

    /// The latest line that tells of a write that failed, if there is one at `now`.
    pub(super) fn read(&mut self, line: Option<&str>, now: Instant) {
        let is_first = !std::mem::replace(&mut self.has_read, true);
        let Some(line) = line.filter(|line| self.line.as_deref() != Some(*line)) else { return };
        self.line = Some(line.to_owned());
        if let Some(patient) = self.patient.as_mut().filter(|patient| !(is_first && patient.adopted)) {
            patient.complained.get_or_insert(now);
        }
    }

    /// Its writes fail, and its log has no room for the line that would say so.
    pub(super) fn fails_unheard(&mut self, now: Instant) {
        if let Some(patient) = &mut self.patient {
            patient.complained.get_or_insert(now);
        }
    }

    /// How much room there is at `now`.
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

    /// Is it of no use, and would another be? The same process ails since the same moment, however often it is asked.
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

    /// Is the disk full, and JetStream gone of it without a word?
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
        // On a disk without room another would fare no better.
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

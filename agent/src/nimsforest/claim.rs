//! The leader lease, which determines the node that may run NimsForest. It is stored in a stream that the agents share.
//!
//! ```text
//!   the holder    renews every 2 s ── no response for 15 s ──► stops its NimsForest
//!   other nodes   watch the message ── unchanged for 20 s ──► one of them acquires the lease, with the next term
//! ```
//!
//! Every write states the sequence number that it expects to follow, so only one of several competing nodes succeeds.
//! Wall clocks are not used. The holder counts from just before it sent its last acknowledged renewal, and the others
//! count from when they first saw that renewal, each with its own boot-time clock. The holder therefore stops
//! NimsForest five seconds before another node may start it. That margin is needed because NimsForest itself is unaware
//! of the lease.
//!
//! [`Tenure`] does no I/O. [`ledger`] reads and writes the stream.

use std::time::Duration;

use serde::{Deserialize, Serialize};

pub mod ledger;

/// Lease duration: the time without a renewal after which another node may acquire the lease.
pub const TERM: Duration = Duration::from_secs(20);
/// Safety margin: the holder stops NimsForest this long before the lease expires.
pub const MARGIN: Duration = Duration::from_secs(5);
/// Interval between renewals.
pub const RENEWAL: Duration = Duration::from_secs(2);
/// Age after which a lease that was read counts as unknown.
const STALE: Duration = Duration::from_secs(6);

/// The leader lease as it is stored in the stream.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Claim {
    /// The node that may run NimsForest. It is empty if the lease was released.
    pub holder: String,
    /// Incremented each time the lease is acquired.
    pub term: u64,
    /// The previous holder, if it was another node. Leftover connections to it are closed.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub before: String,
    /// The successor that should acquire a released lease.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub heir: String,
    /// Disables failover: the lease does not expire while the holder is a node of the forest. It is set with fewer than
    /// three nodes, because they cannot distinguish a dead holder from a network partition.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub alone: bool,
    /// A node that the others should make meta leader once, because a new leader snapshots the meta group's state.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub lead: String,
}

/// A lease that was read, with its stream sequence number.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Found {
    /// The lease.
    pub claim: Claim,
    /// Stream sequence number, which increases with every write.
    pub sequence: u64,
}

/// State of the lease from this node's point of view.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Standing {
    /// The lease is unknown, because it has not been read recently.
    Unread,
    /// This node holds the lease and may run NimsForest.
    Mine,
    /// This node held the lease but failed to renew it in time. It must stop NimsForest now.
    Lapsed,
    /// This node may acquire the lease.
    Free,
    /// The named node holds the lease or is its designated successor.
    Others(String),
    /// The named node has stopped renewing the lease, but keeps it while it is part of the forest because failover is
    /// disabled.
    Silent(String),
}

/// Tracks the lease during one run of the agent. Every `now` is the time since boot, as from
/// [`forest_core::registry::SystemClock`].
#[derive(Debug, Clone)]
pub struct Tenure {
    me: String,
    hold: Option<Hold>,
    /// The last value read, the time at which that value was first seen, and the time of the last read.
    read: Option<(Option<Found>, Duration, Duration)>,
}

/// This node's record of a lease that it holds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hold {
    /// Term of the lease.
    pub term: u64,
    /// Sequence number that the next renewal expects to follow.
    pub sequence: u64,
    /// Time since boot at which the last acknowledged renewal was sent.
    pub sent: Duration,
    /// See [`Claim::alone`].
    pub alone: bool,
    /// Whether the last write was rejected because of a sequence mismatch.
    #[serde(skip)]
    refused: bool,
}

impl Tenure {
    /// Creates a tracker for the node `local_node`. `held` is the record that a previous run of the agent persisted
    /// during the same boot.
    #[must_use]
    pub fn new(me: &str, hold: Option<Hold>) -> Self {
        Self { me: me.to_owned(), hold, read: None }
    }

    /// Returns the record to persist for the next run of the agent, if this node has one.
    #[must_use]
    pub fn hold(&self) -> Option<&Hold> {
        self.hold.as_ref()
    }

    /// Returns the last lease that was read.
    #[must_use]
    pub fn last(&self) -> Option<&Found> {
        self.read.as_ref()?.0.as_ref()
    }

    /// Records the lease that was read at `now`, or `None` if none has been written. The value may be stale, because a
    /// deposed stream leader can still respond.
    pub fn saw(&mut self, found: Option<Found>, now: Duration) {
        if let Some(hold) = &mut self.hold {
            match &found {
                // An unacknowledged renewal was written after all. Adopt its sequence number, but do not extend the
                // lease.
                Some(Found { claim, sequence })
                    if claim.holder == self.me
                        && claim.term == hold.term
                        && (hold.refused || *sequence > hold.sequence) =>
                {
                    (hold.sequence, hold.refused) = (*sequence, false);
                }
                Some(Found { sequence, .. }) if hold.refused || *sequence > hold.sequence => self.hold = None,
                // The stream was recreated after its only replica was lost.
                None if hold.refused => (hold.sequence, hold.refused) = (0, false),
                _ => {}
            }
        }
        let since = match &self.read {
            Some((before, since, _)) if *before == found => *since,
            _ => now,
        };
        self.read = Some((found, since, now));
    }

    /// Returns the state of the lease at `now`. `nimsforest_running` is whether NimsForest is running on this node.
    #[must_use]
    pub fn standing(&self, now: Duration, runs: bool) -> Standing {
        match &self.hold {
            Some(hold) if hold.lasts(now) => return Standing::Mine,
            Some(_) if runs => return Standing::Lapsed,
            _ => {}
        }
        let read = self.read.as_ref().filter(|(.., at)| now.saturating_sub(*at) < STALE);
        let Some((found, since, _)) = read else { return Standing::Unread };
        let Some(Found { claim, .. }) = found else { return Standing::Free };
        let holder = if claim.holder.is_empty() { &claim.heir } else { &claim.holder };
        let is_over = now.saturating_sub(*since) >= TERM;
        match holder.is_empty() || *holder == self.me {
            true => Standing::Free,
            false if is_over && claim.alone => Standing::Silent(holder.clone()),
            false if is_over => Standing::Free,
            false => Standing::Others(holder.clone()),
        }
    }

    /// Returns the lease to write in order to acquire it, and the expected last sequence number. Pass the result of the
    /// write to [`Tenure::wrote`].
    #[must_use]
    pub fn take(&self, alone: bool) -> (Claim, u64) {
        let before = self.last().map(|found| &found.claim);
        let term = before.map_or(0, |claim| claim.term) + 1;
        let left = before.map(|claim| if claim.holder.is_empty() { &claim.before } else { &claim.holder });
        let before = left.filter(|node| **node != self.me).cloned().unwrap_or_default();
        let claim = Claim { holder: self.me.clone(), term, before, alone, ..Claim::default() };
        (claim, self.last().map_or(0, |found| found.sequence))
    }

    /// Returns the renewal to write at `now` and the expected last sequence number, or `None` if this node does not
    /// hold the lease. For `failover_disabled`, see [`Claim`].
    #[must_use]
    pub fn renew(&mut self, alone: bool, now: Duration) -> Option<(Claim, u64)> {
        let kept = self.last().map(|found| (found.claim.term, found.claim.before.clone()));
        let hold = self.hold.as_mut()?;
        if hold.alone && !alone {
            // Start the expiry timer now. Others may start theirs as soon as the write lands, even if its
            // acknowledgement is lost.
            (hold.alone, hold.sent) = (false, now);
        }
        let before =
            kept.filter(|(term, _)| *term == hold.term).map(|(_, before)| before).unwrap_or_default();
        let claim = Claim { holder: self.me.clone(), term: hold.term, before, alone, ..Claim::default() };
        Some((claim, hold.sequence))
    }

    /// Returns the lease to write in order to release it to the given successor, and the expected last sequence number.
    /// NimsForest must already have stopped.
    #[must_use]
    pub fn give_up(&self, heir: &str) -> Option<(Claim, u64)> {
        let hold = self.hold.as_ref()?;
        let (term, before, heir) = (hold.term, self.me.clone(), heir.to_owned());
        Some((Claim { term, before, heir, ..Claim::default() }, hold.sequence))
    }

    /// Records the result of writing `lease`, which was sent at `sent_at`. `sequence` is its sequence number, or `None`
    /// if
    /// it was rejected because another write came first. Do not call this after a timeout. The next read shows the
    /// outcome.
    pub fn wrote(&mut self, claim: &Claim, sequence: Option<u64>, sent: Duration) {
        match sequence {
            Some(_) if claim.holder != self.me => self.hold = None,
            Some(sequence) => {
                self.hold =
                    Some(Hold { term: claim.term, sequence, sent, alone: claim.alone, refused: false });
            }
            None => {
                if let Some(hold) = &mut self.hold {
                    hold.refused = true;
                }
            }
        }
        if let Some(sequence) = sequence {
            self.read = Some((Some(Found { claim: claim.clone(), sequence }), sent, sent));
        }
    }
}

impl Hold {
    /// Returns whether NimsForest may run at `now`.
    #[must_use]
    pub fn lasts(&self, now: Duration) -> bool {
        self.alone || now < self.ends()
    }

    /// Returns the time since boot at which NimsForest must stop, unless the lease is renewed first or failover is
    /// disabled.
    #[must_use]
    pub fn ends(&self) -> Duration {
        self.sent + (TERM - MARGIN)
    }
}

#[cfg(test)]
mod tests;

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
//! [`LeaderLeaseTracker`] does no I/O. [`stream`] reads and writes the stream, and `keeper` renews the lease.

use std::time::Duration;

use serde::{Deserialize, Serialize};

pub(crate) mod keeper;
pub mod stream;

/// Duration of NimsForest's leader lease: the time without a renewal after which another node may acquire the lease.
pub const LEASE_TTL: Duration = Duration::from_secs(20);
/// Safety margin: the holder stops NimsForest this long before the lease expires.
pub const LEASE_SAFETY_MARGIN: Duration = Duration::from_secs(5);
/// Interval between renewals of NimsForest's leader lease.
pub const LEASE_RENEWAL_INTERVAL: Duration = Duration::from_secs(2);
/// Age after which the last read of NimsForest's leader lease is too old to rely on.
const LEASE_READ_TTL: Duration = Duration::from_secs(6);

/// The leader lease, which says which node may run NimsForest, as stored in a JetStream stream.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LeaderLease {
    /// The node that may run NimsForest. It is empty if the lease was released.
    pub holder: String,
    /// Incremented each time NimsForest's leader lease is acquired.
    pub term: u64,
    /// The previous holder of the leader lease, if it was another node. Leftover connections to it are closed.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub previous_holder: String,
    /// The node that should acquire NimsForest's leader lease after its release.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub successor: String,
    /// Whether the lease was released because the previous holder is shutting down. The successor must not rely on that
    /// node's server, although it still responds.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub released_for_shutdown: bool,
    /// Disables NimsForest failover: the leader lease does not expire while the holder is a node of the forest. It is
    /// set with fewer than three nodes, because they cannot distinguish a dead holder from a network partition.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub failover_disabled: bool,
    /// Number of events that NimsForest had not finished at this write. A successor reports them if it is the last.
    #[serde(skip_serializing_if = "is_zero")]
    pub unfinished_events: u64,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_zero(count: &u64) -> bool {
    *count == 0
}

/// A write of the leader lease that is rejected if another write comes first.
#[derive(Debug)]
pub struct LeaseWrite {
    /// The lease to write.
    pub lease: LeaderLease,
    /// The stream sequence number that the stored lease must have, or 0 if there must be no lease yet.
    pub expected_sequence: u64,
}

/// NimsForest's leader lease as read from its stream, with its stream sequence number.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredLeaderLease {
    pub lease: LeaderLease,
    /// Stream sequence number of the leader lease message, which increases with every write.
    pub sequence: u64,
}

/// State of NimsForest's leader lease from this node's point of view.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LeaderLeaseState {
    /// NimsForest's leader lease is unknown, because it has not been read recently.
    Unknown,
    /// This node holds the leader lease and may run NimsForest.
    Held,
    /// This node held the leader lease but failed to renew it in time. It must stop NimsForest now.
    Expired,
    /// This node may acquire NimsForest's leader lease.
    Available,
    /// The named node holds NimsForest's leader lease or is its designated successor.
    HeldByOther(String),
    /// The named node has stopped renewing NimsForest's leader lease, but keeps it while it is part of the forest
    /// because failover is disabled.
    HolderUnresponsive(String),
}

/// Tracks NimsForest's leader lease during one run of the agent. Every `now` is the time since boot, as from
/// [`forest_shared_file::SystemClock`].
#[derive(Debug, Clone)]
pub struct LeaderLeaseTracker {
    local_node: String,
    held: Option<HeldNimsforestLeaderLease>,
    /// The leader lease as last read, the time at which that value was first seen, and the time of the last read.
    last_read: Option<(Option<StoredLeaderLease>, Duration, Duration)>,
}

/// This node's record of the NimsForest leader lease that it holds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldNimsforestLeaderLease {
    /// Term of the leader lease, which increases with each acquisition.
    pub term: u64,
    /// Stream sequence number that the next lease renewal expects to follow.
    pub sequence: u64,
    /// Time since boot at which the last acknowledged lease renewal was sent.
    pub sent_at: Duration,
    /// Whether failover is disabled, so that the leader lease does not expire. See [`LeaderLease::failover_disabled`].
    pub failover_disabled: bool,
    /// Whether the last write of the leader lease was rejected because of a sequence mismatch.
    #[serde(skip)]
    write_rejected: bool,
}

impl LeaderLeaseTracker {
    /// Creates a leader lease tracker for the node `local_node`. `held` is the held lease that a previous run of the
    /// agent persisted during the same boot.
    #[must_use]
    pub fn new(local_node: &str, held: Option<HeldNimsforestLeaderLease>) -> Self {
        Self { local_node: local_node.to_owned(), held, last_read: None }
    }

    /// Returns the leader lease that this node holds, if any, to persist for the next run of the agent.
    #[must_use]
    pub fn held(&self) -> Option<&HeldNimsforestLeaderLease> {
        self.held.as_ref()
    }

    /// Returns NimsForest's leader lease as it was last read.
    #[must_use]
    pub fn last_lease(&self) -> Option<&StoredLeaderLease> {
        self.last_read.as_ref()?.0.as_ref()
    }

    /// Returns for how long the stored lease has been unchanged at `now`, or zero if it has never been read.
    #[must_use]
    pub fn lease_age(&self, now: Duration) -> Duration {
        self.last_read.as_ref().map_or(Duration::ZERO, |(_, since, _)| now.saturating_sub(*since))
    }

    /// Returns the time since boot at which this node must stop NimsForest. Returns `None` if it holds no lease or one
    /// that does not expire.
    #[must_use]
    pub fn fence_deadline(&self) -> Option<Duration> {
        self.held().filter(|held| !held.failover_disabled).map(HeldNimsforestLeaderLease::expires_at)
    }

    /// Returns whether this node holds a valid lease that it must renew at `now`.
    #[must_use]
    pub fn is_renewal_due(&self, now: Duration) -> bool {
        self.held().is_some_and(|held| held.is_valid_at(now) && now >= held.sent_at + LEASE_RENEWAL_INTERVAL)
    }

    /// Records the leader lease that was read at `now`, or `None` if none has been written. The value may be stale,
    /// because a deposed stream leader can still respond.
    pub fn record_read(&mut self, stored: Option<StoredLeaderLease>, now: Duration) {
        if let Some(held) = &mut self.held {
            match &stored {
                // An unacknowledged renewal was written after all. Adopt its sequence number, but do not extend the
                // lease.
                Some(StoredLeaderLease { lease, sequence })
                    if lease.holder == self.local_node
                        && lease.term == held.term
                        && (held.write_rejected || *sequence > held.sequence) =>
                {
                    held.sequence = *sequence;
                    held.write_rejected = false;
                }
                Some(StoredLeaderLease { sequence, .. })
                    if held.write_rejected || *sequence > held.sequence =>
                {
                    self.held = None;
                }
                // The stream was recreated after its only replica was lost.
                None if held.write_rejected => (held.sequence, held.write_rejected) = (0, false),
                _ => {}
            }
        }
        let since = match &self.last_read {
            Some((previous, since, _)) if *previous == stored => *since,
            _ => now,
        };
        self.last_read = Some((stored, since, now));
    }

    /// Returns the state of the leader lease at `now`. `nimsforest_running` is whether NimsForest is running on this
    /// node.
    #[must_use]
    pub fn state(&self, now: Duration, nimsforest_running: bool) -> LeaderLeaseState {
        match &self.held {
            Some(held) if held.is_valid_at(now) => return LeaderLeaseState::Held,
            Some(_) if nimsforest_running => return LeaderLeaseState::Expired,
            _ => {}
        }

        let recent_read =
            self.last_read.as_ref().filter(|(.., read_at)| now.saturating_sub(*read_at) < LEASE_READ_TTL);
        let Some((stored, since, _)) = recent_read else { return LeaderLeaseState::Unknown };
        let Some(StoredLeaderLease { lease, .. }) = stored else { return LeaderLeaseState::Available };

        let holder = if lease.holder.is_empty() { &lease.successor } else { &lease.holder };
        let is_expired = now.saturating_sub(*since) >= LEASE_TTL;
        if holder.is_empty() || *holder == self.local_node {
            return LeaderLeaseState::Available;
        }
        if !is_expired {
            return LeaderLeaseState::HeldByOther(holder.clone());
        }
        if lease.failover_disabled {
            return LeaderLeaseState::HolderUnresponsive(holder.clone());
        }
        LeaderLeaseState::Available
    }

    /// Returns the write that acquires the lease. Pass its result to [`LeaderLeaseTracker::record_write`].
    #[must_use]
    pub fn prepare_acquire(&self, failover_disabled: bool) -> LeaseWrite {
        let previous = self.last_lease().map(|stored| &stored.lease);
        let term = previous.map_or(0, |lease| lease.term) + 1;
        let last_holder = previous
            .map(|lease| if lease.holder.is_empty() { &lease.previous_holder } else { &lease.holder });
        let previous_holder =
            last_holder.filter(|node| **node != self.local_node).cloned().unwrap_or_default();
        let lease = LeaderLease {
            holder: self.local_node.clone(),
            term,
            previous_holder,
            failover_disabled,
            ..LeaderLease::default()
        };
        LeaseWrite { lease, expected_sequence: self.last_lease().map_or(0, |stored| stored.sequence) }
    }

    /// Returns the write that renews the lease at `now`, or `None` if this node does not hold the lease.
    /// For `failover_disabled`, see [`LeaderLease`].
    #[must_use]
    pub fn prepare_renewal(&mut self, failover_disabled: bool, now: Duration) -> Option<LeaseWrite> {
        let last_term =
            self.last_lease().map(|stored| (stored.lease.term, stored.lease.previous_holder.clone()));
        let held = self.held.as_mut()?;

        if held.failover_disabled && !failover_disabled {
            // Start the expiry timer now. Others may start theirs as soon as the write lands, even if its
            // acknowledgement is lost.
            held.failover_disabled = false;
            held.sent_at = now;
        }

        let previous_holder = last_term
            .filter(|(term, _)| *term == held.term)
            .map(|(_, previous)| previous)
            .unwrap_or_default();
        let lease = LeaderLease {
            holder: self.local_node.clone(),
            term: held.term,
            previous_holder,
            failover_disabled,
            ..LeaderLease::default()
        };
        Some(LeaseWrite { lease, expected_sequence: held.sequence })
    }

    /// Returns the write that releases the lease to `successor`. NimsForest must already have stopped.
    ///
    /// This node no longer holds the lease from now on, because the write may take effect without being acknowledged.
    /// If it does not take effect, the node can acquire its own lease again.
    #[must_use]
    pub fn prepare_release(&mut self, successor: &str) -> Option<LeaseWrite> {
        let held = self.held.take()?;
        let term = held.term;
        let previous_holder = self.local_node.clone();
        let successor = successor.to_owned();
        let lease = LeaderLease { term, previous_holder, successor, ..LeaderLease::default() };
        Some(LeaseWrite { lease, expected_sequence: held.sequence })
    }

    /// Records the result of writing the leader lease `lease`, which was sent at `sent_at`. `sequence` is its sequence
    /// number, or `None` if it was rejected because another write came first. Do not call this after a timeout. The
    /// next read shows the outcome.
    pub fn record_write(&mut self, lease: &LeaderLease, sequence: Option<u64>, sent_at: Duration) {
        match sequence {
            Some(_) if lease.holder != self.local_node => self.held = None,
            Some(sequence) => {
                self.held = Some(HeldNimsforestLeaderLease {
                    term: lease.term,
                    sequence,
                    sent_at,
                    failover_disabled: lease.failover_disabled,
                    write_rejected: false,
                });
            }
            None => {
                if let Some(held) = &mut self.held {
                    held.write_rejected = true;
                }
            }
        }
        if let Some(sequence) = sequence {
            self.last_read =
                Some((Some(StoredLeaderLease { lease: lease.clone(), sequence }), sent_at, sent_at));
        }
    }
}

impl HeldNimsforestLeaderLease {
    /// Returns whether the held leader lease still allows NimsForest to run at `now`.
    #[must_use]
    pub fn is_valid_at(&self, now: Duration) -> bool {
        self.failover_disabled || now < self.expires_at()
    }

    /// Returns the time since boot at which NimsForest must stop, unless the lease is renewed first or failover is
    /// disabled.
    #[must_use]
    pub fn expires_at(&self) -> Duration {
        self.sent_at + (LEASE_TTL - LEASE_SAFETY_MARGIN)
    }
}

#[cfg(test)]
mod tests;

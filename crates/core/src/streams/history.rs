//! Remembers how far each stream has come, and notices when one goes back. This module does no I/O.
//!
//! A server that starts from an old copy of its store looks healthy, and assigns the lost sequence numbers again. Only
//! an earlier reading reveals that. A step backwards has an explanation, and is not reported, in three cases:
//!
//! - The stream has another creation time, because it was restored, or deleted and created again.
//! - The stream is in none of its earlier stores, because the operator has given them up.
//! - The stream is kept in memory, so it is not meant to outlast its servers, or is a mirror, which copies again.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use super::{InventoryCompleteness, InventoryStream, StreamInventory};
use crate::nats::monitor::StorageType;

/// Time for which a stream must stay behind. A leader that has lost its quorum claims to lead for up to ten seconds.
const CONFIRMATION_DELAY: Duration = Duration::from_secs(12);
/// Time by which a message of an interest stream may be newer than its mark. A replica that skips an unwanted message notes
/// the time of its own coarse clock, whereas a new replica may store that message with the exact time.
const SKIPPED_MESSAGE_TOLERANCE: SignedDuration = SignedDuration::from_secs(2);

/// One node's record of the streams of its forest.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamHistory {
    streams: BTreeMap<String, HighWaterMark>,
    /// The rollbacks that the operator has not acknowledged, by stream name.
    pub rollbacks: BTreeMap<String, StreamRollback>,
    /// The counter of the last acknowledgement that was applied.
    acknowledgement: u64,
    /// The counter of the last planned loss that was applied.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    planned_loss: Option<u64>,
    #[serde(skip)]
    suspected: BTreeMap<String, SuspectedRollback>,
}

/// The highest sequence number that a stream's leader has reported.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct HighWaterMark {
    created: Timestamp,
    raft_group: Option<String>,
    last_seq: u64,
    /// The time at which the message `last_seq` was stored.
    last_time: Option<Timestamp>,
    /// The id of the leader's server, which changes at each start.
    server_id: String,
    /// The identities of the stores that held the replicas.
    stores: BTreeSet<String>,
}

/// A stream's loss of its newest messages.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamRollback {
    /// The node that led the stream afterwards.
    pub node_id: String,
    /// The highest sequence number that the stream is known to have had.
    pub from_seq: u64,
    /// The stream's last sequence number when the loss was noticed. New messages may have raised it already.
    pub to_seq: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct SuspectedRollback {
    rollback: StreamRollback,
    since: Instant,
    /// Whether a sequence number was seen to be reused, so that reaching the mark again is no recovery.
    is_proven: bool,
}

/// The facts that [`StreamHistory::observe`] needs besides the inventory.
#[derive(Debug, Clone, Default)]
pub struct StreamHistoryEvidence {
    /// The times of the [`StreamHistory::messages_to_check`] by stream name, or `None` for a message that has been
    /// removed. A stream whose message could not be read is absent.
    pub message_times: BTreeMap<String, Option<Timestamp>>,
    /// For each node, a text that changes when the operator gives it an empty store.
    pub store_generations: BTreeMap<String, String>,
    /// The counter of the operator's last acknowledgement.
    pub acknowledgement: u64,
}

impl StreamRollback {
    /// Describes the loss, such as `its last sequence fell from 200 to 100`.
    #[must_use]
    pub fn describe(&self) -> String {
        let Self { from_seq, to_seq, .. } = self;
        match to_seq < from_seq {
            true => format!("its last sequence fell from {from_seq} to {to_seq}"),
            false => format!("sequence {from_seq} now belongs to another message"),
        }
    }
}

impl HighWaterMark {
    /// Returns the position of a file stream that works, according to its leader.
    fn of(stream: &InventoryStream, store_generations: &BTreeMap<String, String>) -> Option<Self> {
        let settings = stream.settings.as_ref()?;
        if settings.storage != StorageType::File || settings.mirror.is_some() || settings.restoring {
            return None;
        }
        let stores = stream.replication.replicas.iter().map(|replica| {
            let generation = store_generations.get(&replica.node_id).map_or("", String::as_str);
            format!("{}/{generation}", replica.node_id)
        });
        Some(Self {
            created: stream.replication.created?,
            raft_group: stream.replication.raft_group.clone(),
            last_seq: stream.contents?.last_seq,
            last_time: stream.message_times.last,
            server_id: stream.replication.leader_server_id.clone()?,
            stores: stores.collect(),
        })
    }

    /// After a restart, nats-server 2.12 reports the time at which a client last repeated the stream's creation (see
    /// `findings/nats-server-changes-the-creation-time-of-a-stream.sh`). The Raft group keeps its name then.
    fn is_same_stream(&self, current: &Self) -> bool {
        self.created == current.created
            || (self.raft_group.is_some() && self.raft_group == current.raft_group)
    }

    /// Returns whether new messages could hide a rollback between this mark and `current`.
    fn needs_message_check(&self, current: &Self) -> bool {
        self.is_same_stream(current)
            && self.server_id != current.server_id
            && (1..=current.last_seq).contains(&self.last_seq)
            && self.precedes(current.last_time)
    }

    fn precedes(&self, time: Option<Timestamp>) -> bool {
        self.last_time.is_some() && self.last_time < time
    }
}

impl StreamHistory {
    /// Returns the stream names and sequence numbers of the messages that may have been replaced. There are none while
    /// the streams keep their leaders.
    #[must_use]
    pub fn messages_to_check<'a>(&self, inventory: &'a StreamInventory) -> Vec<(&'a str, u64)> {
        let mut messages = Vec::new();
        for stream in &inventory.streams {
            if let Some(mark) = self.streams.get(&stream.name)
                && let Some(current) = HighWaterMark::of(stream, &BTreeMap::new())
                && mark.needs_message_check(&current)
            {
                messages.push((stream.name.as_str(), mark.last_seq));
            }
        }
        messages
    }

    /// Returns whether a stream appears to have gone back, which a later inventory must confirm.
    #[must_use]
    pub fn has_suspicion(&self) -> bool {
        !self.suspected.is_empty()
    }

    /// Returns the names of the file streams that existed when the forest last had a quorum.
    pub fn stream_names(&self) -> impl Iterator<Item = &String> {
        self.streams.keys()
    }

    /// Forgets the past of the streams whose loss the operator has accepted since the last call. `latest` is the counter
    /// of the last planned loss, and `counter_of` returns that of the last one that named a stream.
    pub fn forget_accepted_losses(&mut self, latest: u64, counter_of: impl Fn(&str) -> u64) {
        let applied = self.planned_loss.unwrap_or_default();
        if latest > applied {
            self.streams.retain(|name, _| counter_of(name) <= applied);
            self.rollbacks.retain(|name, _| counter_of(name) <= applied);
            self.planned_loss = Some(latest);
        }
    }

    /// Records the inventory that was gathered at `now`.
    pub fn observe(&mut self, inventory: &StreamInventory, evidence: &StreamHistoryEvidence, now: Instant) {
        // A server that has no meta leader may run replicas that have been taken from it.
        if inventory.completeness == InventoryCompleteness::Unknown {
            self.suspected.retain(|_, suspected| suspected.is_proven);
            return;
        }

        let is_acknowledged = evidence.acknowledgement > self.acknowledgement;
        if is_acknowledged {
            self.acknowledgement = evidence.acknowledgement;
            self.rollbacks.clear();
        }

        let mut marks = std::mem::take(&mut self.streams);
        let mut suspected = std::mem::take(&mut self.suspected);
        for stream in &inventory.streams {
            let name = &stream.name;
            let mark = match (marks.remove(name), HighWaterMark::of(stream, &evidence.store_generations)) {
                (Some(mark), Some(current))
                    if !is_acknowledged
                        && mark.is_same_stream(&current)
                        && !mark.stores.is_disjoint(&current.stores) =>
                {
                    let is_unchecked =
                        mark.needs_message_check(&current) && !evidence.message_times.contains_key(name);
                    match suspect(stream, &mark, evidence, suspected.remove(name), now) {
                        Some(suspicion) if now < suspicion.since + CONFIRMATION_DELAY => {
                            self.suspected.insert(name.clone(), suspicion);
                            Some(mark)
                        }
                        Some(suspicion) => {
                            self.rollbacks.insert(name.clone(), suspicion.rollback);
                            Some(current)
                        }
                        None if is_unchecked => Some(mark),
                        None => Some(current),
                    }
                }
                // An offline stream keeps its mark, because no acknowledgement can have been meant for it.
                (mark, current) => current.or(mark),
            };
            if let Some(mark) = mark {
                self.streams.insert(name.clone(), mark);
            }
        }
    }
}

/// Compares `stream` with its `mark`, and continues the `earlier` suspicion if there is one.
fn suspect(
    stream: &InventoryStream,
    mark: &HighWaterMark,
    evidence: &StreamHistoryEvidence,
    earlier: Option<SuspectedRollback>,
    now: Instant,
) -> Option<SuspectedRollback> {
    let last_seq = stream.contents?.last_seq;
    let is_behind = last_seq < mark.last_seq;

    let mut message_time = evidence.message_times.get(&stream.name).copied().flatten();
    if stream.is_interest_stream() {
        message_time = message_time.and_then(|time| time.checked_sub(SKIPPED_MESSAGE_TOLERANCE).ok());
    }

    let is_reused = match is_behind {
        // A follower stamps a skipped sequence number with its own time, so only a single replica proves this.
        true => stream.replication.replicas.len() == 1 && mark.precedes(stream.message_times.last),
        false => mark.precedes(message_time),
    };

    let rollback = StreamRollback {
        node_id: stream.replication.leader.clone()?,
        from_seq: mark.last_seq,
        to_seq: last_seq,
    };
    let mut suspicion = earlier.unwrap_or(SuspectedRollback { rollback, since: now, is_proven: false });
    suspicion.is_proven |= is_reused;
    if is_behind || suspicion.is_proven { Some(suspicion) } else { None }
}

//! Compares the contents of a stream's replicas message by message, and decides which of them can be repaired.
//!
//! This module does no I/O. The agent reads the replicas side by side and feeds their digests to a [`ReplicaComparison`].

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use forest_basics::reason::Reason;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{InventoryStream, ReplicaSuspicion, format_count, or_dash};

/// The result of comparing the replicas of a forest's streams.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct VerificationReport {
    /// The reason why streams may be missing from the list, or `null` if none are.
    pub listing_error: Option<String>,
    /// The result for each stream, sorted by name.
    pub streams: Vec<StreamVerification>,
}

/// The result of comparing the replicas of one stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StreamVerification {
    /// The stream name.
    pub name: String,
    /// The overall result.
    pub outcome: VerificationOutcome,
    /// The reason why the stream was not fully checked or was not repaired, or `null`.
    pub detail: Option<String>,
    /// The replicas that were compared. For a repaired stream, this is their state before the repair.
    pub replicas: Vec<ReplicaVerification>,
}

/// The overall result of comparing a stream's replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema, strum::Display)]
#[strum(serialize_all = "snake_case")]
#[serde(rename_all = "snake_case")]
pub enum VerificationOutcome {
    /// All replicas hold the same messages.
    Identical,
    /// The replicas differed, and agree after a repair.
    Repaired,
    /// The replicas differ.
    Diverged,
    /// The contents of a stream of this kind cannot be compared.
    Skipped,
    /// The comparison was incomplete, for example because a replica is not running.
    Failed,
}

/// The comparison of one replica with the others.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ReplicaVerification {
    /// The node that hosts the replica.
    pub node_id: String,
    /// Number of messages that were read from the replica, or that it reports if it cannot be read.
    pub messages: u64,
    /// Number of messages that it lacks although another replica has them.
    pub missing: u64,
    /// Number of messages of which it has another version than another replica, and no majority shares its version.
    pub differing: u64,
    /// Sequence number of the first missing or differing message, or `null` if there is none or it is not known.
    pub first_bad_seq: Option<u64>,
    /// Whether it is one of a majority of the stream's replicas that agree on every message.
    pub in_majority: bool,
    /// Whether this replica of an interest stream lacks messages that a consumer needs. Their number is not known.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub needs_rebuild: bool,
}

/// The version that each replica has of one message: `None` if it lacks the message, and otherwise the index of the first
/// replica with the same content.
type MessageVersions = Vec<Option<usize>>;

/// Consecutive messages on which the replicas disagree in the same way.
#[derive(Debug, Clone, PartialEq, Eq)]
struct DisputedRange {
    first_seq: u64,
    last_seq: u64,
    messages: u64,
    versions: MessageVersions,
}

/// The disagreements that one pass over the replicas finds. Its size depends only on their number.
///
/// A message that is removed while the replicas are read looks like a disagreement once, and is absent from all of them
/// afterwards. Only what a later pass [confirms](Self::confirming) is therefore a divergence.
#[derive(Debug, Default)]
pub struct ReplicaComparison {
    disputed: Vec<DisputedRange>,
    /// Whether the last message extended the last range.
    is_in_range: bool,
    /// The findings of the previous pass, outside of which nothing is recorded.
    previous: Option<Vec<DisputedRange>>,
}

impl ReplicaComparison {
    /// Number of disputed ranges at which a pass should end. They take about 5 MB.
    const MAX_RANGES: usize = 40_000;

    /// Starts a pass that keeps only those of this pass's findings that it finds again.
    #[must_use]
    pub fn confirming(self) -> Self {
        Self { previous: Some(self.disputed), ..Self::default() }
    }

    /// Records each replica's digest of the message `seq`. Sequence numbers must increase from call to call.
    pub fn record(&mut self, seq: u64, digests: &[Option<u64>]) {
        let was_in_range = std::mem::take(&mut self.is_in_range);
        if digests.windows(2).all(|pair| pair[0] == pair[1]) {
            return;
        }

        let version = |digest: &Option<u64>| digest.and(digests.iter().position(|other| other == digest));
        let versions: MessageVersions = digests.iter().map(version).collect();
        if let Some(previous) = &self.previous {
            let range = previous.get(previous.partition_point(|range| range.last_seq < seq));
            if !range.is_some_and(|range| range.first_seq <= seq && range.versions == versions) {
                return;
            }
        }

        self.is_in_range = true;
        match self.disputed.last_mut() {
            Some(range) if was_in_range && range.versions == versions => {
                range.last_seq = seq;
                range.messages += 1;
            }
            _ => self.disputed.push(DisputedRange { first_seq: seq, last_seq: seq, messages: 1, versions }),
        }
    }

    /// Returns whether a first pass has found so much that it should be confirmed before more is read.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.previous.is_none() && self.disputed.len() >= Self::MAX_RANGES
    }

    /// Returns the sequence numbers from the first to the last disagreement, or `None` if there is none.
    #[must_use]
    pub fn disputed_sequences(&self) -> Option<RangeInclusive<u64>> {
        Some(self.disputed.first()?.first_seq..=self.disputed.last()?.last_seq)
    }
}

/// The confirmed disagreements of a stream's replicas.
#[derive(Debug, Default)]
pub struct DivergenceTally {
    /// The number of messages and the first sequence number for each kind of disagreement.
    kinds: BTreeMap<MessageVersions, (u64, Option<u64>)>,
}

impl DivergenceTally {
    /// Adds the findings of a confirming pass. Passes must be added in the order of their sequence numbers.
    pub fn add(&mut self, comparison: ReplicaComparison) {
        for range in comparison.disputed {
            self.kinds.entry(range.versions).or_insert((0, Some(range.first_seq))).0 += range.messages;
        }
    }

    /// Judges each replica. `replicas` holds their nodes and message counts in the order of the digests, and `assigned`
    /// is the size of the stream's group, including the replicas that were not read.
    #[must_use]
    pub fn judge(&self, replicas: &[(&str, u64)], assigned: usize) -> Vec<ReplicaVerification> {
        let judge = |(index, (node, messages)): (usize, &(&str, u64))| {
            let agrees =
                |other: &usize| self.kinds.keys().all(|versions| versions[*other] == versions[index]);
            let mut replica = ReplicaVerification {
                node_id: (*node).to_owned(),
                messages: *messages,
                in_majority: (0..replicas.len()).filter(agrees).count() * 2 > assigned,
                ..ReplicaVerification::default()
            };
            for (versions, (count, first_seq)) in &self.kinds {
                let sharing = versions.iter().filter(|version| **version == versions[index]).count();
                let is_contradicted = sharing < versions.iter().flatten().count();
                match versions[index] {
                    None => replica.missing += count,
                    Some(_) if is_contradicted && sharing * 2 <= assigned => replica.differing += count,
                    // The server drops a record with a bad checksum, so the other version is a message too. A stale leader
                    // gives the sequence numbers of acknowledged messages to new ones.
                    Some(_) if is_contradicted => replica.missing += count,
                    Some(_) => continue,
                }
                replica.first_bad_seq = replica.first_bad_seq.into_iter().chain(*first_seq).min();
            }
            replica
        };
        replicas.iter().enumerate().map(judge).collect()
    }
}

impl InventoryStream {
    /// Judges the running replicas by their message counts alone, for a stream whose messages cannot be read.
    #[must_use]
    pub fn judge_by_counts(&self) -> Vec<ReplicaVerification> {
        let to_rebuild = self.replicas_to_rebuild();
        let read = self.replication.replicas.iter().filter_map(|replica| Some((replica, replica.contents?)));
        let (discarded, voting): (Vec<_>, Vec<_>) =
            read.partition(|(replica, _)| to_rebuild.contains(&replica.node_id.as_str()));
        let counts: Vec<_> =
            voting.iter().map(|(replica, own)| (replica.node_id.as_str(), own.messages)).collect();
        let highest = counts.iter().map(|(_, messages)| *messages).max().unwrap_or_default();

        let deficits: Vec<_> = voting
            .iter()
            .map(|(replica, own)| {
                let is_suspect = replica.suspicion == Some(ReplicaSuspicion::MessageCount);
                if is_suspect { Some((highest - own.messages).max(1)) } else { None }
            })
            .collect();
        let kinds = deficits.iter().flatten().map(|deficit| {
            let versions = deficits.iter().map(|other| if *other == Some(*deficit) { None } else { Some(0) });
            (versions.collect(), (*deficit, None))
        });
        let voters = self.replication.replicas.len() - to_rebuild.len();
        let mut replicas = DivergenceTally { kinds: kinds.collect() }.judge(&counts, voters);

        for (replica, own) in discarded {
            replicas.push(ReplicaVerification {
                node_id: replica.node_id.clone(),
                messages: own.messages,
                needs_rebuild: true,
                ..ReplicaVerification::default()
            });
        }
        replicas.sort_by(|left, right| left.node_id.cmp(&right.node_id));
        replicas
    }

    /// Returns the highest sequence number below which a majority of the replicas has no message.
    #[must_use]
    pub fn majority_first_seq(&self) -> u64 {
        let replicas = &self.replication.replicas;
        let mut first: Vec<_> =
            replicas.iter().map(|replica| replica.contents.unwrap_or_default().first_seq).collect();
        first.sort_unstable();
        first.into_iter().rev().nth(replicas.len() / 2).unwrap_or_default()
    }
}

impl ReplicaVerification {
    /// Returns whether the replica lacks a message or has a disputed version of one.
    #[must_use]
    pub fn is_damaged(&self) -> bool {
        self.missing > 0 || self.differing > 0 || self.needs_rebuild
    }

    fn describe_damage(&self) -> Option<String> {
        if !self.is_damaged() {
            return None;
        }

        let mut damage = Vec::new();
        if self.needs_rebuild {
            damage.push("lacks messages that a consumer needs".to_owned());
        }
        if self.missing > 0 {
            damage.push(format!("lacks {}", format_count(self.missing, "message")));
        }
        if self.differing > 0 {
            damage.push(format!("differs in {}", format_count(self.differing, "message")));
        }

        let position = self.first_bad_seq.map(|seq| format!(" from sequence {seq}")).unwrap_or_default();
        Some(format!("{} {}{position}", self.node_id, damage.join(" and ")))
    }
}

/// The replicas that a repair replaces, and those that it may copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaRepairPlan<'a> {
    /// The nodes of the agreeing majority.
    pub sources: BTreeSet<&'a str>,
    /// The nodes whose replicas are discarded.
    pub discarded: BTreeSet<&'a str>,
}

/// The reason why a diverged stream is not repaired.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ReplicaRepairRefusal {
    /// The replicas all differ, or too few of them agree.
    #[error("no majority of the replicas agrees")]
    NoMajority,
    /// A replica was not compared, so the stream could not regain its full size.
    #[error("not all replicas are running")]
    ReplicaDown,
    /// The majority lacks this many messages that another replica has.
    #[error(
        "the majority lacks {} that a repair would destroy",
        format_count(*.0, "message")
    )]
    WouldLoseMessages(u64),
}

impl<'a> ReplicaRepairPlan<'a> {
    /// Plans the repair of a stream with these compared `replicas` and `assigned` replicas in total.
    ///
    /// # Errors
    /// Refuses unless all replicas were compared and a majority agrees. Unless `accept_data_loss` is set, it also
    /// refuses to discard the only copies of messages, as when a gap has been copied to a second replica.
    pub fn new(
        replicas: &'a [ReplicaVerification],
        assigned: usize,
        accept_data_loss: bool,
    ) -> Result<Self, ReplicaRepairRefusal> {
        let nodes = |in_majority: bool| {
            let selected = replicas.iter().filter(move |replica| replica.in_majority == in_majority);
            selected.map(|replica| replica.node_id.as_str()).collect()
        };

        if replicas.len() < assigned {
            return Err(ReplicaRepairRefusal::ReplicaDown);
        }
        let Some(source) = replicas.iter().find(|replica| replica.in_majority) else {
            return Err(ReplicaRepairRefusal::NoMajority);
        };
        if source.missing > 0 && !accept_data_loss {
            return Err(ReplicaRepairRefusal::WouldLoseMessages(source.missing));
        }
        Ok(Self { sources: nodes(true), discarded: nodes(false) })
    }
}

impl StreamVerification {
    /// The headers of [`Self::table_row`].
    pub const TABLE_HEADERS: [&str; 4] = ["stream", "result", "messages", "details"];

    /// Returns whether a majority of the replicas has every message, so that rebuilding the others loses nothing.
    #[must_use]
    pub fn has_intact_majority(&self) -> bool {
        self.replicas.iter().any(|replica| replica.in_majority && !replica.is_damaged())
    }

    /// Returns the stream's row in a table. The cells are not sanitized.
    #[must_use]
    pub fn table_row(&self) -> [String; 4] {
        let messages = self.replicas.iter().map(|replica| replica.messages).max();
        let damage = self.replicas.iter().filter_map(ReplicaVerification::describe_damage);
        let details: Vec<_> = damage.chain(self.detail.clone()).collect();
        [
            self.name.clone(),
            self.outcome.to_string(),
            or_dash(messages),
            if details.is_empty() { "-".to_owned() } else { details.join("; ") },
        ]
    }
}

impl VerificationReport {
    /// Returns the reason code and the description of what needs attention, or `None` if nothing does. Divergence takes
    /// precedence over an incomplete check.
    #[must_use]
    pub fn problem(&self) -> Option<(Reason, String)> {
        let count = |outcome| {
            let count = self.streams.iter().filter(|stream| stream.outcome == outcome).count() as u64;
            if count == 0 { None } else { Some(format_count(count, "stream")) }
        };
        if let Some(streams) = count(VerificationOutcome::Diverged) {
            return Some((Reason::StreamDiverged, format!("the replicas of {streams} differ")));
        }

        if let Some(streams) = count(VerificationOutcome::Failed) {
            return Some((Reason::VerificationIncomplete, format!("{streams} could not be verified")));
        }

        let error = self.listing_error.as_ref()?;
        Some((Reason::VerificationIncomplete, format!("the streams could not be listed ({error})")))
    }
}

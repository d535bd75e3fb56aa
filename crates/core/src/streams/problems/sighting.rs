//! One problem in one inventory, before it is known whether the problem lasts.

use std::time::Duration;

use forest_basics::reason::Reason;
use jiff::Timestamp;

use super::report::{RemedyFacts, StreamProblem};
use crate::streams::ReplicationState;

/// Time for which a stream's problem must last. An election takes up to nine seconds.
pub(super) const STREAM_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// The problem of one stream, consumer or store in one inventory.
pub(super) struct ProblemSighting {
    pub(super) key: ProblemKey,
    pub(super) reason: Reason,
    pub(super) names: Vec<String>,
    pub(super) nodes: Vec<String>,
    pub(super) detail: Option<String>,
    pub(super) facts: RemedyFacts,
    /// The creation time of the stream or consumer, if a server runs it. An offline consumer has its stream's.
    pub(super) created: Option<Timestamp>,
    /// Whether no server runs the stream or consumer.
    pub(super) is_absent: bool,
    /// The start of the problem, if that is known to precede its first sighting.
    pub(super) since: Option<Timestamp>,
    /// Whether another problem accounts for this one, which is then neither reported nor resolved.
    pub(super) is_explained: bool,
}

/// What must stay the same for a problem to count as lasting.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ProblemKey {
    /// `None` for a stream's availability, which is one problem even if it changes between its reasons.
    pub(super) reason: Option<Reason>,
    pub(super) subject: String,
    /// The delivered and acknowledged sequence numbers of a consumer that is ahead. A busy consumer is often read later
    /// than its stream, but then these advance. Likewise for a stream.
    pub(super) position: Option<(u64, u64)>,
}

impl ProblemSighting {
    pub(super) fn new(reason: Reason, subject: String, nodes: Vec<String>) -> Self {
        let is_availability = matches!(
            reason,
            Reason::StreamOffline
                | Reason::StreamLeaderless
                | Reason::StreamReplicaDown
                | Reason::StreamUnderReplicated
                | Reason::StreamUnreadable
        );
        let names = vec![subject.clone()];
        let key =
            ProblemKey { reason: if is_availability { None } else { Some(reason) }, subject, position: None };
        Self {
            key,
            reason,
            names,
            nodes,
            detail: None,
            facts: RemedyFacts::default(),
            created: None,
            is_absent: false,
            since: None,
            is_explained: false,
        }
    }

    pub(super) fn with_detail(self, detail: String) -> Self {
        Self { detail: Some(detail), ..self }
    }

    /// Returns whether a command causes this state on its way to the spec, which it signs first.
    pub(super) fn may_be_work_in_progress(&self) -> bool {
        self.facts.drifted
            || matches!(
                self.reason,
                Reason::StreamUnderReplicated
                    | Reason::OriginMissing
                    | Reason::OriginFailing
                    | Reason::OriginSilent
            )
    }

    /// Returns whether the object is so new at `now` that its replicas may still be starting.
    pub(super) fn is_being_created(&self, now: Timestamp) -> bool {
        let is_new = |created| now.duration_since(created).unsigned_abs() < STREAM_GRACE_PERIOD;
        StreamProblem::NOT_RUNNING_REASONS.contains(&self.reason) && self.created.is_some_and(is_new)
    }

    pub(super) fn of_group(self, replication: &ReplicationState) -> Self {
        Self {
            created: replication.created.or(self.created),
            is_absent: replication.replicas.is_empty(),
            ..self
        }
    }
}

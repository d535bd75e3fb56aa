//! The lasting problems of a forest's streams, as a node reports them.

use forest_basics::reason::{HealthStatus, Reason, ReceivedReasonCode};
use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::streams::InventoryCompleteness;

/// Maximum number of names in an abridged problem.
const MAX_NAMES: usize = 10;

/// The health of all streams of a forest, as one node sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StreamHealthReport {
    /// How much of the forest could be read.
    pub completeness: InventoryCompleteness,
    /// Number of stream replicas that are running but have not caught up with their leaders.
    pub replicas_behind: u64,
    /// Number of streams that had no known leader in the latest inventory. While all servers respond, a stream counts
    /// only from its second such inventory, because it may just be being created.
    #[serde(default)]
    pub streams_without_leader: u64,
    /// Number of those streams that no server runs.
    #[serde(default)]
    pub streams_offline: u64,
    /// Number of nodes whose servers responded to the latest inventory, or `null` if the agent does not report it.
    #[serde(default)]
    pub read_nodes: Option<u64>,
    /// Number of nodes whose servers did not respond to the latest inventory.
    #[serde(default)]
    pub unread_nodes: u64,
    /// A lower bound for the number of jobs in all work queues that have used up `max_deliver`.
    #[serde(default)]
    pub failed_jobs: u64,
    /// The lasting problems, one for each reason code, the most urgent first.
    pub problems: Vec<StreamProblem>,
    /// The reason codes of what the latest inventory shows, but has not lasted long enough to be a problem, or is
    /// explained by another one.
    #[serde(default)]
    pub unconfirmed: Vec<ReceivedReasonCode>,
    /// Whether some of that was in the previous inventory too, or in the agent's first, so that it may be more than
    /// ordinary traffic.
    #[serde(default)]
    pub settling: bool,
}

/// A problem that some streams, consumers or stores have in common.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StreamProblem {
    /// The stable reason code of the problem.
    pub reason: ReceivedReasonCode,
    /// The severity: `fail` if data is unavailable, `warn` if it is at risk, and `pass` for a notice.
    pub status: HealthStatus,
    /// Number of affected streams, consumers or nodes' stores.
    pub count: u64,
    /// The affected streams, or consumers as `STREAM > CONSUMER`. For stores, their largest streams. `/health` has only
    /// the first ten, and none for untrusted callers.
    pub names: Vec<String>,
    /// The nodes that cause the problem, as far as they are known.
    pub nodes: Vec<String>,
    /// More about the first of `names`, such as the server's reason, or `null`. It is withheld together with the names.
    pub detail: Option<String>,
    /// The time at which the reporting agent first saw the problem, or `null` if it is unknown.
    #[schemars(with = "Option<forest_basics::time::Rfc3339Schema>")]
    pub since: Option<Timestamp>,
    /// The facts from which the remedy is chosen. They are withheld together with the names.
    #[serde(default)]
    pub facts: RemedyFacts,
}

/// The facts that determine the remedy for the first object of a problem.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RemedyFacts {
    /// The dotted key under which the spec declares the object or its limit, or `null` if it does not.
    pub spec_key: Option<String>,
    /// The name of the limit that the object has reached, such as `max_consumers`, or `null`.
    pub limit: Option<String>,
    /// Whether the object cannot be changed as the problem requires.
    pub fixed: bool,
    /// Whether the object differs from its declaration.
    pub drifted: bool,
    /// Whether the stream has several replicas.
    pub replicated: bool,
    /// Number of nodes that the forest lacks for the stream's replicas.
    pub missing_nodes: usize,
    /// The account from which the stream's account fails to import flow control, or `null`.
    pub missing_import_from: Option<String>,
    /// The newest backup that holds some of the missing streams, or `null` if none is known.
    pub backup: Option<String>,
    /// The missing streams that it holds.
    pub backed_up: Vec<String>,
    /// The sequence of the oldest message in a work queue with failed jobs, or `null`.
    pub first_seq: Option<u64>,
    /// The sequence of its oldest failed job, if they were counted for each consumer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failed_seq: Option<u64>,
    /// The consumer of that job, or the only one of the queue. It is `null` if neither is known.
    pub only_consumer: Option<String>,
}

impl StreamHealthReport {
    /// The reason codes of stream problems with their severities, the most urgent first.
    pub const REASONS: [(Reason, HealthStatus); 32] = [
        // A full store comes first, because it makes its replicated streams leaderless.
        (Reason::StoreFull, HealthStatus::Fail),
        (Reason::AccountFull, HealthStatus::Fail),
        (Reason::StreamMissing, HealthStatus::Fail),
        (Reason::StreamOffline, HealthStatus::Fail),
        (Reason::StreamLeaderless, HealthStatus::Fail),
        (Reason::StreamClosed, HealthStatus::Fail),
        (Reason::StreamFull, HealthStatus::Fail),
        (Reason::DeclaredConsumerMissing, HealthStatus::Fail),
        (Reason::ConsumerUnavailable, HealthStatus::Fail),
        (Reason::ConsumerMissing, HealthStatus::Fail),
        (Reason::ConsumerAhead, HealthStatus::Fail),
        (Reason::MirrorAhead, HealthStatus::Warn),
        (Reason::StreamRolledBack, HealthStatus::Warn),
        (Reason::StreamUnreadable, HealthStatus::Warn),
        (Reason::StreamDiverged, HealthStatus::Warn),
        (Reason::OriginMissing, HealthStatus::Warn),
        (Reason::OriginFailing, HealthStatus::Warn),
        (Reason::OriginSilent, HealthStatus::Warn),
        (Reason::StreamSourceStalled, HealthStatus::Warn),
        (Reason::StreamReplicaDown, HealthStatus::Warn),
        (Reason::StreamUnderReplicated, HealthStatus::Warn),
        (Reason::ConsumerReplicaDown, HealthStatus::Warn),
        (Reason::StoreNearlyFull, HealthStatus::Warn),
        (Reason::AccountNearlyFull, HealthStatus::Warn),
        (Reason::DeclarationDrift, HealthStatus::Warn),
        (Reason::LimitReached, HealthStatus::Warn),
        (Reason::ConsumerStuck, HealthStatus::Warn),
        (Reason::JobsFailed, HealthStatus::Warn),
        (Reason::StreamCopyStuck, HealthStatus::Warn),
        (Reason::MqttConsumerOrphaned, HealthStatus::Warn),
        (Reason::StreamSingleCopy, HealthStatus::Warn),
        (Reason::StreamNotFaultTolerant, HealthStatus::Pass),
    ];

    /// Returns a key by which the best informed of several nodes' reports is the greatest. A node that is cut off sees
    /// less of the forest, and one that has just started has not confirmed any problem yet. One whose own disk went back
    /// does not know of the rollback, and a new one knows of fewer stuck consumers.
    #[must_use]
    pub fn rank(&self) -> (InventoryCompleteness, bool, usize, bool, u64) {
        let has_rollback = self.has_problem(Reason::StreamRolledBack);
        let objects = self.problems.iter().map(|problem| problem.count).fold(0, u64::saturating_add);
        (self.completeness, has_rollback, self.problems.len(), self.settling, objects)
    }

    /// Returns whether `stream` may have no leader to report its counts, so that it could be at a limit unnoticed.
    #[must_use]
    pub fn may_hide_limit_of(&self, stream: &str) -> bool {
        let hides = |reason: &ReceivedReasonCode| {
            matches!(
                reason.known(),
                Some(Reason::StreamOffline | Reason::StreamLeaderless | Reason::StreamUnreadable)
            )
        };
        self.unconfirmed.iter().any(hides)
            || self
                .problems
                .iter()
                .any(|problem| hides(&problem.reason) && (problem.is_abridged() || problem.afflicts(stream)))
    }

    /// Returns whether a server refuses clients, because it is at its connection limit. No other limit concerns a node.
    #[must_use]
    pub fn has_full_server(&self) -> bool {
        self.problems
            .iter()
            .any(|problem| problem.reason.known() == Some(Reason::LimitReached) && !problem.nodes.is_empty())
    }

    /// Returns whether one of the lasting problems has this reason.
    #[must_use]
    pub fn has_problem(&self, reason: Reason) -> bool {
        self.problems.iter().any(|problem| problem.reason.known() == Some(reason))
    }
}

impl StreamProblem {
    /// The problems that a server causes by not running what it is assigned.
    pub const NOT_RUNNING_REASONS: [Reason; 5] = [
        Reason::StreamOffline,
        Reason::StreamLeaderless,
        Reason::StreamReplicaDown,
        Reason::ConsumerUnavailable,
        Reason::ConsumerReplicaDown,
    ];

    /// The problems of applications on a forest that works. They are reported and make `doctor` fail, but leave the forest's
    /// status alone, so that a stopped worker cannot hold up a script that waits for a healthy forest.
    pub const WORKLOAD_REASONS: [Reason; 6] = [
        Reason::LimitReached,
        Reason::ConsumerStuck,
        Reason::JobsFailed,
        Reason::StreamCopyStuck,
        Reason::MqttConsumerOrphaned,
        Reason::StreamSingleCopy,
    ];

    /// Returns whether this is only information, which requires no action.
    #[must_use]
    pub fn is_notice(&self) -> bool {
        self.status == HealthStatus::Pass
    }

    /// Returns whether streams or consumers have stopped, because too few of their replicas run.
    #[must_use]
    pub fn is_unavailable(&self) -> bool {
        self.status == HealthStatus::Fail
            && self.reason.known().is_some_and(|reason| Self::NOT_RUNNING_REASONS.contains(&reason))
    }

    /// Drops all but the first names, which keeps `/health` small.
    pub fn abridge(&mut self) {
        self.names.truncate(MAX_NAMES);
    }

    /// Returns whether [`Self::abridge`] has dropped the names of affected objects.
    #[must_use]
    pub fn is_abridged(&self) -> bool {
        self.names.len() == MAX_NAMES && self.count > MAX_NAMES as u64
    }

    /// Removes what only trusted callers may see.
    pub fn withhold_names(&mut self) {
        self.names.clear();
        self.detail = None;
        self.facts = RemedyFacts::default();
    }
}

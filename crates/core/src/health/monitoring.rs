//! The parts of the health report through which the nodes coordinate notifications and scheduled verifications.

use std::collections::BTreeMap;

use forest_basics::reason::ReceivedReasonCode;
use forest_basics::time::Rfc3339Schema;
use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::HealthReport;

/// The state of a forest's notifications, as one node knows it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NotificationReport {
    /// The current and the recent problems, by problem id.
    pub problems: BTreeMap<String, NotifiedProblem>,
    /// The nodes that have answered this node's latest request for their health.
    pub responding_nodes: Vec<String>,
    /// Why a request of this node has failed in the last two minutes, or `null`. It never has the path of a URL.
    pub last_error: Option<String>,
}

/// A problem, and how far its notifications have come.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NotifiedProblem {
    /// The problem as it was when it started.
    pub problem: ForestProblem,
    /// The progress of the notifications.
    pub stage: NotificationStage,
    /// Time at which the problem reached that stage. Of two nodes' records, the later one counts.
    #[schemars(with = "Rfc3339Schema")]
    pub changed_at: Timestamp,
}

/// Something that the operator must know.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ForestProblem {
    /// The stable reason code.
    pub reason: ReceivedReasonCode,
    /// The affected nodes. The list is empty if the problem concerns the whole forest.
    pub nodes: Vec<String>,
    /// The description for people.
    pub message: String,
    /// The next step.
    pub remedy: String,
}

/// The progress of a problem's two notifications.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum NotificationStage {
    /// The webhook has yet to accept the message about the start.
    Pending,
    /// It has accepted that message.
    Firing,
    /// It has also accepted the message about the end.
    Resolved,
}

/// The scheduled comparisons of the replicas, as one node knows them. A divergence is reported as a stream problem.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ScheduledVerificationReport {
    /// Whether this node is comparing the replicas now.
    pub running: bool,
    /// Time at which the last comparison ended, or `null` if none is known.
    #[schemars(with = "Option<Rfc3339Schema>")]
    pub finished_at: Option<Timestamp>,
    /// Why that comparison did not cover every stream, or `null` if it did.
    pub error: Option<String>,
}

impl ScheduledVerificationReport {
    /// Says why the last comparison is incomplete, if it is.
    #[must_use]
    pub fn describe_error(&self) -> Option<String> {
        self.error
            .as_ref()
            .map(|cause| format!("the last scheduled verification is incomplete, because {cause}"))
    }

    /// Returns the report with the most recent comparison.
    pub fn newest<'a>(reports: impl IntoIterator<Item = &'a HealthReport>) -> Option<&'a Self> {
        reports
            .into_iter()
            .filter_map(|report| report.verification.as_ref())
            .max_by_key(|own| own.finished_at)
    }
}

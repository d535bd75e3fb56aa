//! NimsForest's events in the health report.

use forest_basics::time::{Rfc3339Schema, rfc3339};
use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::HealthReport;
use crate::streams::format_count;

/// The view that a node of a NimsForest forest has of the events in `RIVER`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NimsforestEventsReport {
    /// Number of stored events that are neither finished nor parked, including those that no tree watches. Only the active
    /// node reports it.
    pub waiting: Option<u64>,
    /// Number of parked events. Only the active node reports it.
    pub parked: Option<u64>,
    /// The events that the current run of NimsForest has finished. Only the active node reports it.
    #[serde(default)]
    pub finished: Option<FinishedEvents>,
    /// The last exit, parked event or logged error that this node's agent has seen, or `null` if there was none.
    #[serde(default)]
    pub last_failure: Option<NimsforestFailure>,
    /// Number of waiting events on which NimsForest is working on this node.
    pub unfinished: u64,
    /// The unplanned exits of the last ten minutes that this node knows of, oldest first.
    pub exits: Vec<NimsforestExitReport>,
    /// Always `false`. The programs of release 0.2 cannot read a report without it.
    #[serde(default)]
    pub uses_holding_stream: bool,
}

/// The events that one run of NimsForest has finished, including those for which it has logged an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct FinishedEvents {
    /// Their number.
    pub count: u64,
    /// The time at which the agent began to feed that run.
    #[schemars(with = "Rfc3339Schema")]
    pub since: Timestamp,
}

/// Something that went wrong in NimsForest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NimsforestFailure {
    /// The time at which it was noticed.
    #[schemars(with = "Rfc3339Schema")]
    pub time: Timestamp,
    /// A sentence for the operator. It may quote NimsForest's log.
    pub message: String,
}

/// The reports of a forest's nodes on NimsForest's work, for `status` and the status page.
#[derive(Debug, Clone, Copy)]
pub struct ApplicationSummary<'a> {
    /// The events of the current run, or `None` while no node counts them.
    pub counts: Option<EventCounts>,
    /// The latest failure on any node.
    pub last_failure: Option<&'a NimsforestFailure>,
}

/// The events of NimsForest's current run, with those that earlier runs have left.
#[derive(Debug, Clone, Copy)]
pub struct EventCounts {
    /// The start of the run.
    pub since: Timestamp,
    /// The numbers of accepted, finished, waiting and parked events, each with that word.
    pub by_state: [(&'static str, u64); 4],
}

impl<'a> ApplicationSummary<'a> {
    /// Returns `None` if none of `reports` has NimsForest's events.
    pub fn of(reports: impl Iterator<Item = &'a HealthReport> + Clone) -> Option<Self> {
        let events = reports.filter_map(|report| report.nimsforest_events.as_ref());
        events.clone().next()?;

        let failures = events.clone().filter_map(|events| events.last_failure.as_ref());
        Some(Self {
            // A node that is cut off may still take itself for the active one.
            counts: events.filter_map(NimsforestEventsReport::counts).max_by_key(|counts| counts.since),
            last_failure: failures.max_by_key(|failure| failure.time),
        })
    }
}

impl NimsforestEventsReport {
    fn counts(&self) -> Option<EventCounts> {
        let FinishedEvents { count: finished, since } = self.finished?;
        let waiting = self.waiting?;
        let parked = self.parked?;
        let accepted = finished.saturating_add(waiting).saturating_add(parked);
        let by_state =
            [("accepted", accepted), ("finished", finished), ("waiting", waiting), ("parked", parked)];
        Some(EventCounts { since, by_state })
    }
}

/// An exit of NimsForest that nobody has asked for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NimsforestExitReport {
    /// The node on which it ran.
    pub node: String,
    /// The time at which the exit was noticed.
    #[schemars(with = "Rfc3339Schema")]
    pub time: Timestamp,
    /// The cause of its end, such as `signal 9`.
    pub cause: String,
    /// Number of unfinished events, which the next run repeats. For a node that stopped responding, it is that of the
    /// node's last report. It is `null` if no agent saw the exit.
    pub repeated: Option<u64>,
}

impl NimsforestExitReport {
    /// Returns a sentence for the operator.
    #[must_use]
    pub fn describe(&self) -> String {
        let repeated = match self.repeated {
            Some(count) => format_count(count, "unfinished event"),
            None => "at most one batch of events for each tree".to_owned(),
        };
        let Self { node, time, cause, .. } = self;
        format!(
            "NimsForest stopped unexpectedly on {node} at {} ({cause}), and repeats {repeated}",
            rfc3339(*time)
        )
    }
}

/// The reason why an event was parked.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    Serialize,
    Deserialize,
    JsonSchema,
    strum::IntoStaticStr,
    strum::EnumString,
)]
#[strum(serialize_all = "snake_case")]
#[serde(rename_all = "snake_case")]
pub enum ParkCause {
    /// NimsForest cannot decode its envelope.
    Undecodable,
    /// NimsForest kept exiting while it worked on the event.
    Exits,
    /// NimsForest kept failing to write its result to `HUMUS`.
    FailedWrites,
}

impl ParkCause {
    /// Returns a few words for the operator.
    #[must_use]
    pub fn describe(self) -> &'static str {
        match self {
            Self::Undecodable => "not a valid envelope",
            Self::Exits => "NimsForest exits",
            Self::FailedWrites => "its result is not stored",
        }
    }
}

//! NimsForest's events in the health report.

use std::collections::BTreeMap;

use forest_basics::sanitize;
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
    /// The events that have ended, on any node. Only the active node reports it.
    #[serde(default)]
    pub finished: Option<FinishedEvents>,
    /// The last exit, failed event or lost write that this node's agent knows of, or `null` if there was none.
    #[serde(default)]
    pub last_failure: Option<NimsforestFailure>,
    /// The results of each component in the current run, by its kind and name. Only the active node reports them.
    #[serde(default)]
    pub components: BTreeMap<String, ComponentResults>,
    /// The sources whose latest requests NimsForest has all refused, by name. Only the active node reports them.
    #[serde(default)]
    pub refusing_sources: BTreeMap<String, SourceRefusals>,
    /// The nims for which events have had to wait in the last minute, by name. Only the active node reports them.
    #[serde(default)]
    pub busy_nims: Vec<String>,
    /// Number of refused webhooks that were dropped early, to make room. Only the active node reports it.
    #[serde(default)]
    pub dropped_webhooks: u64,
    /// Number of waiting events on which NimsForest is working on this node.
    pub unfinished: u64,
    /// The unplanned exits of the last ten minutes that this node knows of, oldest first.
    pub exits: Vec<NimsforestExitReport>,
    /// Always `false`. The programs of release 0.2 cannot read a report without it.
    #[serde(default)]
    pub uses_holding_stream: bool,
}

/// The totals of a forest's events.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct FinishedEvents {
    /// Number of events whose work has succeeded.
    pub count: u64,
    /// Number of events for which a script has returned nothing.
    #[serde(default)]
    pub ignored: u64,
    /// Number of attempts at an event that have failed, including those in an outage.
    #[serde(default)]
    pub failures: u64,
    /// The time at which the agents began to count.
    #[schemars(with = "Rfc3339Schema")]
    pub since: Timestamp,
}

/// The results of one tree, treehouse, nim or songbird in a run of NimsForest. An outage does not count.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ComponentResults {
    /// Number of inputs that it has handled.
    pub succeeded: u64,
    /// Number of inputs for which its script has returned nothing.
    pub ignored: u64,
    /// Number of inputs on which it has failed.
    pub failed: u64,
    /// The last error that it has logged.
    pub last_error: Option<String>,
    /// Whether it has handled an input in an earlier run.
    pub has_worked_before: bool,
    /// The time at which it last got an input, in any run.
    #[schemars(with = "Option<Rfc3339Schema>")]
    pub last_input_at: Option<Timestamp>,
}

impl ComponentResults {
    /// Adds the counts and the error of `later` results.
    pub fn add(&mut self, later: Self) {
        self.succeeded += later.succeeded;
        self.ignored += later.ignored;
        self.failed += later.failed;
        self.last_error = later.last_error.or(self.last_error.take());
    }
}

/// The requests for a source that NimsForest has refused since it last accepted one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SourceRefusals {
    /// Their number.
    pub count: u64,
    /// The HTTP status of the last one.
    pub status: u16,
    /// The time of the last one.
    #[schemars(with = "Rfc3339Schema")]
    pub time: Timestamp,
}

impl SourceRefusals {
    fn describe(self, source: &str) -> String {
        let requests = match self.count {
            1 => "its last request".to_owned(),
            count => format!("all of its last {count} requests"),
        };
        let hint = if self.status == 401 { ", as with a wrong secret" } else { "" };
        format!("source {} has refused {requests} with status {}{hint}", sanitize::line(source), self.status)
    }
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
    /// The forest's events, or `None` while no node counts them.
    pub counts: Option<EventCounts>,
    /// The latest failure on any node.
    pub last_failure: Option<&'a NimsforestFailure>,
    /// The report of the node that counts the events.
    pub active: Option<&'a NimsforestEventsReport>,
}

/// The numbers of a forest's events.
#[derive(Debug, Clone, Copy)]
pub struct EventCounts {
    /// The time at which the agents began to count.
    pub since: Timestamp,
    /// The numbers of accepted, finished, waiting, parked and ignored events, each with that word.
    pub by_state: [(&'static str, u64); 5],
    /// Number of failed attempts.
    pub failures: u64,
}

impl<'a> ApplicationSummary<'a> {
    /// Returns `None` if none of `reports` has NimsForest's events.
    pub fn of(reports: impl Iterator<Item = &'a HealthReport> + Clone) -> Option<Self> {
        let events = reports.filter_map(|report| report.nimsforest_events.as_ref());
        events.clone().next()?;

        let failures = events.clone().filter_map(|events| events.last_failure.as_ref());
        // A node that is cut off may still take itself for the active one, but counts nothing more.
        let active = events.filter(|events| events.counts().is_some());
        let active = active.max_by_key(|events| events.finished.map(|totals| (totals.since, totals.count)));
        Some(Self {
            counts: active.and_then(NimsforestEventsReport::counts),
            last_failure: failures.max_by_key(|failure| failure.time),
            active,
        })
    }

    /// Returns a sentence for each source whose latest requests were all refused, and one for dropped requests.
    pub fn describe_refusals(self) -> impl Iterator<Item = String> {
        let sources = self.active.into_iter().flat_map(|events| &events.refusing_sources);
        let dropped = self.active.map(|events| events.dropped_webhooks).filter(|count| *count > 0);
        let describe_drops =
            |count| format!("dropped {} early, to make room", format_count(count, "refused webhook"));
        sources.map(|(source, refusals)| refusals.describe(source)).chain(dropped.map(describe_drops))
    }

    /// Returns a sentence for each nim for which events wait.
    pub fn describe_busy_nims(self) -> impl Iterator<Item = String> {
        self.active.into_iter().flat_map(|events| &events.busy_nims).map(|name| {
            let name = sanitize::line(name).replace('`', "'");
            format!("events wait for nim {name}; raise engine.nims.{name}.copies in the spec, so that it works on more at once")
        })
    }
}

impl NimsforestEventsReport {
    fn counts(&self) -> Option<EventCounts> {
        let FinishedEvents { count: finished, ignored, failures, since } = self.finished?;
        let waiting = self.waiting?;
        let parked = self.parked?;
        let accepted = [finished, waiting, parked, ignored].into_iter().fold(0, u64::saturating_add);
        let by_state = [
            ("accepted", accepted),
            ("finished", finished),
            ("waiting", waiting),
            ("parked", parked),
            ("ignored", ignored),
        ];
        Some(EventCounts { since, by_state, failures })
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
    /// A component has logged an error for it.
    Failed,
    /// NimsForest kept exiting while it worked on the event.
    Exits,
    /// NimsForest kept failing to write its result to `HUMUS`.
    FailedWrites,
    /// NimsForest kept making no progress with it.
    Hangs,
    /// NimsForest's log did not show its outcome.
    UnknownOutcome,
    /// It kept getting a status of 500 or above, while other events succeeded.
    ServerErrors,
    /// NimsForest has refused the stored webhook. It is kept for a day.
    Refused,
    /// The active node could not read the stored webhook, because that node joined the forest later.
    Unreadable,
}

impl ParkCause {
    /// Returns a few words for the operator.
    #[must_use]
    pub fn describe(self) -> &'static str {
        match self {
            Self::Undecodable => "not a valid envelope",
            Self::Failed => "a component has failed",
            Self::Exits => "NimsForest exited at this event",
            Self::FailedWrites => "its result is not stored",
            Self::Hangs => "NimsForest hung at this event",
            Self::UnknownOutcome => "NimsForest's log did not show the outcome",
            Self::ServerErrors => "it kept getting a server error",
            Self::Refused => "NimsForest has refused this webhook",
            Self::Unreadable => "only older nodes can read this webhook",
        }
    }
}

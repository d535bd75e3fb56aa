//! NimsForest's events in the health report.

use forest_basics::time::{Rfc3339Schema, rfc3339};
use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::streams::format_count;

/// The view that a node of a NimsForest forest has of the events in `RIVER`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NimsforestEventsReport {
    /// Number of stored events that are neither finished nor parked, including those that no tree watches. Only the active
    /// node reports it.
    pub waiting: Option<u64>,
    /// Number of parked events. Only the active node reports it.
    pub parked: Option<u64>,
    /// Number of waiting events on which NimsForest is working on this node.
    pub unfinished: u64,
    /// The unplanned exits of the last ten minutes that this node knows of, oldest first.
    pub exits: Vec<NimsforestExitReport>,
    /// Whether a server of this node may still divert its clients' events to `HELD`, the holding stream of release 0.1.
    pub uses_holding_stream: bool,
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

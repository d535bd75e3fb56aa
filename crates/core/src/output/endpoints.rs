//! The bodies of the agent's JSON endpoints other than `/health`.

use std::fmt;
use std::net::IpAddr;

use forest_basics::id::{ForestId, NodeId};
use forest_basics::reason::{HealthStatus, ReceivedReasonCode};
use forest_basics::time::Rfc3339Schema;
use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::health::{AgentStep, HealthCheckName, HealthReport, ReconcileStepName};

/// The result of a liveness or readiness probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum HttpProbeStatus {
    /// The HTTP status is 200.
    Pass,
    /// The HTTP status is 503.
    Fail,
}

impl HttpProbeStatus {
    /// Returns `Pass` if `condition` holds, and `Fail` otherwise.
    #[must_use]
    pub fn pass_if(condition: bool) -> Self {
        if condition { Self::Pass } else { Self::Fail }
    }
}

/// Whether the agent itself is making progress, and which agent it is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LivenessResponse {
    /// `fail` if the reconciler is stuck.
    pub status: HttpProbeStatus,
    /// The agent that responded.
    #[serde(flatten)]
    pub identity: AgentIdentity,
}

/// The identity of an agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AgentIdentity {
    /// Id of the agent's forest.
    pub forest_id: ForestId,
    /// Id of the agent's node.
    pub node_id: NodeId,
    /// Instance id of the agent's installation.
    pub instance: String,
    /// Random id of the agent process. It distinguishes a cloned machine from the original.
    pub process: String,
    /// Source address of the request, as the agent saw it.
    pub caller: IpAddr,
    /// The current time by the node's clock.
    #[schemars(with = "Rfc3339Schema")]
    pub time: Timestamp,
}

/// Whether the node can serve clients.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ReadinessResponse {
    /// `pass` if `missing` is empty.
    pub status: HttpProbeStatus,
    /// The required health checks that do not pass.
    pub missing: Vec<UnmetReadinessCheck>,
}

impl ReadinessResponse {
    /// The health checks that must pass before a node is ready.
    pub const REQUIRED_CHECKS: [HealthCheckName; 3] =
        [HealthCheckName::EngineProcess, HealthCheckName::NatsServer, HealthCheckName::NatsJetstream];
}

/// A health check that keeps a node from being ready.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct UnmetReadinessCheck {
    /// The health check's key in `/health`.
    #[schemars(with = "String", extend("enum" = ReadinessResponse::REQUIRED_CHECKS.map(HealthCheckName::as_str)))]
    pub check: HealthCheckName,
    /// The health check's reason code.
    pub reason: Option<ReceivedReasonCode>,
    /// The health check's result as a sentence.
    pub output: String,
}

/// The recent events of one agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AgentEventsResponse {
    /// The events, oldest first.
    #[schemars(length(max = AgentEventsResponse::MAX_EVENTS))]
    pub events: Vec<AgentEventLogEntry>,
}

impl AgentEventsResponse {
    /// Number of events kept in the agent's event log. That covers months on a quiet node, or a night on a failing one.
    pub const MAX_EVENTS: usize = 500;
}

/// A change in the state of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AgentEventLogEntry {
    /// Time of the event.
    #[schemars(with = "Rfc3339Schema")]
    pub time: Timestamp,
    /// Name of the milestone, reconcile step or health check that the event is about.
    #[schemars(with = "String")]
    pub step: EventSubject,
    /// Status of the event.
    pub status: EventStatus,
    /// Stable reason code, if there is one.
    pub reason: Option<ReceivedReasonCode>,
    /// What happened. It is empty for untrusted callers.
    pub message: String,
}

/// The subject of an event. It is displayed as in JSON, such as `meta_leader`, `witness` or `nats:server`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EventSubject {
    /// The agent has started.
    Agent,
    /// The node has become ready.
    Ready,
    /// The agent reloads, or has refused to.
    Reload,
    /// The agent stops.
    Stopping,
    /// The node has become the meta leader.
    MetaLeader,
    /// NimsForest has become operational on the node.
    NimsforestActive,
    /// The node has begun to leave the forest.
    Leaving,
    /// The node is no longer a member.
    Left,
    /// Another node was removed from the registry.
    PeerRemoved,
    /// Background work on the streams, such as a scheduled backup.
    Streams,
    /// A server has disconnected clients that read too slowly.
    SlowConsumer,
    /// An operator's command has ended. Only morpheus reports this.
    Operation,
    /// A reconcile step has acted.
    #[serde(untagged)]
    Step(ReconcileStepName),
    /// The result of a health check has changed.
    #[serde(untagged)]
    Check(HealthCheckName),
    /// A subject that only a newer agent knows, preserved verbatim.
    #[serde(untagged)]
    Unknown(String),
}

impl fmt::Display for EventSubject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Step(step) => write!(f, "{}", AgentStep::Reconciling(*step)),
            _ => self.serialize(f),
        }
    }
}

/// The severity of an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema, strum::Display)]
#[strum(serialize_all = "snake_case")]
#[serde(rename_all = "lowercase")]
pub enum EventStatus {
    /// The subject has become healthy.
    Pass,
    /// The subject needs the operator's attention.
    Warn,
    /// The subject does not work.
    Fail,
    /// Progress, or an action of the agent itself.
    #[serde(other)]
    Info,
}

impl From<HealthStatus> for EventStatus {
    fn from(status: HealthStatus) -> Self {
        match status {
            HealthStatus::Pass => Self::Pass,
            HealthStatus::Warn => Self::Warn,
            HealthStatus::Fail => Self::Fail,
        }
    }
}

/// The health of every node of a forest, as collected by one agent.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ForestHealthResponse {
    /// The forest id.
    pub forest_id: ForestId,
    /// The overall status of the forest.
    pub status: HealthStatus,
    /// The nodes, sorted by id.
    pub nodes: Vec<ForestHealthResponseNode>,
    /// Ids of the nodes that did not respond.
    pub unreachable: Vec<NodeId>,
}

/// The health of one node of a forest.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ForestHealthResponseNode {
    /// The node id.
    pub node_id: NodeId,
    /// The node's health report, or `null` if it did not respond.
    pub health: Option<HealthReport>,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn event_keeps_its_json_whether_or_not_its_subject_is_known() {
        for (name, subject) in [
            ("meta_leader", EventSubject::MetaLeader),
            ("witness", EventSubject::Step(ReconcileStepName::Witness)),
            ("nats:server", EventSubject::Check(HealthCheckName::NatsServer)),
            ("moon:phase", EventSubject::Unknown("moon:phase".to_owned())),
        ] {
            let json = json!({
                "time": "2026-11-22T20:16:55Z", "step": name, "status": "info", "reason": null, "message": "",
            });
            let event: AgentEventLogEntry = serde_json::from_value(json.clone()).unwrap();
            assert_eq!(event.step, subject);
            assert_eq!(subject.to_string(), name);
            assert_eq!(serde_json::to_value(event).unwrap(), json);
        }
    }
}

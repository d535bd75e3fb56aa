//! The bodies of the agent's JSON endpoints other than `/health`.

use std::net::IpAddr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::health::{HealthCheckName, HealthReport, HealthStatus};
use crate::id::{ForestId, NodeId};
use crate::reason::ReceivedReasonCode;
use crate::time::Rfc3339Schema;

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
    #[schemars(with = "ForestId")]
    pub forest_id: String,
    /// Id of the agent's node.
    #[schemars(with = "NodeId")]
    pub node_id: String,
    /// Instance id of the agent's installation.
    pub instance: String,
    /// Random id of the agent process. It distinguishes a cloned machine from the original.
    pub process: String,
    /// Source address of the request, as the agent saw it.
    pub caller: IpAddr,
    /// The current time by the node's clock.
    #[serde(default)]
    #[schemars(with = "Rfc3339Schema")]
    pub time: String,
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
    #[schemars(extend("enum" = ReadinessResponse::REQUIRED_CHECKS.map(HealthCheckName::as_str)))]
    pub check: String,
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
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AgentEventLogEntry {
    /// Time of the event.
    #[schemars(with = "Rfc3339Schema")]
    pub time: String,
    /// Name of the milestone, reconcile step or health check that the event is about.
    pub step: String,
    /// Status of the event: `pass`, `warn` or `fail`, or `info` for progress and for the agent's own actions.
    pub status: String,
    /// Stable reason code, if there is one.
    pub reason: Option<ReceivedReasonCode>,
    /// What happened. It is empty for untrusted callers.
    pub message: String,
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
    pub unreachable: Vec<String>,
}

/// The health of one node of a forest.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ForestHealthResponseNode {
    /// The node id.
    pub node_id: String,
    /// The node's health report, or `null` if it did not respond.
    pub health: Option<HealthReport>,
}

//! The known state of this node and its forest: plain data and pure functions of it.
//!
//! Only the reconciler updates [`ObservedNodeState`] and publishes a [`NodeStatusSnapshot`]. All other code gets copies. This
//! module does not depend on the code that probes, decides or applies.

mod cluster_view;
mod cpu_history;
mod events;
mod hang;
mod join_slots;
pub mod nats_checks;
pub(crate) mod nimsforest;
mod observed;
mod probe_result;
mod snapshot;
mod step_stats;

pub use cluster_view::{JetStreamLimits, ProbedClusterState, SystemAccountEndpoint};
pub use cpu_history::CpuHistory;
pub use events::{AgentEventLog, AgentEventLogEntry, RELOAD_REFUSED_PREFIX};
pub use hang::{DetectedServerHang, NatsServerHangKind};
pub use join_slots::ClusterJoinSlotTracker;
pub use nimsforest::role::{DesiredNimsforestRole, FailoverStatusReceiver, NimsforestFailoverStatus};
pub use nimsforest::runs::NimsforestRunHistory;
pub use nimsforest::startup::NimsforestStartupState;
pub use observed::{
    ChildProcessName, ChildProcessSummary, DesiredRunSender, NodeAddresses, ObservedNodeState,
    ObservedStateUpdate, RegistrySnapshot, SecretsSnapshot,
};
pub use probe_result::{EngineProbeResult, MAX_PROBE_DURATION, NodeHealthProbeResult};
pub use snapshot::{
    CheckResults, ClientProxyTarget, EngineStatusSnapshot, HealthCheckMeasurement, HealthCheckResult,
    NodeStatusSnapshot, PeerReachabilityResult,
};
pub use step_stats::ReconcileStatsByStep;

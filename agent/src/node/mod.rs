//! The known state of this node and its forest: data, functions of it, and the handles through which tasks share their
//! state. Merging the engine's status may read `/proc` to identify a new process.
//!
//! Only the reconciler updates [`ObservedNodeState`] and publishes a [`NodeStatus`]. All other code gets copies. This
//! module does not depend on the code that probes, decides or applies.

mod backup;
mod child_process;
mod cluster;
mod cluster_view;
mod cpu_history;
mod document;
mod events;
mod foreign_routes;
mod gate;
mod hang;
mod join_slots;
pub mod nats_checks;
mod network;
pub mod nimsforest;
mod observed;
mod probe_result;
mod share;
mod status;
mod step_stats;
mod tunnel;

pub use backup::{BackupHistory, ScheduledBackupStatus};
pub use child_process::{
    ChildProcessName, DesiredRunSender, LaunchComparison, ObservedChildProcess, ObservedEngine,
};
pub use cluster::ObservedCluster;
pub use cluster_view::{PeerReportedLeader, ProbedClusterState, SystemAccountEndpoint};
pub use cpu_history::CpuHistory;
pub use document::AcceptedDocument;
pub use events::AgentEventLog;
pub use foreign_routes::ForeignRoutes;
pub use gate::{GateFailure, GateRecord, PendingGate};
pub use hang::{DetectedServerHang, NatsServerHangKind};
pub use join_slots::ClusterJoinSlotTracker;
pub use nats_checks::EngineProbeResult;
pub use network::{NodeAddresses, ObservedNetwork};
pub use observed::{ObservedClusterMember, ObservedNodeState, ObservedStateUpdate, VanishedStore};
pub use probe_result::{ClientCounts, MAX_PROBE_DURATION, NodeHealthProbeResult, ProberReport};
pub use share::{ObservedClusterRecord, ObservedRegistry, ObservedShare, TrustedForestState};
pub use status::{
    AgentInstanceInfo, BackgroundStatus, BinaryDigests, CheckResults, ClientProxyTarget, ClusterStatus,
    EngineStatus, HealthCheckMeasurement, HealthCheckResult, NodeStatus, PeerOutage, PeerReachabilityResult,
};
pub use step_stats::ReconcileStatsByStep;
pub use tunnel::{ObservedTunnel, TUNNEL_DEVICE, TunnelMode, may_use_tunnel};

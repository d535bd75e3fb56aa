//! The known state of this node and its forest: plain data and pure functions of it.
//!
//! Only the reconciler updates [`ObservedState`] and publishes a [`NodeSnapshot`]. All other code gets copies. This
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

pub use cluster_view::{ClusterView, JetStreamLimits, SystemEndpoint};
pub use cpu_history::CpuHistory;
pub use events::{EventLog, EventRecord, RELOAD_REFUSED_PREFIX};
pub use hang::{Hang, HangKind};
pub use join_slots::JoinSlotTracker;
pub use nimsforest::role::{DesiredRole, FailoverStatus, FailoverStatusReceiver};
pub use nimsforest::runs::RunHistory;
pub use nimsforest::startup::NimsforestStartup;
pub use observed::{
    ChildName, ChildSummary, DesiredRunSender, NodeAddresses, ObservedState, RegistrySnapshot,
    SecretsSnapshot, StateUpdate,
};
pub use probe_result::{EngineProbeResult, MAX_PROBE_DURATION, ProbeResult};
pub use snapshot::{
    CheckResult, CheckResults, EngineSnapshot, NodeSnapshot, ObservedValue, PeerProbe, ProxyTarget,
};
pub use step_stats::StepStats;

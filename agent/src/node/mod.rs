//! The known state of this node and its forest: plain data and pure functions of it.
//!
//! Only the reconciler updates [`ObservedState`] and publishes a [`NodeSnapshot`]. All other code gets copies. This module does not
//! depend on the code that probes, decides or applies.

mod acts;
mod ailment;
mod application;
mod events;
mod hour;
mod lives;
mod observation;
mod ruling;
mod seen;
mod snapshot;
mod turn;
pub mod verdict;
mod view;

pub use acts::StepStats;
pub use ailment::{Hang, HangKind};
pub use application::NimsforestStartup;
pub use events::{EventRecord, EventLog, RELOAD_REFUSED_PREFIX};
pub use hour::CpuHistory;
pub use lives::RunHistory;
pub use observation::{EngineProbeResult, MAX_PROBE_DURATION, ProbeResult};
pub use ruling::{DesiredRole, FailoverStatusReceiver, FailoverStatus};
pub use seen::{ChildName, ChildSummary, StateUpdate, RegistrySnapshot, NodeAddresses, SecretsSnapshot, ObservedState, DesiredRunSender};
pub use snapshot::{EngineSnapshot, CheckResult, CheckResults, ObservedValue, ProxyTarget, PeerProbe, NodeSnapshot};
pub use turn::JoinSlotTracker;
pub use view::{JetStreamLimits, SystemEndpoint, ClusterView};

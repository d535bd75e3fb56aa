//! The desired NimsForest role of this node, as published by the failover controller.

use std::collections::BTreeSet;
use std::time::Duration;

use forest_host::atomic_file::FileIdentity;
use tokio::sync::watch;

use crate::node::ClientProxyTarget;

/// Whether this node should run NimsForest. The failover controller ([`crate::nimsforest`]) sets it, and the engine
/// step reads it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum DesiredNimsforestRole {
    /// It is not yet known whether this node should run NimsForest. The running process continues, and NimsForest is
    /// not started.
    #[default]
    Unknown,
    /// There is no NimsForest leader lease, because the forest has never had three nodes. The founder runs NimsForest.
    Founder,
    /// NimsForest stays held on this node.
    Standby,
    /// NimsForest should run here, but the preparations are not finished.
    Preparing,
    /// NimsForest is running here, or the held process with this pid should be released.
    Active(u32),
}

/// State that the NimsForest failover controller publishes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NimsforestFailoverStatus {
    /// Whether this node should release NimsForest or keep it held.
    pub role: DesiredNimsforestRole,
    /// Time since boot at which this node's lease no longer allows a release. A change wakes nobody.
    pub lease_deadline: Option<Duration>,
    /// The nodes that are presumed down. A change wakes nobody.
    pub down_nodes: BTreeSet<String>,
    /// The last known holder of the leader lease.
    pub lease_holder: Option<String>,
    /// (stream, node) pairs of the streams that have one replica although the forest has three or more nodes.
    pub under_replicated: Vec<(String, String)>,
    /// The running NimsForest process and its client address, once its server listens.
    pub client_target: Option<ClientProxyTarget>,
    /// The NimsForest process whose server has caught up with the meta group.
    pub caught_up_pid: Option<u32>,
    /// The binary whose application has started although it was held.
    pub unholdable_binary: Option<FileIdentity>,
}

/// Receiver of the NimsForest failover controller's latest state.
#[derive(Debug, Clone)]
pub struct FailoverStatusReceiver(pub watch::Receiver<NimsforestFailoverStatus>);

impl Default for FailoverStatusReceiver {
    fn default() -> Self {
        Self(watch::channel(NimsforestFailoverStatus::default()).1)
    }
}

impl FailoverStatusReceiver {
    /// Returns the latest desired role: whether this node should release NimsForest or keep it held.
    #[must_use]
    pub fn desired_role(&self) -> DesiredNimsforestRole {
        self.0.borrow().role
    }

    /// Returns the NimsForest process and its client address, once its server listens. The process may have just exited.
    #[must_use]
    pub fn client_target(&self) -> Option<ClientProxyTarget> {
        self.0.borrow().client_target
    }

    /// Returns the (stream, node) pairs of streams that have one replica although the forest has three or more nodes.
    #[must_use]
    pub fn under_replicated(&self) -> Vec<(String, String)> {
        self.0.borrow().under_replicated.clone()
    }
}

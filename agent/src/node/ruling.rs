//! The desired NimsForest role of this node, as published by the failover controller.

use tokio::sync::watch;

/// Whether this node should run NimsForest. The failover controller ([`crate::nimsforest`]) sets it, and the engine
/// step reads it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Ruling {
    /// Not determined yet. The running process continues, and NimsForest is not started.
    #[default]
    Unknown,
    /// There is no lease, because the forest has never had three nodes. The founder runs NimsForest.
    Founder,
    /// This node should run the standby server.
    StandsBy,
    /// NimsForest should run here, but the preparations are not finished.
    Prepares,
    /// NimsForest is running here, or should replace the standby server with this pid.
    Runs(u32),
}

/// State that the failover controller publishes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Told {
    /// The desired role of this node.
    pub ruling: Ruling,
    /// (stream, node) pairs of the streams that have one replica although the forest has three or more nodes.
    pub single: Vec<(String, String)>,
}

/// Receiver of the failover controller's latest state.
#[derive(Debug, Clone)]
pub struct Rulings(pub watch::Receiver<Told>);

impl Default for Rulings {
    fn default() -> Self {
        Self(watch::channel(Told::default()).1)
    }
}

impl Rulings {
    /// Returns the latest desired role.
    #[must_use]
    pub fn latest(&self) -> Ruling {
        self.0.borrow().ruling
    }

    /// See [`Told::single`].
    #[must_use]
    pub fn single(&self) -> Vec<(String, String)> {
        self.0.borrow().single.clone()
    }
}

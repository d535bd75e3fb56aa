//! The observed state of the NimsForest application on this node: its role, startup progress and past runs.

pub(super) mod role;
pub(super) mod runs;
pub(super) mod startup;

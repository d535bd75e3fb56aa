//! A node's record of a change that has not passed its gate.

use std::sync::Arc;

use forest_core::health::GateState;
use forest_core::streams::GateBaseline;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::host::state_file::{AgentStateFileContents, StateFileKind};

/// The record of the node's gate, or `None` if the last change has passed it.
pub type PendingGate = Option<Arc<GateRecord>>;

/// A gate that is open or has failed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GateRecord {
    pub baseline: GateBaseline,
    /// The time at which a change opened the gate, until that change has checked it.
    pub opened_at: Option<Timestamp>,
    pub failure: Option<GateFailure>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GateFailure {
    /// Names the streams and consumers, so it is only for trusted callers.
    pub message: String,
    /// The counter of the operator's acknowledgements when the gate failed. A higher one accepts the loss.
    pub acknowledgement: u64,
}

impl GateRecord {
    pub fn state(&self) -> GateState {
        if self.failure.is_some() { GateState::Failed } else { GateState::Open }
    }
}

impl AgentStateFileContents for GateRecord {
    const KIND: StateFileKind = StateFileKind::Gate;
}

//! Restart request: a file in `state_dir` that asks for one restart with the current configuration. The daemon
//! writes it before it acknowledges `forest-agent restart`, and deletes it once both listed processes have been
//! replaced.

use serde::{Deserialize, Serialize};

use crate::host::state_file::{AgentStateFile, AgentStateFileContents, StateFileKind};

/// The engine and witness processes that the operator has asked to restart.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EngineRestartRequest {
    /// Pid of the engine process to restart.
    pub engine: u32,
    /// Pid of the witness, which is restarted once the new engine is healthy.
    pub witness: Option<u32>,
}

impl AgentStateFileContents for EngineRestartRequest {
    const KIND: StateFileKind = StateFileKind::RestartRequest;
}

pub type RestartRequestFile = AgentStateFile<EngineRestartRequest>;

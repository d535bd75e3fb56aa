//! Restart request: a file in `state_dir` that asks for one restart with the current configuration. `forest-agent
//! restart` writes it. The daemon performs the restart and deletes the file once both listed processes have been
//! replaced.

use serde::{Deserialize, Serialize};

use crate::state::{File, Kept, StateFile};

/// The processes to restart.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restart {
    /// Pid of the engine.
    pub engine: u32,
    /// Pid of the witness, which is restarted once the new engine is healthy.
    pub witness: Option<u32>,
}

impl Kept for Restart {
    const FILE: File = File::Restart;
}

pub type RestartFile = StateFile<Restart>;

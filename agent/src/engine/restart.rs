//! That the engine is to be restarted, once, by what is configured now: a file in state_dir that names its process.
//! Written by `forest-agent restart`, done by the daemon, which takes it away when both servers are new.

use serde::{Deserialize, Serialize};

use crate::state::{File, Kept, StateFile};

/// The processes that are to make way.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restart {
    /// The engine's.
    pub engine: u32,
    /// The witness's, which goes once the new engine is well.
    pub witness: Option<u32>,
}

impl Kept for Restart {
    const FILE: File = File::Restart;
}

pub type RestartFile = StateFile<Restart>;

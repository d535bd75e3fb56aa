//! The actions that the step can take on a running engine.

use super::restart::PendingEngineRestart;

/// What an apply does with the engine process.
#[derive(Clone)]
pub(super) enum EngineProcessAction {
    /// Do only what the desired state says: run the engine, stop it, or take a join slot. The other actions come on top of
    /// running it.
    FollowDesiredState,
    /// Make this server load the staged configuration.
    Reload(u32),
    /// Restart the engine process.
    Restart(PendingEngineRestart),
    /// Prepare the streams through this held NimsForest, and then release it.
    Release(u32),
    /// Replace this process with a held NimsForest, for this reason.
    Replace(u32, String),
}

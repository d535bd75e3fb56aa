//! The actions that the step can take on a running engine.

use super::restart::PendingEngineRestart;

/// The action to take on the running engine process once the configuration is ready.
#[derive(Clone)]
pub(super) enum EngineProcessAction {
    /// Leave the engine process running.
    KeepRunning,
    /// Make this server load the staged configuration.
    Reload(u32),
    /// Restart the engine process.
    Restart(PendingEngineRestart),
    /// Prepare the store through this standby server, and then replace the server with NimsForest.
    SwitchToNimsforest(u32),
    /// Replace this NimsForest process with the standby server, because it failed to become operational.
    SwitchToStandby(u32, String),
}

//! Tracks the sync policy and the store limits of the running engine, which only a restart changes.

use std::time::Duration;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use jiff::Timestamp;

use crate::config::AgentSettings;
use crate::node::ObservedClusterMember;
use crate::servers::engine::store::options::ReportedJetStreamStore;
use crate::servers::engine::store::options_file::StoreOptionsFile;

/// The running engine process's report about its store.
#[derive(Debug, Clone, Copy)]
pub(super) struct RunningEngineStore {
    pid: u32,
    reported: ReportedJetStreamStore,
    /// Time since the server last loaded its configuration, so it has run for at least this long.
    min_uptime: Duration,
}

impl RunningEngineStore {
    /// Returns `None` if the engine has not reported yet, or if it does not read the agent's configuration.
    pub(super) fn observe(settings: &AgentSettings, observed: &ObservedClusterMember) -> Option<Self> {
        let view = &observed.cluster.view;
        let pid = observed.engine.pid().filter(|pid| view.responding_pid == Some(*pid))?;
        if !observed.engine.runs_generated_config(settings) {
            return None;
        }

        let config_age = view.config_loaded_at.map(|loaded_at| Timestamp::now().duration_since(loaded_at));
        let min_uptime = config_age.and_then(|age| Duration::try_from(age).ok()).unwrap_or_default();
        Some(Self { pid, reported: view.store?, min_uptime })
    }

    /// Returns the fault to report if a restart would change the engine's options. Blocks, but writes nothing.
    pub(super) fn restart_needed_fault(self, settings: &AgentSettings) -> Option<Fault> {
        // The step `data_dir` reports a store that cannot be inspected.
        let changes = self.reported.options.changes_at_next_start(settings).ok()?;
        if changes.is_empty() {
            return None;
        }

        let message =
            format!("the engine (pid {}) needs a restart to change {}", self.pid, changes.join(" and "));
        Some(Fault::new(Reason::EngineRestartNeeded, message))
    }

    /// Writes what the next reload and the next start must know about the running engine.
    pub(super) fn persist(self, settings: &AgentSettings) -> Result<(), Fault> {
        StoreOptionsFile::new(settings).restore(self.pid, self.reported.options)?;
        // A full disk must not prevent a reload. The next pass tries again.
        if let Some(Err(fault)) =
            self.reported.memory_demand.map(|demand| demand.persist(settings, self.min_uptime))
        {
            tracing::debug!(%fault, "failed to record the memory that streams need");
        }
        Ok(())
    }
}

//! Tracks the sync policy and the store limits of the running engine.
//!
//! A reload raises the limits, and only a restart changes anything else. A restart would be a poor cure for a full store:
//! it waits for the other replicas, which cannot catch up or move while their own stores are full.

use std::time::Duration;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::nats::quirks::reloads_higher_store_limits;
use jiff::Timestamp;

use crate::config::AgentSettings;
use crate::node::ObservedClusterMember;
use crate::servers::engine::store::options::{JetStreamStoreOptions, ReportedJetStreamStore};
use crate::servers::engine::store::options_file::StoreOptionsFile;

/// The running engine process's report about its store.
#[derive(Debug, Clone, Copy)]
pub(super) struct RunningEngineStore {
    pid: u32,
    reported: ReportedJetStreamStore,
    can_reload_limits: bool,
    /// Time since the server last loaded its configuration, so it has run for at least this long.
    min_uptime: Duration,
}

impl RunningEngineStore {
    /// Returns `None` if the engine has not reported yet, or if it does not read the agent's configuration.
    pub(super) fn observe(settings: &AgentSettings, observed: &ObservedClusterMember) -> Option<Self> {
        let view = &observed.cluster.view;
        let pid = observed.responding_engine_pid()?;
        if !observed.engine.runs_generated_config(settings) {
            return None;
        }

        let config_age = view.config_loaded_at.map(|loaded_at| Timestamp::now().duration_since(loaded_at));
        let min_uptime = config_age.and_then(|age| Duration::try_from(age).ok()).unwrap_or_default();
        let can_reload_limits = view.version.is_some_and(reloads_higher_store_limits);
        Some(Self { pid, reported: view.store?, can_reload_limits, min_uptime })
    }

    /// Returns the options with the higher limits that the engine has yet to reload, if any. Blocks, but writes nothing.
    pub(super) fn options_to_reload(self, settings: &AgentSettings) -> Option<JetStreamStoreOptions> {
        if !self.can_reload_limits {
            return None;
        }
        // The step `data_dir` reports a store that cannot be inspected.
        self.reported.with_raised_limits(settings).ok()?
    }

    /// Returns the fault to report if a restart would change the engine's options. Blocks, but writes nothing.
    pub(super) fn restart_needed_fault(self, settings: &AgentSettings) -> Option<Fault> {
        // The step `data_dir` reports a store that cannot be inspected.
        let changes = self.reported.changes_at_next_start(settings).ok()?;
        if changes.is_empty() {
            return None;
        }

        let message =
            format!("the engine (pid {}) needs a restart to change {}", self.pid, changes.join(" and "));
        Some(Fault::new(Reason::EngineRestartNeeded, message))
    }

    /// Writes what the next reload and the next start must know about the running engine.
    pub(super) fn persist(self, settings: &AgentSettings) -> Result<(), Fault> {
        let options = self.options_to_reload(settings).unwrap_or(self.reported.options);
        StoreOptionsFile::new(settings).restore(self.pid, options)?;
        // A full disk must not prevent a reload. The next pass tries again.
        if let Some(Err(fault)) =
            self.reported.memory_demand.map(|demand| demand.persist(settings, self.min_uptime))
        {
            tracing::debug!(%fault, "failed to record the memory that streams need");
        }
        Ok(())
    }
}

//! Compares the operator's options with those that the engine and the witness have loaded. Writes nothing.

use std::collections::BTreeSet;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::spec::server_config::ServerConfigState;

use crate::config::AgentSettings;
use crate::reconciler::steps::ReconcileStepSyncStatus;
use crate::servers::engine::config_files;
use crate::servers::engine::launch_spec::ServerLaunchSpec;
use crate::servers::engine::server_options::LoadedServerOptionsFile;
use crate::servers::witness;

/// Returns the fault to report if the running engine cannot reload the configuration in `spec`.
pub(super) fn engine_restart_fault(settings: &AgentSettings, spec: &ServerLaunchSpec) -> Option<Fault> {
    let loaded = LoadedServerOptionsFile::new(settings, &spec.config_path);
    restart_fault("the engine", &loaded.changes_to(spec.config.text()))
}

/// Returns the fault to report if the running witness has outdated options. A restart of the engine restarts it too.
pub(super) fn witness_restart_fault(settings: &AgentSettings) -> Option<Fault> {
    let path = witness::config_path(settings);
    let config = config_files::read_newest(&path)?;
    restart_fault("the witness", &LoadedServerOptionsFile::new(settings, &path).changes_to(&config))
}

fn restart_fault(server: &str, changes: &BTreeSet<String>) -> Option<Fault> {
    if changes.is_empty() {
        return None;
    }

    let keys: Vec<_> = changes.iter().map(|name| format!("server.{name}")).collect();
    let message = format!("{server} needs a restart to change {}", keys.join(", "));
    Some(Fault::new(Reason::EngineRestartNeeded, message))
}

/// Returns the state of the engine's configuration, given the `result` of the step's check. Returns `None` unless the
/// configuration is known to be written.
pub(super) fn config_state(
    result: &Result<ReconcileStepSyncStatus, Fault>,
    is_responding: bool,
) -> Option<ServerConfigState> {
    match result {
        Ok(ReconcileStepSyncStatus::InSync(_)) if is_responding => Some(ServerConfigState::Applied),
        Ok(ReconcileStepSyncStatus::InSync(_)) => Some(ServerConfigState::Loading),
        Err(fault) if fault.reason == Reason::EngineRestartNeeded => Some(ServerConfigState::RestartNeeded),
        _ => None,
    }
}

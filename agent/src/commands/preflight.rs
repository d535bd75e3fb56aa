//! Checks of the machine that `check` runs in addition to the steps: ownership of the agent's directories, binary
//! versions, the store and free ports. Nothing is changed.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use forest_basics::error::format_chain;
use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_host::atomic_file;

use crate::config::AgentSettings;
use crate::host::blocking::ensure_dir_creatable;
use crate::host::state_file::{StateFileKind, format};
use crate::membership::plan::ClusterJoinWaitReason;
use crate::reconciler::steps::ReconcileStepSyncStatus;
use crate::servers::engine::configured_engine;
use crate::servers::engine::nats_server::NatsServerEngine;
use crate::servers::engine::ports::{PortOwner, find_owner};
use crate::servers::engine::store::{self, JetStreamStoreContentKind};
use crate::servers::engine::version::BinaryVersionCache;

/// Checks that `state_dir` and `runtime_dir` can be created or belong to this user, and that the state format is
/// readable.
pub(super) fn check_agent_dirs(settings: &AgentSettings) -> Result<ReconcileStepSyncStatus, Fault> {
    for dir in [&settings.state_dir, &settings.runtime_dir] {
        ensure_dir_creatable(dir, Reason::StateDir)?;
        atomic_file::check_trusted_dir(dir)
            .map_err(|err| Fault::new(Reason::StateDir, format_chain(&err)))?;
    }
    format::check(&settings.state_dir)?;
    Ok(ReconcileStepSyncStatus::InSync(settings.state_dir.display().to_string()))
}

/// Checks the versions of the engine and of the nats-server beside NimsForest.
///
/// A binary that is missing or has a download configured is skipped. The agent checks it before it starts it.
///
/// # Errors
/// `engine_unsupported` if a binary is too old, and `engine_not_executable` if it does not answer `--version`.
pub(super) fn check_binary_versions(settings: &AgentSettings) -> Result<(), Fault> {
    let versions = BinaryVersionCache::default();
    let engine = &settings.engine;
    let program = configured_engine(settings);
    if engine.download.is_none() {
        versions.require_supported(&engine.binary, program)?;
    }
    if let Some(server) =
        settings.standby_binary().filter(|server| server.download.is_none() && server.path != engine.binary)
    {
        versions.require_supported(&server.path, &NatsServerEngine)?;
    }
    Ok(())
}

/// Checks that the nats-server beside NimsForest suits it, unless the agent downloads it. A hand-made forest starts with a
/// witness, and so must have one.
pub(super) fn check_standby_server(settings: &AgentSettings) -> Result<(), Fault> {
    let Some(server) = settings.standby_binary().filter(|server| server.download.is_none()) else {
        return Ok(());
    };
    if !server.path.exists() && !settings.operator.keys.is_empty() {
        return Ok(());
    }
    configured_engine(settings).check_server_compatible(
        settings,
        &BinaryVersionCache::default(),
        &server.path,
    )
}

/// Checks that no standalone server has written the store. The step `data_dir` reports a directory that is unusable.
pub(super) fn check_store(settings: &AgentSettings) -> Result<(), Fault> {
    match store::classify(&settings.engine.data_dir) {
        Ok(JetStreamStoreContentKind::Standalone) => Err(ClusterJoinWaitReason::StandaloneStore.to_fault()),
        _ => Ok(()),
    }
}

/// Checks that each port in `listen` is free or held by a child process of a previous agent.
pub(super) fn check_ports(settings: &AgentSettings) -> Result<(), Fault> {
    let listen = settings.listen;
    let child_pids = recorded_child_pids(settings);
    for (key, address) in [
        ("client", listen.client),
        ("cluster", listen.cluster),
        ("monitor", listen.monitor),
        ("health", listen.health),
    ] {
        match find_owner(Some(address.ip()), address.port()) {
            Some(PortOwner::Process { pid, .. }) if child_pids.contains(&pid) => {}
            Some(holder) => return Err(port_in_use_fault(key, address, &holder)),
            None => {}
        }
    }
    Ok(())
}

fn port_in_use_fault(key: &str, address: SocketAddr, holder: &PortOwner) -> Fault {
    Fault::new(Reason::EnginePortTaken, format!("{address} (listen.{key}) is in use by {holder}"))
}

/// Returns the pids of the child processes that the last agent recorded.
fn recorded_child_pids(settings: &AgentSettings) -> BTreeSet<u32> {
    let text = std::fs::read(StateFileKind::PidRecords.path(settings)).unwrap_or_default();
    let record: serde_json::Value = serde_json::from_slice(&text).unwrap_or_default();
    let children = record["children"].as_object().into_iter().flat_map(|children| children.values());
    children.filter_map(|child| u32::try_from(child["process"]["pid"].as_u64()?).ok()).collect()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn port_in_use_is_reported_with_the_pid_that_holds_it() {
        let socket = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = socket.local_addr().unwrap();
        let text = format!("forest_id: grove\nnode_id: n\nlisten: {{ client: \"{address}\" }}\n");
        let settings = AgentSettings::parse(&text, Path::new("agent.yaml")).unwrap();
        let fault = check_ports(&settings).unwrap_err();
        assert_eq!(fault.reason, Reason::EnginePortTaken);
        assert!(fault.message.contains(&format!("pid {}", std::process::id())), "{fault}");
    }
}

//! `forest-agent rejoin`: brings back a node that left its forest or was removed from it. It joins like a new node,
//! with an empty store, because the meta group no longer knows the old one. The old store is moved aside and kept.

use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use forest_core::health::HealthCheckName;
use forest_core::output::{RejoinOutcome, RejoinOutput};
use forest_core::reason::Reason;
use forest_core::registry::{Registry, remove_tombstone};
use jiff::Timestamp;
use serde_json::Value;
use tokio::time::Instant;

use super::output::{print, print_json};
use super::{AgentCliCommandError, CommandResult, ProcessEnv, block_on, register, status};
use crate::cli::CommonArgs;
use crate::cluster::join_marker::JoinMarkerFile;
use crate::cluster::leave::request::{LeaveRequestFile, NodeLeaveStatus};
use crate::cluster::store_identity::NodeStoreIdentityChecker;
use crate::config::AgentSettings;
use crate::engine::store;
use crate::fault::Fault;
use crate::removal_marker::RemovalMarker;
use crate::share::ShareDir;
use crate::share::io_worker::IoWorker;
use crate::steps::{NodeRegistrar, SecretsStore, read_fault};

/// Interval between polls of the agent.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Overall timeout of `rejoin`. It allows for the engine's lame duck period and for the few seconds between the agent's
/// registry reads.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(120);

pub(super) fn run(
    settings: &Arc<AgentSettings>,
    common: &CommonArgs,
    environment: &ProcessEnv,
) -> CommandResult {
    let was_removed = block_on(rejoin(settings, environment))??;
    let AgentSettings { forest, node, .. } = &**settings;
    if common.json {
        let status = if was_removed { RejoinOutcome::Joining } else { RejoinOutcome::Member };
        print_json(&RejoinOutput { forest_id: forest.clone(), node_id: node.clone(), status, error: () });
    } else if was_removed {
        print(&format!(
            "{node} will rejoin forest {forest}, no sooner than five minutes after its removal; to wait for \
             it, run `forest-agent status --wait 6m`"
        ));
    } else {
        print(&format!("{node} is still a member of forest {forest}; nothing to do"));
    }
    Ok(ExitCode::SUCCESS)
}

/// Readmits this node to the forest. Returns `false` if it was never removed.
async fn rejoin(
    settings: &Arc<AgentSettings>,
    environment: &ProcessEnv,
) -> Result<bool, AgentCliCommandError> {
    // The daemon must be running: only it knows when the old engine has stopped, and only it starts the new one.
    status::fetch_report(settings).await?;
    let io_worker = Arc::new(IoWorker::new("registry-read"));
    let registrar = NodeRegistrar::new(
        Arc::clone(settings),
        environment.registry_timeouts.clone(),
        Arc::clone(&io_worker),
    );
    let dir = register::open_registry_dir(settings, io_worker, false).await?;
    let dir =
        dir.ok_or_else(|| Fault::new(Reason::RegistryMissing, "the registry directory no longer exists"))?;
    let registry = registrar.read(&dir).await?.0.map_err(|err| read_fault(settings, &err))?.doc;
    let forest = settings.forest.clone();
    let node = settings.node.clone();
    let marker = RemovalMarker::new(settings);
    if registry.tombstone(&forest, &node).is_none() && marker.read().is_none() {
        return Ok(false);
    }
    if is_tearing_down(settings, &registry) {
        let error = anyhow!("cannot rejoin: forest {forest} is being torn down");
        return Err(AgentCliCommandError::new(Reason::Removed, error));
    }
    let deadline = Instant::now() + REJOIN_TIMEOUT;
    wait_for_engine_stop(settings, deadline).await?;
    let cluster_records = SecretsStore::new(registrar.clone());
    while is_removal_in_progress(settings, &cluster_records, &dir).await? {
        sleep_or_time_out(
            deadline,
            "the other nodes are still removing this node; retry when they have finished",
        )
        .await?;
    }
    NodeStoreIdentityChecker::new(settings).delete_record()?;
    store::move_aside(&settings.engine.data_dir, "left")?;
    JoinMarkerFile::new(settings).remove()?;
    registrar
        .apply_change(&dir, move |registry| remove_tombstone(registry, &forest, &node, Timestamp::now()))
        .await?;
    loop {
        // Remove the marker on every pass, because an agent that was reading the old registry may write it again.
        marker.remove()?;
        let report = status::fetch_report(settings).await?;
        if !report.checks[HealthCheckName::EngineProcess].has_reason(Reason::Removed) {
            return Ok(true);
        }
        sleep_or_time_out(
            deadline,
            "the agent still reports this node as removed; run `forest-agent status` for details",
        )
        .await?;
    }
}

/// Returns whether the whole forest is being torn down.
fn is_tearing_down(settings: &AgentSettings, registry: &Registry) -> bool {
    let status = registry.forest(&settings.forest).and_then(|record| record.get("status"));
    status.and_then(Value::as_str) == Some("removing")
}

/// Returns whether the other nodes are still removing this one. Until they finish, they would restore its tombstone in
/// the registry.
async fn is_removal_in_progress(
    settings: &AgentSettings,
    cluster_records: &SecretsStore,
    dir: &ShareDir,
) -> Result<bool, Fault> {
    match cluster_records.read_current(dir).await {
        Ok(secrets) => {
            let leaving = secrets.record().and_then(|record| record.leaving.as_ref());
            Ok(leaving.is_some_and(|leaving| leaving.node == settings.node.as_str()))
        }
        Err(fault) if fault.reason == Reason::SecretsMissing => Ok(false),
        Err(fault) => Err(fault),
    }
}

/// Waits until the node has left and its engine has stopped.
async fn wait_for_engine_stop(
    settings: &AgentSettings,
    deadline: Instant,
) -> Result<(), AgentCliCommandError> {
    let file = LeaveRequestFile::new(settings);
    loop {
        let is_leaving = file.read().is_some_and(|request| request.state == NodeLeaveStatus::Requested);
        if status::fetch_report(settings).await?.engine.pid.is_none() && !is_leaving {
            return Ok(());
        }
        sleep_or_time_out(
            deadline,
            "this node is still leaving the forest; retry when its engine has stopped",
        )
        .await?;
    }
}

async fn sleep_or_time_out(deadline: Instant, timeout_message: &str) -> Result<(), AgentCliCommandError> {
    if Instant::now() >= deadline {
        return Err(AgentCliCommandError::new(Reason::Busy, anyhow!("{timeout_message}")));
    }
    tokio::time::sleep(POLL_INTERVAL).await;
    Ok(())
}

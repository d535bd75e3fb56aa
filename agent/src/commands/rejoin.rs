//! `forest-agent rejoin`: brings back a node that left its forest or was removed from it. It joins like a new node,
//! with an empty store, because the meta group no longer knows the old one. The old store is moved aside and kept.

use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use forest_core::health::CheckName;
use forest_core::reason::Reason;
use forest_core::registry::{Registry, readmit};
use jiff::Timestamp;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::output::{print, print_json};
use super::{CommandResult, Environment, Failure, block_on, register, status};
use crate::cli::Common;
use crate::cluster::leave::intent::{IntentFile, State};
use crate::cluster::marker::MarkerFile;
use crate::cluster::own_store::OwnStore;
use crate::engine::store;
use crate::fault::Fault;
use crate::removal::RemovalMarker;
use crate::settings::Settings;
use crate::share::ShareDir;
use crate::share::lane::Lane;
use crate::steps::{Registrar, SecretsKeeper, read_fault};

/// Interval between polls of the agent.
const PAUSE: Duration = Duration::from_millis(200);
/// Overall timeout. It allows for the engine's lame duck period and for the few seconds between the agent's registry
/// reads.
const PATIENCE: Duration = Duration::from_secs(120);

pub(super) fn run(settings: &Arc<Settings>, common: &Common, environment: &Environment) -> CommandResult {
    let was_out = block_on(rejoin(settings, environment))??;
    let Settings { forest, node, .. } = &**settings;
    if common.json {
        let status = if was_out { "joining" } else { "member" };
        print_json(
            &json!({"forest_id": forest.as_str(), "node_id": node.as_str(), "status": status, "error": null}),
        );
    } else if was_out {
        print(&format!(
            "{node} will rejoin forest {forest}, no sooner than five minutes after its removal; to wait for \
             it, run `forest-agent status --wait 6m`"
        ));
    } else {
        print(&format!("{node} is still a member of forest {forest}; nothing to do"));
    }
    Ok(ExitCode::SUCCESS)
}

/// Readmits the node. Returns `false` if it was never removed.
async fn rejoin(settings: &Arc<Settings>, environment: &Environment) -> Result<bool, Failure> {
    // The daemon must be running: only it knows when the old engine has stopped, and only it starts the new one.
    status::ask(settings).await?;
    let lane = Arc::new(Lane::new("registry-read"));
    let registrar = Registrar::new(Arc::clone(settings), environment.limits.clone(), Arc::clone(&lane));
    let dir = register::open(settings, lane, false).await?;
    let dir = dir.ok_or_else(|| Fault::new(Reason::RegistryMissing, "the registry directory no longer exists"))?;
    let registry = registrar.read(&dir).await?.0.map_err(|err| read_fault(settings, &err))?.doc;
    let (forest, node) = (settings.forest.clone(), settings.node.clone());
    let marker = RemovalMarker::new(settings);
    if registry.tombstone(&forest, &node).is_none() && marker.read().is_none() {
        return Ok(false);
    }
    if is_falling(settings, &registry) {
        let error = anyhow!("cannot rejoin: forest {forest} is being torn down");
        return Err(Failure::new(Reason::Removed.code(), error));
    }
    let until = Instant::now() + PATIENCE;
    engine_has_ended(settings, until).await?;
    let keeper = SecretsKeeper::new(registrar.clone());
    while others_take_it_out(settings, &keeper, &dir).await? {
        pause(until, "the other nodes are still removing this node; retry when they have finished").await?;
    }
    OwnStore::new(settings).forget()?;
    store::set_aside(&settings.engine.data_dir, "left")?;
    MarkerFile::new(settings).remove()?;
    registrar.change(&dir, move |registry| readmit(registry, &forest, &node, Timestamp::now())).await?;
    loop {
        // Remove the marker on every pass, because an agent that was reading the old registry may write it again.
        marker.remove()?;
        let report = status::ask(settings).await?;
        if !report.checks[CheckName::EngineProcess].is(Reason::Removed) {
            return Ok(true);
        }
        pause(until, "the agent still reports this node as removed; run `forest-agent status` for details").await?;
    }
}

/// Returns whether the whole forest is being torn down.
fn is_falling(settings: &Settings, registry: &Registry) -> bool {
    let status = registry.forest(&settings.forest).and_then(|record| record.get("status"));
    status.and_then(Value::as_str) == Some("removing")
}

/// Returns whether the other nodes are still removing this one. Until they finish, they would restore the tombstone.
async fn others_take_it_out(
    settings: &Settings,
    keeper: &SecretsKeeper,
    dir: &ShareDir,
) -> Result<bool, Fault> {
    match keeper.current(dir).await {
        Ok(secrets) => {
            let leaving = secrets.record().and_then(|record| record.leaving.as_ref());
            Ok(leaving.is_some_and(|leaving| leaving.node == settings.node.as_str()))
        }
        Err(fault) if fault.reason == Reason::SecretsMissing => Ok(false),
        Err(fault) => Err(fault),
    }
}

/// Waits until the node has left and its engine has stopped.
async fn engine_has_ended(settings: &Settings, until: Instant) -> Result<(), Failure> {
    let file = IntentFile::new(settings);
    loop {
        let leaves = file.read().is_some_and(|intent| intent.state == State::Wanted);
        if status::ask(settings).await?.engine.pid.is_none() && !leaves {
            return Ok(());
        }
        pause(until, "this node is still leaving the forest; retry when its engine has stopped").await?;
    }
}

async fn pause(until: Instant, late: &str) -> Result<(), Failure> {
    if Instant::now() >= until {
        return Err(Failure::new(Reason::Busy.code(), anyhow!("{late}")));
    }
    tokio::time::sleep(PAUSE).await;
    Ok(())
}

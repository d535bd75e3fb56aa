//! The requests with which morpheus compares the declared streams with the servers, and changes them. They run on a node,
//! because only the agent can log in to every account.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use forest_core::reason::Reason;
use forest_core::rpc::{ApplyDeclarations, ExportDeclarations, PlanDeclarations};
use forest_core::spec::ForestSpec;
use forest_core::streams::declared::DeclarationPlan;
use forest_jetstream::declared::{self, DeclaredStreams};
use forest_jetstream::monitor::MonitoringClient;
use forest_jetstream::mover::{ReplicaMover, ReplicaMoverOptions};

use super::{AgentCliCommandError, block_on, connect};
use crate::agent_client::{AgentClusterObserver, local_address};
use crate::config::AgentSettings;
use crate::fault::Fault;
use crate::servers::engine::EngineProperties;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) fn plan(
    settings: &AgentSettings,
    request: &PlanDeclarations,
) -> Result<DeclarationPlan, AgentCliCommandError> {
    Ok(block_on(async { open(settings).await?.plan(request).await })??)
}

pub(super) fn apply(
    settings: &AgentSettings,
    request: &ApplyDeclarations,
) -> Result<(), AgentCliCommandError> {
    Ok(block_on(async {
        let streams = open(settings).await?;
        let observer = Arc::new(AgentClusterObserver(local_address(settings.listen.health)));
        let mut mover = ReplicaMover::new(streams.nats.clone(), observer, ReplicaMoverOptions::default());
        streams.apply(request, &mut mover).await
    })??)
}

pub(super) fn await_streams(settings: &AgentSettings, spec: &ForestSpec) -> Result<(), AgentCliCommandError> {
    Ok(block_on(async {
        let nats = connect(settings, Reason::DeclarationFailed).await?;
        declared::await_streams(&nats, spec).await.map_err(failure)
    })??)
}

pub(super) fn export(
    settings: &AgentSettings,
    request: &ExportDeclarations,
) -> Result<ForestSpec, AgentCliCommandError> {
    let excluded = EngineProperties::of(settings).self_managed_streams;
    Ok(block_on(async { open(settings).await?.export(request, excluded).await })??)
}

async fn open(settings: &AgentSettings) -> Result<DeclaredStreams, Fault> {
    let nats = connect(settings, Reason::DeclarationFailed).await?;
    let monitor = MonitoringClient::new(REQUEST_TIMEOUT).map_err(failure)?;
    let varz = monitor.varz(settings.listen.monitor).await.map_err(failure)?;
    Ok(DeclaredStreams { nats, limits: varz.jetstream.limits })
}

fn failure(err: impl Display) -> Fault {
    Fault::new(Reason::DeclarationFailed, format!("{err}"))
}

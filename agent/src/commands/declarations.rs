//! The requests with which morpheus compares the declared streams with the servers, and changes them. They run on a node,
//! because only the agent can log in to every account.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::time::parse_duration;
use forest_core::nats::monitor::JetStreamServerLimits;
use forest_core::rpc::{ApplyDeclarations, ExportDeclarations, PlanDeclarations};
use forest_core::spec::server_config::ResolvedServerOptions;
use forest_core::spec::{ForestSpec, ServerOptions};
use forest_core::streams::declared::{DeclarationPlan, DeclarationRefusal};
use forest_host::engine_dir::EngineOwnedDir;
use forest_jetstream::declared::{self, DeclaredStreams, RehearsalClients};
use futures::TryFutureExt as _;
use serde_json::{Map, Value};
use tokio_util::sync::CancellationToken;

use super::output::print_warning;
use super::{CommandResult, connect, try_block_on};
use crate::agent_client::{AgentClusterObserver, local_address};
use crate::config::AgentSettings;
use crate::data::backup::temp_server::{TempNatsServer, TempServerOptions};
use crate::membership::rescue::system_client;
use crate::servers::engine::EngineProperties;

pub(super) fn plan(settings: &AgentSettings, request: &PlanDeclarations) -> CommandResult<DeclarationPlan> {
    let spec = &request.spec;
    try_block_on(async { open(settings, spec).await?.plan(request, start_rehearsal(settings, spec)).await })
}

pub(super) fn apply(
    settings: &AgentSettings,
    request: &ApplyDeclarations,
    cancel: &CancellationToken,
) -> CommandResult<Vec<DeclarationRefusal>> {
    let spec = &request.planned.spec;
    // A new forest had no plan that could have said so.
    let rehearsal = start_rehearsal(settings, spec)
        .inspect_err(|fault| print_warning(&format!("the streams are changed without a rehearsal: {fault}")));
    try_block_on(async {
        open(settings, spec).await?.apply(request, rehearsal, &|| cancel.is_cancelled()).await
    })
}

pub(super) fn await_streams(settings: &AgentSettings, spec: &ForestSpec) -> CommandResult<()> {
    try_block_on(async {
        let nats = connect(settings, Reason::DeclarationFailed).await?;
        declared::await_streams(&nats, spec).await.map_err(failure)
    })
}

pub(super) fn export(settings: &AgentSettings, request: &ExportDeclarations) -> CommandResult<ForestSpec> {
    let excluded = EngineProperties::of(settings).self_managed_streams;
    try_block_on(async { open(settings, &request.spec).await?.export(request, excluded).await })
}

async fn open(settings: &AgentSettings, spec: &ForestSpec) -> Result<DeclaredStreams, Fault> {
    let nats = connect(settings, Reason::DeclarationFailed).await?;
    let options = Value::from(server_limits(settings, spec));
    let window = options["duplicate_window"].as_str().and_then(|text| parse_duration(text).ok());
    let limits = JetStreamServerLimits {
        max_ack_pending: options["max_ack_pending"].as_i64().unwrap_or_default(),
        max_request_batch: options["max_request_batch"].as_i64().unwrap_or_default(),
        max_duplicate_window: window.unwrap_or_default().as_nanos().try_into().unwrap_or_default(),
    };
    let observer = Arc::new(AgentClusterObserver(local_address(settings.listen.health)));
    let system = system_client(settings).await.ok();
    Ok(DeclaredStreams { nats, system, limits, observer })
}

/// Returns the `jetstream.limits` that this node's server has once `spec` is applied. Those in agent.yaml come first.
fn server_limits(settings: &AgentSettings, spec: &ForestSpec) -> Map<String, Value> {
    let limits = [&settings.engine.options, &spec.server]
        .into_iter()
        .find_map(|options| options.0.get("jetstream")?.get("limits"));
    let limits = ServerOptions(limits.and_then(Value::as_object).cloned().unwrap_or_default());
    let resolved = ResolvedServerOptions::new(&limits, &BTreeMap::new()).unwrap_or_default();
    resolved.names().filter_map(|name| Some((name.to_lowercase(), resolved.get(name)?.clone()))).collect()
}

/// Starts an empty server with the accounts and the limits of `spec`, as the user that owns the engine's store.
async fn start_rehearsal(
    settings: &AgentSettings,
    spec: &ForestSpec,
) -> Result<(TempNatsServer, RehearsalClients), Fault> {
    let data_dir = &settings.engine.data_dir;
    let owner = EngineOwnedDir::open(data_dir).and_then(|dir| dir.owner());
    let owner = owner.map_err(|err| failure(format!("failed to open {}: {err}", data_dir.display())))?;

    let accounts = spec
        .all_accounts()
        .map(|(name, account)| (name.to_owned(), account.server_options()["jetstream"].take()));
    let options = TempServerOptions {
        accounts: accounts.collect(),
        limits: server_limits(settings, spec),
        user: if rustix::process::geteuid().is_root() { Some(owner) } else { None },
    };
    let binary = settings.auxiliary_binary().path;
    let server = TempNatsServer::start(&binary, &std::env::temp_dir(), options).await?;

    let mut clients = BTreeMap::new();
    for (account, _) in spec.all_accounts() {
        clients.insert(account.to_owned(), server.connect(account).await?);
    }
    Ok((server, RehearsalClients(clients)))
}

fn failure(err: impl Display) -> Fault {
    Fault::new(Reason::DeclarationFailed, format!("{err}"))
}

//! Lists the routes of all servers on this node, and finds those that lead to no member.
//!
//! The witness and the ingress server have no monitoring port, so they are asked through the system account.

use std::time::Duration;

use forest_core::nats_monitor::Routez;
use futures::future::join_all;

use crate::cluster::ingress::ingress_server_name;
use crate::cluster::membership::witness_assignment_for;
use crate::config::AgentSettings;
use crate::nats::client::CachedNatsClient;
use crate::nats::system;
use crate::node::{EngineProbeResult, ForeignRoutes, ObservedNodeState, SystemAccountEndpoint};

/// Timeout for a server on this node to list its routes. It is short, because a hung server must not delay the probe.
const ROUTE_LIST_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns the foreign routes of this node's servers. `engine` is the current probe of the engine.
pub(super) async fn find_foreign_routes(
    settings: &AgentSettings,
    observed: &ObservedNodeState,
    client: &mut CachedNatsClient,
    engine: Option<&EngineProbeResult>,
) -> ForeignRoutes {
    let Some(engine_routes) = engine.and_then(|engine| engine.routez.as_ref().ok()) else {
        return ForeignRoutes::default();
    };
    let others = list_other_servers_routes(settings, observed, client, engine_routes).await;
    let mut routes = engine_routes.routes.clone();
    let is_complete = others.iter().all(Option::is_some);
    routes.extend(others.into_iter().flatten().flat_map(|routez| routez.routes));
    ForeignRoutes::find(settings, observed, &routes, is_complete)
}

/// Returns the routes of the witness and of the ingress server, if they run. `None` stands for one that did not respond.
async fn list_other_servers_routes(
    settings: &AgentSettings,
    observed: &ObservedNodeState,
    client: &mut CachedNatsClient,
    engine_routes: &Routez,
) -> Vec<Option<Routez>> {
    let witness = observed.witness.pid.and_then(|_| {
        Some(witness_assignment_for(observed.share.cluster_record()?, settings.node.as_str())?.name.clone())
    });
    let ingress = observed.ingress.pid.map(|_| ingress_server_name(&settings.node));
    let server_id = |name: String| {
        let route = engine_routes.routes.iter().find(|route| route.remote_name == name)?;
        // The id becomes part of a subject.
        Some(route.remote_id.as_str()).filter(|id| id.bytes().all(|byte| byte.is_ascii_alphanumeric()))
    };
    let ids: Vec<Option<&str>> = witness.into_iter().chain(ingress).map(server_id).collect();
    // Without a meta group the engine may be starting, and a connection attempt would only delay the probe.
    let should_ask = observed.cluster.view.meta_group.is_some() && ids.iter().any(Option::is_some);
    let nats =
        match SystemAccountEndpoint::select(settings, &observed.cluster_member()).filter(|_| should_ask) {
            Some(sys) => {
                client.get_or_connect(sys.address, Some(&sys.credentials), ROUTE_LIST_TIMEOUT).await.ok()
            }
            None => None,
        };
    let nats = nats.as_ref();
    join_all(
        ids.into_iter()
            .map(|id| async move { system::fetch_routes(nats?, id?, ROUTE_LIST_TIMEOUT).await.ok() }),
    )
    .await
}

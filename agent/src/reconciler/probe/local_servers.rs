//! Inspects the routes of all servers on this node, and counts the clients of the ingress server.
//!
//! The witness and the ingress server are asked through the system account. NimsForest's server has no user in it, so the
//! ingress servers of its forest have a monitoring port instead.

use std::net::SocketAddr;
use std::time::Duration;

use forest_core::nats::monitor::{Accstatz, Connz, Routez};
use forest_jetstream::client::{CachedNatsClient, NatsClient};
use forest_jetstream::monitor::MonitoringClient;
use forest_jetstream::system;
use tokio::time::timeout;

use crate::config::AgentSettings;
use crate::membership::plan::witness_assignment_for;
use crate::node::{EngineProbeResult, ForeignRoutes, ObservedNodeState};
use crate::servers::ingress::{ingress_monitor_address, ingress_server_name};

/// Timeout for a request to a server on this node. It is short, because a hung server must not delay the probe.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);
/// Number of the ingress server's newest connections that are checked for a login. The agent's port probe has none.
const MAX_INSPECTED_CONNECTIONS: usize = 16;

/// The result of one probe of the servers on this node.
#[derive(Default)]
pub(super) struct LocalServersProbeResult {
    pub(super) foreign_routes: ForeignRoutes,
    /// Number of clients of the ingress server, or `None` if it is unknown.
    pub(super) external_clients: Option<u64>,
    /// Number of messages that such clients have sent since that server started, or `None` if it is unknown.
    pub(super) external_messages: Option<u64>,
    /// Number of such clients that have read too slowly in that time, or `None` if it is unknown.
    pub(super) external_slow_consumers: Option<u64>,
}

/// Probes the servers on this node. `engine` is the current probe of the engine.
pub(super) async fn probe(
    settings: &AgentSettings,
    observed: &ObservedNodeState,
    client: &mut CachedNatsClient,
    monitor: &MonitoringClient,
    engine: Option<&EngineProbeResult>,
) -> LocalServersProbeResult {
    let Some(engine_routes) = engine.and_then(|engine| engine.routez.as_ref().ok()) else {
        return LocalServersProbeResult::default();
    };

    let witness = observed.witness.pid.and_then(|_| {
        Some(witness_assignment_for(observed.share.cluster_record()?, settings.node.as_str())?.name.clone())
    });
    let ingress = observed.ingress.pid.map(|_| ingress_server_name(&settings.node));
    let witness_id = witness.as_ref().and_then(|name| engine_routes.server_id(name));
    let ingress_id = ingress.as_ref().and_then(|name| engine_routes.server_id(name));

    // While the client gate is closed, a connection attempt would only delay the probe.
    let should_ask =
        engine.is_some_and(|engine| engine.round_trip.is_ok()) && witness_id.or(ingress_id).is_some();
    let nats = match observed.cluster_member().system_account_endpoint(settings) {
        Some(sys) if should_ask => {
            client.get_or_connect(sys.address, Some(&sys.key), REQUEST_TIMEOUT).await.ok()
        }
        _ => None,
    };

    let inspect_ingress = async {
        match ingress_monitor_address(settings) {
            Some(address) if ingress.is_some() => read_monitoring_port(monitor, address).await,
            _ => tokio::join!(
                list_routes(nats.as_ref(), ingress_id),
                list_connections(nats.as_ref(), ingress_id)
            ),
        }
    };
    let read_traffic = async {
        let Some(name) = &ingress else { return Some(Accstatz::default()) };
        let traffic = match ingress_monitor_address(settings) {
            Some(address) => timeout(REQUEST_TIMEOUT, monitor.account_traffic(address)).await.ok()?,
            None => {
                system::fetch_account_traffic(ingress_id.and(nats.as_ref())?, name, REQUEST_TIMEOUT).await
            }
        };
        traffic.ok()
    };
    let (witness_routes, (ingress_routes, connections), traffic) =
        tokio::join!(list_routes(nats.as_ref(), witness_id), inspect_ingress, read_traffic);
    let ingress_clients =
        connections.map(|connz| connz.count_except(|connection| connection.authorized_user.is_empty()));

    let is_complete =
        witness.is_some() == witness_routes.is_some() && ingress.is_some() == ingress_routes.is_some();
    let servers = [Some(engine_routes), witness_routes.as_ref(), ingress_routes.as_ref()];
    let routes = servers.into_iter().flatten().flat_map(|routez| &routez.routes);
    let complete_for = if is_complete { observed.applied_document() } else { None };
    LocalServersProbeResult {
        foreign_routes: ForeignRoutes::find(
            settings,
            &observed.share,
            &observed.network,
            routes,
            complete_for,
        ),
        external_clients: if ingress.is_some() { ingress_clients } else { Some(0) },
        external_messages: traffic.as_ref().map(Accstatz::client_messages),
        external_slow_consumers: traffic.as_ref().map(Accstatz::slow_consumers),
    }
}

/// Returns whether the ingress server confirms that it has no open connection with the number `cid`.
pub(super) async fn is_ingress_connection_closed(
    settings: &AgentSettings,
    nats: Option<&NatsClient>,
    monitor: &MonitoringClient,
    engine: Option<&EngineProbeResult>,
    cid: u64,
) -> bool {
    let read = async {
        if let Some(address) = ingress_monitor_address(settings) {
            return timeout(REQUEST_TIMEOUT, monitor.connection(address, cid)).await.ok()?.ok();
        }
        let server_id = engine?.routez.as_ref().ok()?.server_id(&ingress_server_name(&settings.node))?;
        system::fetch_connection(nats?, server_id, cid, REQUEST_TIMEOUT).await.ok()
    };
    matches!(read.await, Some(None))
}

async fn list_routes(nats: Option<&NatsClient>, server_id: Option<&str>) -> Option<Routez> {
    system::fetch_routes(nats?, server_id?, REQUEST_TIMEOUT).await.ok()
}

async fn list_connections(nats: Option<&NatsClient>, server_id: Option<&str>) -> Option<Connz> {
    system::fetch_newest_connections(nats?, server_id?, MAX_INSPECTED_CONNECTIONS, REQUEST_TIMEOUT).await.ok()
}

async fn read_monitoring_port(
    monitor: &MonitoringClient,
    address: SocketAddr,
) -> (Option<Routez>, Option<Connz>) {
    let read = async {
        let routes = monitor.routez(address).await.ok();
        (routes, monitor.newest_connections(address, MAX_INSPECTED_CONNECTIONS).await.ok())
    };
    timeout(REQUEST_TIMEOUT, read).await.unwrap_or_default()
}

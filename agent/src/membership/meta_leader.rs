//! Finds a way to the meta leader's system account: a local server with a user in it, or else a route to the leader.

use std::net::SocketAddr;

use forest_jetstream::client::NatsClient;
use forest_jetstream::error::{NatsResult, NatsServerRequestError};
use forest_jetstream::meta_leader::MetaLeaderClient;

use crate::config::AgentSettings;
use crate::node::{ObservedClusterMember, ObservedShare, SystemAccountEndpoint};
use crate::timeouts::OPERATION_REQUEST_TIMEOUT;

/// Returns a client for requests to the meta leader.
///
/// # Errors
/// Fails if the local server refuses the connection, or if a route is needed and no leader is known.
pub async fn connect(
    settings: &AgentSettings,
    observed: &ObservedClusterMember,
) -> NatsResult<MetaLeaderClient> {
    if let Some(SystemAccountEndpoint { address, key, .. }) = observed.system_account_endpoint(settings) {
        let nats = NatsClient::connect_as(address, Some(&key), OPERATION_REQUEST_TIMEOUT).await?;
        return Ok(MetaLeaderClient::Login(nats));
    }

    let failure = |cause: &str| NatsServerRequestError::new("request to the meta leader", cause);
    let Some(group) = &observed.cluster.view.meta_group else { return Err(failure("no leader is known")) };
    match route_address(settings, &observed.share, &group.leader) {
        Some(address) => Ok(MetaLeaderClient::Route(address)),
        None => Err(failure(&format!("the address of {} is not known", group.leader))),
    }
}

/// Returns the address at which `server`, an engine or another node's witness, accepts routes.
pub fn route_address(settings: &AgentSettings, share: &ObservedShare, server: &str) -> Option<SocketAddr> {
    if server == settings.node.as_str() {
        return Some(settings.listen.cluster);
    }
    let peers = share.peers();
    let find_peer = |node: &str| peers.peers.iter().find(|peer| peer.id.as_str() == node);
    if let Some(peer) = find_peer(server) {
        return Some(peer.cluster_addr());
    }

    let record = share.cluster_record()?;
    let retiring = record.leaving.iter().flat_map(|leaving| &leaving.witness);
    let witness = record.witness.iter().chain(retiring).find(|witness| witness.name == server)?;
    let host = find_peer(&witness.node)?;
    // All nodes use the same port for a witness.
    Some(SocketAddr::new(host.address.ip(), settings.witness_listen().cluster.port()))
}

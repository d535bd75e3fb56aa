//! Reads the meta group when the observed one may be too old for a decision.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use forest_jetstream::monitor::MonitoringClient;
use forest_jetstream::system::MetaGroup;
use futures::StreamExt as _;
use futures::future::ready;
use futures::stream::FuturesUnordered;

use super::CONNECT_TIMEOUT;
use crate::config::AgentSettings;
use crate::node::ObservedShare;

/// Returns the meta group from the first node that leads it. All but the `down_nodes` are asked, because a local server that
/// has just started knows no leader yet. Returns `None` if the witness leads.
pub(super) async fn fetch(
    settings: &AgentSettings,
    share: &ObservedShare,
    down_nodes: &BTreeSet<String>,
) -> Option<MetaGroup> {
    let monitor = &MonitoringClient::new(CONNECT_TIMEOUT).ok()?;
    let ask = |(node, address): (String, SocketAddr)| async move {
        MetaGroup::from_jsz(&monitor.jsz(address).await.ok()?).filter(|group| group.leader == node)
    };

    let mut servers = vec![(settings.node.to_string(), settings.listen.monitor)];
    servers.extend(share.peers().peers.iter().map(|peer| (peer.id.to_string(), peer.monitor_addr())));
    servers.retain(|(node, _)| !down_nodes.contains(node));

    let responses: FuturesUnordered<_> = servers.into_iter().map(ask).collect();
    Some(responses.filter_map(ready).next().await?.resolve_names(&share.known_server_names()))
}

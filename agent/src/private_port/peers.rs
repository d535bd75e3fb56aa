//! Follows the addresses of the other nodes' private ports. The registry lacks those in a VPN, so their agents are asked.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use forest_basics::wait::Poller;
use futures::future::join_all;
use tokio::sync::watch;
use tokio::time::Instant;

use super::PrivatePortConfig;
use crate::agent_client::{AgentEndpoint, fetch_health};

/// Interval at which a node is asked until it has named its addresses, and the time for which those then count as current.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
const ADDRESSES_TTL: Duration = Duration::from_secs(30);

/// The addresses of the private port on each other node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct PeerAddresses(pub(super) Vec<Vec<SocketAddr>>);

impl PeerAddresses {
    /// Returns one address of each node for a client that has connected to `local`. The most similar one is the likeliest
    /// to be in the same network.
    pub(super) fn urls_for(&self, local: SocketAddr) -> Vec<SocketAddr> {
        let distance = |address: &&SocketAddr| to_bits(address.ip()) ^ to_bits(local.ip());
        let others = self.0.iter().filter_map(|addresses| addresses.iter().min_by_key(distance));
        std::iter::once(local).chain(others.copied()).collect()
    }
}

fn to_bits(ip: IpAddr) -> u128 {
    match ip {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().to_bits(),
        IpAddr::V6(ip) => ip.to_bits(),
    }
}

/// What a node has last reported.
struct Reported {
    addresses: Vec<SocketAddr>,
    at: Instant,
}

/// Keeps `peers` current. A member that does not respond keeps its addresses, because it may come back.
pub(super) async fn follow(config: watch::Receiver<PrivatePortConfig>, peers: watch::Sender<PeerAddresses>) {
    let poller = Poller::without_timeout(RETRY_INTERVAL);
    let mut known: BTreeMap<SocketAddr, Reported> = BTreeMap::new();
    loop {
        let PrivatePortConfig { peers: agents, spec, .. } = config.borrow().clone();
        known.retain(|address, reported| {
            agents.iter().any(|agent| agent.address == *address)
                && reported.addresses.iter().all(|address| address.port() == spec.port())
        });

        let is_due = |agent: &AgentEndpoint| {
            known.get(&agent.address).is_none_or(|reported| reported.at.elapsed() >= ADDRESSES_TTL)
        };
        let responses = join_all(agents.into_iter().filter(is_due).map(ask)).await;
        known.extend(responses.into_iter().flatten());

        let current = PeerAddresses(known.values().map(|reported| reported.addresses.clone()).collect());
        if *peers.borrow() != current {
            peers.send_replace(current);
        }
        poller.pause().await;
    }
}

async fn ask(agent: AgentEndpoint) -> Option<(SocketAddr, Reported)> {
    let address = agent.address;
    let addresses = fetch_health(agent).await.ok()?.private_port?.addresses;
    Some((address, Reported { addresses, at: Instant::now() }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_gets_each_nodes_address_in_its_own_network() {
        let parse = |texts: &[&str]| Vec::from_iter(texts.iter().map(|it| it.parse::<SocketAddr>().unwrap()));
        let peers = PeerAddresses(vec![parse(&["10.0.0.2:1", "100.90.0.2:1", "[fd7a::2]:1"]), Vec::new()]);

        for pair in
            [["10.0.0.1:1", "10.0.0.2:1"], ["100.70.0.1:1", "100.90.0.2:1"], ["[fd7a::1]:1", "[fd7a::2]:1"]]
        {
            let expected = parse(&pair);
            assert_eq!(peers.urls_for(expected[0]), expected);
        }
    }
}

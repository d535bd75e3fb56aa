//! Detects third-party firewall rules that drop traffic which the agent's rules accept.
//!
//! nftables evaluates every chain on a hook, so an accept in the agent's table does not override a drop in another.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde_json::Value;

use super::policy::{CLIENTS_RULE, FirewallPolicy, PortAllowedSources};
use super::simulate::{NftRuleset, PossibleFirewallVerdicts, SimulatedPacket};
use super::table;

/// A third-party nftables chain that drops traffic which the agent's firewall policy allows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConflictingNftChain {
    /// The names of the chain and its table, as a phrase for messages.
    pub description: String,
    /// The TCP ports that the third-party nftables chain blocks.
    pub ports: BTreeSet<u16>,
}

/// Returns the first chain in `listing` (the output of `nft -j -t list ruleset`) that is certain to drop traffic which
/// `policy` allows.
///
/// The agent's own table, `own_table`, is skipped. `own_ip` is the node's address. It selects the IP family of the
/// simulated packets.
pub fn find_blocking_chain(
    listing: &str,
    own_table: &str,
    policy: &FirewallPolicy,
    own_ip: Option<IpAddr>,
) -> Result<Option<ConflictingNftChain>, serde_json::Error> {
    let listing: Value = serde_json::from_str(listing)?;
    let ruleset = NftRuleset::from_terse_objects(listing["nftables"].as_array().into_iter().flatten());
    let packets = required_packets(policy, own_ip);
    let foreign = ruleset
        .input_chains()
        .iter()
        .filter(|chain| chain.table != own_table || chain.family != table::TABLE_FAMILY);
    let mut chains = foreign.map(|chain| {
        let dropped = packets
            .iter()
            .filter(|packet| ruleset.evaluate(chain, packet) == PossibleFirewallVerdicts::DROPPED);
        ConflictingNftChain {
            description: format!("chain {} in table {} {}", chain.name, chain.family, chain.table),
            ports: dropped.map(|packet| packet.port).collect(),
        }
    });
    Ok(chains.find(|chain| !chain.ports.is_empty()))
}

/// Returns the simulated packets that the firewall must accept: from each peer on the ports that peers use, and from an
/// unknown source on the ports that are open to a network or to all.
///
/// A port that nobody may reach, such as the route port of a single node, needs no packet. Another firewall is right to
/// close it, and ufw does so until the agent adds the rule for the first peer.
fn required_packets(policy: &FirewallPolicy, own_ip: Option<IpAddr>) -> Vec<SimulatedPacket> {
    let can_reach_node = |source: IpAddr| own_ip.is_none_or(|own_ip| own_ip.is_ipv6() == source.is_ipv6());
    let from_peers =
        policy.peers.iter().filter(|ip| can_reach_node(**ip)).map(|ip| (ip.is_ipv6(), Some(*ip)));
    let unknown_source = own_ip.map(|own_ip| (own_ip.is_ipv6(), None));

    let mut packets = Vec::new();
    for rule in &policy.rules {
        let mut sources = Vec::new();
        match &rule.sources {
            PortAllowedSources::LoopbackOnly => {}
            PortAllowedSources::Any => sources.extend(unknown_source),
            PortAllowedSources::PeersAndNetworks(networks) => {
                if rule.name != CLIENTS_RULE {
                    sources.extend(from_peers.clone());
                }
                if networks.iter().any(|network| can_reach_node(network.addr())) {
                    sources.extend(unknown_source);
                }
            }
        }

        for (v6, from) in sources {
            packets.extend(rule.ports.iter().map(|port| SimulatedPacket { port: *port, v6, from }));
        }
    }
    packets
}

#[cfg(test)]
mod tests;

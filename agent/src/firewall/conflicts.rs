//! Detects third-party firewall rules that drop traffic which the agent's rules accept.
//!
//! nftables evaluates every chain on a hook, so an accept in the agent's table does not override a drop in another.

mod firewalld;

use std::collections::BTreeSet;
use std::net::IpAddr;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use serde_json::Value;

use super::policy::{CLIENTS_RULE, FirewallPolicy, PortAllowedSources};
use super::simulate::{NftBaseChain, NftRuleset, PossibleFirewallVerdicts, SimulatedPacket};
use super::table;

/// The way on which packets from the peers reach this node.
#[derive(Debug, Clone, Default)]
pub struct PeerPath {
    /// The node's address. It selects the IP family of the simulated packets.
    pub own_ip: Option<IpAddr>,
    /// The interface on which they arrive, if that is known.
    pub interface: Option<String>,
}

/// What the third-party rules do to the traffic that the agent's policy allows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OtherRules {
    Admit,
    /// The rules that this phrase names may or may not drop some of it.
    Unknown(String),
    /// They are certain to drop some of it.
    Block(Fault),
}

/// Judges the rules in `listing`, which is the output of `nft -j -t list ruleset`, except those of the agent's `own_table`.
pub fn judge(
    listing: &str,
    own_table: &str,
    policy: &FirewallPolicy,
    path: &PeerPath,
) -> Result<OtherRules, serde_json::Error> {
    let listing: Value = serde_json::from_str(listing)?;
    let objects = listing["nftables"].as_array().map_or(&[][..], Vec::as_slice);
    let ruleset = NftRuleset::from_terse_objects(objects);
    let packets = required_packets(policy, path);
    let is_foreign =
        |chain: &&NftBaseChain<'_>| chain.table != own_table || chain.family != table::TABLE_FAMILY;

    let mut result = OtherRules::Admit;
    for chain in ruleset.input_chains().iter().filter(is_foreign) {
        let verdicts =
            Vec::from_iter(packets.iter().map(|packet| (packet.port, ruleset.evaluate(chain, packet))));
        let dropped = verdicts.iter().filter(|(_, verdict)| *verdict == PossibleFirewallVerdicts::DROPPED);
        let ports: BTreeSet<u16> = dropped.map(|(port, _)| *port).collect();
        if !ports.is_empty() {
            let ports = Vec::from_iter(ports.iter().map(ToString::to_string)).join(", ");
            let mut fault = blocked(format!("{} drops inbound traffic to TCP {ports}", describe(chain)));
            if chain.table == firewalld::TABLE {
                fault = fault.with_remedy(firewalld::describe_opening(objects, policy, path));
            }
            return Ok(OtherRules::Block(fault));
        }
        if verdicts.iter().any(|(_, verdict)| verdict.dropped) {
            result = OtherRules::Unknown(describe(chain));
        }
    }
    Ok(firewalld::find_reverse_path_filter(objects, policy, path).map_or(result, OtherRules::Block))
}

fn describe(chain: &NftBaseChain<'_>) -> String {
    if chain.table == firewalld::TABLE {
        return chain.table.to_owned();
    }
    format!("third-party chain {} in table {} {}", chain.name, chain.family, chain.table)
}

fn blocked(message: String) -> Fault {
    Fault::new(Reason::FirewallBlockedByOther, message)
}

/// Returns the simulated packets that the firewall must accept: from each peer on the ports that peers use, and from an
/// unknown source on the ports that are open to a network or to all.
///
/// A port that nobody may reach, such as the route port of a single node, needs no packet. Another firewall is right to
/// close it, and ufw does so until the agent adds the rule for the first peer.
fn required_packets<'a>(policy: &FirewallPolicy, path: &'a PeerPath) -> Vec<SimulatedPacket<'a>> {
    let own_ip = path.own_ip;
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
            let interface = from.and(path.interface.as_deref());
            packets.extend(rule.ports.iter().map(|port| SimulatedPacket {
                port: *port,
                v6,
                from,
                interface,
            }));
        }
    }
    packets
}

#[cfg(test)]
mod tests;

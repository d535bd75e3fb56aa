//! Detects third-party firewall rules that drop traffic which the agent's rules accept.
//!
//! nftables evaluates every chain on a hook, so an accept in the agent's table does not override a drop in another.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde_json::Value;

use super::packet::{BaseChain, Fate, Packet, Ruleset};
use super::policy::{Policy, Who};
use super::table;

/// A third-party chain that drops traffic which the policy allows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Blocker {
    pub family: String,
    pub table: String,
    pub chain: String,
    /// The TCP ports that the chain blocks.
    pub ports: BTreeSet<u16>,
}

/// Returns the first chain in `listing` (the output of `nft -j list ruleset`) that is certain to drop traffic which
/// `policy` allows.
///
/// The agent's own table, `own_table`, is skipped. `own_ip` is the node's address. It selects the IP family of the
/// simulated packets whose source is unknown.
pub fn find(
    listing: &str,
    ours: &str,
    policy: &Policy,
    own: Option<IpAddr>,
) -> Result<Option<Blocker>, serde_json::Error> {
    let listing: Value = serde_json::from_str(listing)?;
    let ruleset = Ruleset::of(listing["nftables"].as_array().into_iter().flatten());
    let packets = wanted(policy, own);
    let foreign =
        ruleset.inputs().iter().filter(|chain| chain.table != ours || chain.family != table::FAMILY);
    let blockers = foreign.map(|chain| blocker(&ruleset, chain, &packets));
    Ok(blockers.into_iter().find(|blocker| !blocker.ports.is_empty()))
}

fn blocker(ruleset: &Ruleset<'_>, chain: &BaseChain<'_>, packets: &[Packet]) -> Blocker {
    let dropped = packets.iter().filter(|packet| ruleset.fate(chain, packet) == Fate::DROPPED);
    Blocker {
        family: chain.family.to_owned(),
        table: chain.table.to_owned(),
        chain: chain.name.to_owned(),
        ports: dropped.map(|packet| packet.port).collect(),
    }
}

/// Returns the packets that must be accepted: from each peer on restricted ports, and from an unknown source on open
/// ports.
fn wanted(policy: &Policy, own: Option<IpAddr>) -> Vec<Packet> {
    let from_peers = policy.peers.iter().map(|ip| (ip.is_ipv6(), Some(*ip)));
    let somewhere = own.map(|own| (own.is_ipv6(), None));
    let mut packets = Vec::new();
    for gate in &policy.gates {
        let sources: Vec<_> = match &gate.who {
            Who::Nobody => continue,
            Who::Anyone => somewhere.into_iter().collect(),
            // Check a node without peers too, so that the conflict is reported before peers join.
            Who::PeersAnd(_) if policy.peers.is_empty() => somewhere.into_iter().collect(),
            Who::PeersAnd(_) => from_peers.clone().collect(),
        };
        for (v6, from) in sources {
            packets.extend(gate.ports.iter().map(|port| Packet { port: *port, v6, from }));
        }
    }
    packets
}

#[cfg(test)]
mod tests;

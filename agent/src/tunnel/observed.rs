//! Parses what `ip` and `wg` print about the tunnel, and compares it with a plan.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use jiff::Timestamp;
use serde::Deserialize;

use super::TABLE;
use super::plan::{IpFamily, PortMatch, SteeringRule, TunnelPlan};
use crate::node::TUNNEL_DEVICE;

/// Age at which WireGuard stops using the keys of a handshake. A working pair renews them every two minutes.
const HANDSHAKE_TTL_SECONDS: i64 = 180;
/// `RTN_UNREACHABLE` in `linux/rtnetlink.h`.
const UNREACHABLE_TYPE: &str = "7";

/// The tunnel's rules and routes.
#[derive(Debug, Default)]
pub struct ObservedRouting {
    /// The address families that the machine has.
    pub families: Vec<IpFamily>,
    pub rules: BTreeSet<SteeringRule>,
    /// The families whose table has the unreachable route.
    pub(super) closed: BTreeSet<IpFamily>,
    /// The source addresses of the routes into the device. They vanish when it is down.
    pub(super) sources: BTreeSet<IpAddr>,
}

#[derive(Deserialize)]
struct ListedRule {
    dst: Option<String>,
    sport: Option<u16>,
    dport: Option<u16>,
}

#[derive(Deserialize)]
struct ListedRoute {
    #[serde(rename = "type")]
    kind: Option<String>,
    table: Option<String>,
    dev: Option<String>,
    prefsrc: Option<IpAddr>,
}

impl ObservedRouting {
    /// Adds the output of `ip -json -Numeric` for one family: a line with the table's rules, and one with all default routes.
    pub(super) fn add_listing(&mut self, family: IpFamily, listing: &str) -> Result<(), serde_json::Error> {
        let (rules, routes) = listing.split_once('\n').unwrap_or((listing, ""));
        self.families.push(family);

        for rule in serde_json::from_str::<Vec<ListedRule>>(rules)? {
            let to = rule.dst.and_then(|address| address.parse().ok());
            let port = rule.sport.map(PortMatch::Source).or(rule.dport.map(PortMatch::Destination));
            self.rules.extend(port.map(|port| SteeringRule { family, to, port }));
        }

        for route in serde_json::from_str::<Vec<ListedRoute>>(routes)? {
            if route.table.as_deref() != Some(TABLE) {
                continue;
            }
            if route.kind.as_deref() == Some(UNREACHABLE_TYPE) {
                self.closed.insert(family);
            } else if route.dev.as_deref() == Some(TUNNEL_DEVICE) {
                self.sources.extend(route.prefsrc);
            }
        }
        Ok(())
    }

    /// Returns whether an agent has left anything here.
    pub fn is_empty(&self) -> bool {
        self.rules.is_empty() && self.closed.is_empty() && self.sources.is_empty()
    }

    /// Returns whether no route can leave the machine outside the tunnel, whether or not that works.
    pub fn confines_routes(&self, plan: &TunnelPlan) -> bool {
        let mut of_routes = plan.rules.iter().filter(|rule| rule.to.is_none());
        !plan.rules.is_empty() && self.is_closed() && of_routes.all(|rule| self.rules.contains(rule))
    }

    pub fn leads_into_device(&self, plan: &TunnelPlan) -> bool {
        self.sources.contains(&plan.own_address)
    }

    pub fn matches(&self, plan: &TunnelPlan) -> bool {
        self.is_closed() && self.leads_into_device(plan) && self.rules == plan.rules
    }

    fn is_closed(&self) -> bool {
        self.families.iter().all(|family| self.closed.contains(family))
    }
}

/// The WireGuard device.
#[derive(Debug)]
pub struct ObservedDevice {
    public_key: String,
    port: u16,
    peers: BTreeMap<String, ObservedPeer>,
}

#[derive(Debug)]
struct ObservedPeer {
    addresses: BTreeSet<IpAddr>,
    /// The time of the last handshake in Unix seconds, or 0.
    handshake_at: i64,
}

impl ObservedDevice {
    /// Parses the output of `wg show DEVICE dump`, without keeping its private key.
    pub(super) fn parse(dump: &str) -> Option<Self> {
        let mut lines = dump.lines().map(|line| line.split('\t').collect::<Vec<_>>());
        let [_, public_key, port, ..] = lines.next()?[..] else { return None };

        let mut peers = BTreeMap::new();
        for line in lines {
            let [key, _, _, networks, handshake_at, ..] = line[..] else { return None };
            let networks = networks.split(',').filter_map(|network| network.parse::<IpNet>().ok());
            let addresses = networks.map(|network| network.addr()).collect();
            peers
                .insert(key.to_owned(), ObservedPeer { addresses, handshake_at: handshake_at.parse().ok()? });
        }
        Some(Self { public_key: public_key.to_owned(), port: port.parse().ok()?, peers })
    }

    /// Compares all but the endpoints, which WireGuard updates to the source of a peer's packets.
    pub fn matches(&self, plan: &TunnelPlan) -> bool {
        let has_all_peers = plan.peers.iter().all(|wanted| {
            self.peers.get(&wanted.public_key).is_some_and(|peer| peer.addresses == wanted.addresses)
        });
        self.public_key == plan.public_key
            && self.port == plan.port
            && has_all_peers
            && !self.has_other_peers(plan)
    }

    pub fn has_other_peers(&self, plan: &TunnelPlan) -> bool {
        self.peers.keys().any(|key| plan.peers.iter().all(|wanted| wanted.public_key != *key))
    }

    /// Returns the names of the peers whose last handshake is still valid at `now`.
    pub fn connected(&self, plan: &TunnelPlan, now: Timestamp) -> Vec<String> {
        let is_recent = |peer: &ObservedPeer| now.as_second() - peer.handshake_at < HANDSHAKE_TTL_SECONDS;
        let peers = plan.peers.iter().filter(|peer| self.peers.get(&peer.public_key).is_some_and(is_recent));
        peers.map(|peer| peer.node.to_string()).collect()
    }
}

//! The firewall policy: the sources that may connect to each of the forest's ports, derived from the configuration and
//! the registry.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use forest_core::registry::{Followed, Registry};
use ipnet::IpNet;

use crate::settings::{EngineKind, ServerListen, Settings, Sources};

/// Maximum total number of additional peer addresses, beyond each node's primary address. The limit exists because
/// anyone with access to the share can add addresses.
const MOST_MORE: usize = 1024;

/// The sources that may connect to a port. Loopback is always allowed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Who {
    Anyone,
    /// The forest's other nodes, plus these networks.
    PeersAnd(Vec<IpNet>),
    Nobody,
}

/// A set of ports and the sources that may connect to them. Each port is in at most one set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Gate {
    /// The purpose of the ports, used as the comment on the generated rules.
    pub name: &'static str,
    pub ports: BTreeSet<u16>,
    pub who: Who,
}

/// The complete policy that the firewall enforces.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Policy {
    pub gates: Vec<Gate>,
    /// All source addresses that the forest's other nodes may use.
    pub peers: BTreeSet<IpAddr>,
}

impl Policy {
    /// Builds this node's policy, with the peers listed in `registry`. `engine_port` is the client port that the engine
    /// reports.
    pub fn of(settings: &Settings, registry: Option<&Registry>, engine_port: Option<u16>) -> Self {
        let (listen, witness) = (settings.listen, settings.witness_listen());
        let (monitors, watched) = match &settings.firewall.monitoring_from {
            Sources::Any => (Who::Anyone, vec![listen.monitor, listen.health]),
            Sources::Nets(nets) => (Who::PeersAnd(nets.clone()), vec![listen.monitor, listen.health]),
            // The health port stays open, so callers that cannot query the engine still get the agent's report.
            Sources::Peers(nets) => (Who::PeersAnd(nets.clone()), vec![listen.monitor]),
        };
        // NimsForest chooses its own client port, listens on all addresses and requires no password. That port
        // therefore gets the same access as the configured client port.
        let engine = engine_port.filter(|_| settings.engine.kind == EngineKind::Nimsforest);
        let engine = engine.map(|port| SocketAddr::new(listen.client.ip(), port));
        let clients = [Some(listen.client), Some(witness.client), engine].into_iter().flatten();
        let (closed, open): (Vec<_>, Vec<_>) = clients.partition(|at| at.ip().is_loopback());
        let port = SocketAddr::port;
        let ports = |list: &[SocketAddr]| list.iter().map(port).collect();
        let gates = [
            (
                "routes",
                [listen.cluster, witness.cluster].iter().map(port).collect(),
                Who::PeersAnd(Vec::new()),
            ),
            ("monitoring", ports(&watched), monitors),
            // If the monitoring rule above includes the health port, that rule takes precedence.
            ("health", ports(&[listen.health]), Who::Anyone),
            ("clients", ports(&closed), Who::Nobody),
            ("clients", ports(&open), Who::Anyone),
        ];
        Self {
            gates: apart(gates),
            peers: registry
                .map(|registry| peers(&registry.followed(&settings.forest, &settings.node)))
                .unwrap_or_default(),
        }
    }

    /// Adds the ports of the ingress server. External clients may connect from the networks in `from`, or from anywhere
    /// if it is `None`.
    pub fn with_front(mut self, front: ServerListen, from: Option<&[String]>) -> Self {
        let network =
            |text: &String| text.parse().ok().or_else(|| Some(IpNet::from(text.parse::<IpAddr>().ok()?)));
        let who = from.map_or(Who::Anyone, |from| Who::PeersAnd(from.iter().filter_map(network).collect()));
        let gates = [("routes", front.cluster, Who::PeersAnd(Vec::new())), ("clients", front.client, who)];
        for (name, at, who) in gates {
            if !self.gates.iter().any(|gate| gate.ports.contains(&at.port())) {
                self.gates.push(Gate { name, ports: [at.port()].into(), who });
            }
        }
        self
    }

    /// Returns every port that the policy covers.
    #[cfg(test)]
    pub fn ports(&self) -> BTreeSet<u16> {
        self.gates.iter().flat_map(|gate| gate.ports.iter().copied()).collect()
    }
}

/// Assigns each port to the first rule that lists it, because servers on different addresses may share a port.
fn apart<const N: usize>(gates: [(&'static str, BTreeSet<u16>, Who); N]) -> Vec<Gate> {
    let mut taken = BTreeSet::new();
    let fresh = |(name, mut ports, who): (_, BTreeSet<u16>, _)| {
        ports.retain(|port| taken.insert(*port));
        (!ports.is_empty()).then_some(Gate { name, ports, who })
    };
    gates.into_iter().filter_map(fresh).collect()
}

/// Returns the allowed source addresses of the other nodes: each node's primary address, plus additional addresses up
/// to a limit.
pub fn peers(followed: &Followed) -> BTreeSet<IpAddr> {
    let others = &followed.others;
    let more = others.iter().flat_map(|node| &node.sends_from).take(MOST_MORE);
    others.iter().map(|node| &node.address).chain(more).map(|address| address.ip()).collect()
}

#[cfg(test)]
pub(crate) mod tests {
    use std::path::Path;

    use forest_core::registry::Document;

    use super::*;

    /// Returns the configuration of `grove-node-1`, with the lines in `extra` appended.
    pub(crate) fn settings(more: &str) -> Settings {
        let text = format!("forest_id: grove\nnode_id: grove-node-1\n{more}");
        Settings::parse(&text, Path::new("agent.yaml")).unwrap()
    }

    /// Returns a registry in which the forest `grove` has these (id, IP address) nodes.
    pub(crate) fn registry(nodes: &[(&str, &str)]) -> Registry {
        let entries: Vec<_> = nodes
            .iter()
            .map(|(id, ip)| serde_json::json!({"id": id, "ip": ip, "forest_id": "grove"}))
            .collect();
        let text = serde_json::json!({"version": 1, "nodes": {"grove": entries}}).to_string();
        Registry::parse(text.as_bytes()).unwrap()
    }

    fn gate(policy: &Policy, port: u16) -> Who {
        policy.gates.iter().find(|gate| gate.ports.contains(&port)).unwrap().who.clone()
    }

    #[test]
    fn defaults_open_routes_to_peers_and_monitoring_to_all_and_close_client_ports() {
        let registry =
            registry(&[("grove-node-1", "fd00::1"), ("grove-node-2", "FD00::02"), ("x", "garbage")]);
        let policy = Policy::of(&settings(""), Some(&registry), Some(4222));
        assert_eq!(policy.peers, BTreeSet::from(["fd00::2".parse().unwrap()]));
        assert_eq!(policy.ports(), BTreeSet::from([4222, 4223, 6222, 6223, 8222, 8223]));
        for (ports, who) in [
            ([6222, 6223], Who::PeersAnd(Vec::new())),
            ([8222, 8223], Who::Anyone),
            ([4222, 4223], Who::Nobody),
        ] {
            assert_eq!(ports.map(|port| gate(&policy, port)), [who.clone(), who]);
        }
    }

    #[test]
    fn additional_peer_addresses_are_allowed_up_to_a_limit() {
        let entry = |n: u16| {
            let more: Vec<_> = (0..20).map(|m| format!("fd00::{n:x}:{m:x}")).collect();
            let metadata = serde_json::json!({"addresses": more.join(",")});
            serde_json::json!({"id": format!("n{n}"), "ip": format!("fd00::{n:x}"), "metadata": metadata})
        };
        let peers = |count: u16| {
            let entries: Vec<_> = (1..=count).map(entry).collect();
            let text = serde_json::json!({"nodes": {"grove": entries}}).to_string();
            Policy::of(&settings(""), Some(&Registry::parse(text.as_bytes()).unwrap()), None).peers
        };
        assert_eq!(peers(1).len(), forest_core::registry::MOST_ADDRESSES);
        assert!(peers(1).contains(&"fd00::1:e".parse().unwrap()));
        let many = peers(255);
        assert_eq!(many.len(), 255 + MOST_MORE);
        assert!(many.contains(&"fd00::ff".parse().unwrap()), "primary addresses are always allowed");
    }

    #[test]
    fn health_port_stays_open_when_monitoring_is_restricted_to_peers() {
        let of = |list: &str| {
            let text = format!("firewall: {{ monitoring_from: [{list}] }}\n");
            let policy = Policy::of(&settings(&text), None, None);
            [8222, 8223].map(|port| gate(&policy, port))
        };
        let net = Who::PeersAnd(vec!["10.0.0.0/8".parse().unwrap()]);
        assert_eq!(of("peers"), [Who::PeersAnd(Vec::new()), Who::Anyone]);
        assert_eq!(of("peers, 10.0.0.0/8"), [net.clone(), Who::Anyone]);
        assert_eq!(of("10.0.0.0/8"), [net.clone(), net]);
    }

    #[test]
    fn client_ports_are_open_when_listening_on_all_addresses() {
        let policy = Policy::of(&settings("listen: { client: \"[::]:4222\" }\n"), None, Some(40001));
        assert_eq!([4222, 4223].map(|port| gate(&policy, port)), [Who::Anyone, Who::Anyone]);
        assert!(!policy.ports().contains(&40001));
    }

    #[test]
    fn ingress_allows_clients_from_listed_networks_and_routes_from_peers() {
        let (settings, nets) = (settings(""), ["10.0.0.0/8", "192.0.2.1", "nowhere"].map(str::to_owned));
        let policy = |from| Policy::of(&settings, None, None).with_front(settings.front_listen(), from);
        assert_eq!(gate(&policy(None), 4224), Who::Anyone);
        let known = ["10.0.0.0/8", "192.0.2.1/32"].map(|net| net.parse().unwrap());
        assert_eq!(gate(&policy(Some(&nets)), 4224), Who::PeersAnd(known.to_vec()));
        assert_eq!(gate(&policy(Some(&[])), 4224), Who::PeersAnd(Vec::new()), "peers only");
        assert_eq!(gate(&policy(None), 6224), Who::PeersAnd(Vec::new()));
    }

    #[test]
    fn port_chosen_by_nimsforest_is_treated_as_a_client_port() {
        let policy = Policy::of(&settings("engine: { kind: nimsforest }\n"), None, Some(40001));
        assert_eq!(gate(&policy, 40001), Who::Nobody);
    }

    #[test]
    fn port_shared_by_two_listeners_gets_only_the_first_rule() {
        let text = "listen: { client: \"127.0.0.1:6222\", cluster: \"10.0.0.1:6222\" }\n";
        let policy = Policy::of(&settings(text), None, None);
        assert_eq!(gate(&policy, 6222), Who::PeersAnd(Vec::new()));
        assert_eq!(policy.gates.iter().filter(|gate| gate.ports.contains(&6222)).count(), 1);
    }
}
